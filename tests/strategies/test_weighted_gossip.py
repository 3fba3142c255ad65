"""``strategy="weighted_gossip"`` takes its weights from the sizes of the ranks' data."""

from __future__ import annotations

import inspect
from unittest import mock

import pytest
import torch
from lightning.pytorch import LightningModule
from torch.utils.data import DataLoader

from lightning_dopt import Ring, Simulation, plans
from lightning_dopt.data import PartitionSampler
from lightning_dopt.strategies import WeightedGossipStrategy
from lightning_dopt.strategies.replica import data_sizes
from lightning_dopt.topology.data_weights import advice
from tests.support.trainer_tools import on_ranks, trainer


class Mean(LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.x = torch.nn.Parameter(torch.zeros(1))

    def training_step(self, batch, batch_idx):
        return (self.x - batch).square().mean() / 2

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.5)


def learn(strategy, rank, sizes, steps=20, save=None, resume=None, loader=None) -> float:
    """All examples of a rank are its number, so the result is the weighted mean of the ranks."""
    sampler = PartitionSampler(range(sizes[rank]), length=40)
    module = Mean()
    made = trainer(strategy, len(sizes), max_steps=steps)
    made.fit(module, loader or DataLoader(torch.full((500,), float(rank)), 4, sampler=sampler), ckpt_path=resume)
    if save:
        made.save_checkpoint(save)
    return module.x.item()


@pytest.mark.slow
def test_three_ranks_learn_the_mean_of_all_examples() -> None:
    def job(rank: int) -> None:
        sizes = [20, 60, 20 * 6]
        with mock.patch.object(data_sizes, "rank_zero_info") as said:
            assert learn("weighted_gossip", rank, sizes) == pytest.approx(1.5, abs=1e-4)
        assert "20, 60, 120 examples, so their weights are 0.1, 0.3, 0.6" in str(said.mock_calls)
        assert rank or "try topology=" in str(said.mock_calls)
        for options in ({"weighting": "loss"}, {"correction": "exact_diffusion"}):
            assert learn(WeightedGossipStrategy(**options), rank, sizes) == pytest.approx(1.5, abs=1e-4)
        assert learn(WeightedGossipStrategy(counts=[2, 1, 1]), rank, sizes) == pytest.approx(0.75, abs=1e-4)

    on_ranks(job, 3)


@pytest.mark.slow
def test_resumed_runs_keep_their_weights(tmp_path) -> None:
    def job(rank: int) -> None:
        # Earlier releases have stored equal shares.
        for first, mean in (("weighted_gossip", 0.8), (WeightedGossipStrategy(shares=[0.5, 0.5]), 0.5)):
            file = tmp_path / f"{mean}.ckpt"
            learn(first, rank, [36, 144], steps=10, save=file)
            assert learn("weighted_gossip", rank, [144, 36], resume=file) == pytest.approx(mean, abs=1e-4)

    on_ranks(job)


@pytest.mark.slow
def test_plain_loaders_are_counted_and_streams_are_refused() -> None:
    def job(rank: int) -> None:
        sizes = [36, 144]
        loader = DataLoader(torch.full((sizes[rank],), float(rank)), sizes[rank] // 18)
        assert learn("weighted_gossip", rank, sizes, loader=loader) == pytest.approx(0.8, abs=1e-4)
        stream = (torch.tensor([float(rank)]) for _ in range(30))
        with pytest.raises(ValueError, match="counts="):
            learn("weighted_gossip", rank, sizes, loader=stream)

    on_ranks(job)


def test_a_loop_without_loaders_is_refused() -> None:
    with pytest.raises(ValueError, match="counts="):
        Simulation(plans.weighted_gossip(), 3, lambda rank: {"x": torch.zeros(1)}, print, torch.optim.SGD)


def test_the_advised_graph_has_the_heavy_rank_at_its_center() -> None:
    assert "try topology=Star() (degree match 1.00" in advice(Ring(), [3, 1, 1, 1])
    assert "links=[[2], [2], [0, 1, 3], [2]]" in advice(Ring(), [1, 1, 3, 1])
    assert "keep topology=Ring()" in advice(Ring(), [10, 11, 10, 9])


@pytest.mark.filterwarnings("ignore")
def test_no_default_assumes_a_number_of_ranks() -> None:
    for make in plans.published().values():
        parameters = inspect.signature(make).parameters.values()
        if all(each.default is not each.empty or each.kind is each.VAR_KEYWORD for each in parameters):
            for ranks in (2, 3, 4, 5):
                make().check(ranks)
                assert make().means(ranks) == pytest.approx([1 / ranks] * ranks)
