"""Asynchronous gossip under the Trainer: the mean model, what is saved, and resuming."""

from __future__ import annotations

import pickle
from pathlib import Path
from typing import Any

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils.data import DataLoader

from lightning_dopt.strategies.asynchronous.gossip import AsyncGossipStrategy
from lightning_dopt.topology import Complete, DirectedRing, Ring
from tests.support.clock import until
from tests.support.trainer_tools import Regressor, adam, fit, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


class Own(Callback):
    """Each replica's vector and the parameters' mean at the end of training."""

    def __init__(self) -> None:
        self.state: dict[str, Any] = {}
        self.mean = torch.zeros(0)

    def on_fit_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        strategy = trainer.strategy
        assert isinstance(strategy, AsyncGossipStrategy)
        final = strategy._checkpoints._final
        assert final is not None
        self.state = final["exchange"]
        self.mean = flat(pl_module)


def names(state: dict[str, torch.Tensor], module: LightningModule) -> torch.Tensor:
    return torch.cat([state[name].double().reshape(-1) for name, _ in module.named_parameters()])


@pytest.mark.parametrize("momentum", ["none", "acid"])
def test_all_ranks_end_with_the_mean_and_validate_it(momentum: Any) -> None:
    strategy = AsyncGossipStrategy(momentum=momentum, start_method="fork", evaluate="consensus")
    a, b = fit(strategy, Regressor(), regression(), regression(seed=3), max_epochs=3)
    assert torch.equal(a["weights"], b["weights"])
    assert a["step"] == 12
    assert float(a["metrics"]["val_loss"]) == float(b["metrics"]["val_loss"])
    module = Regressor()
    module.load_state_dict(a["state_dict"])
    with torch.no_grad():
        losses = [float(module.loss(batch)) for batch in regression(seed=3)]
    assert float(a["metrics"]["val_loss"]) == pytest.approx(sum(losses) / len(losses), rel=1e-4)
    bytes_per_meeting = 49 * 4  # an epoch's meetings are complete when it is validated; the count is logged at steps
    assert float(a["logged"]["comm/bytes"]) % bytes_per_meeting == 0
    assert 8 * bytes_per_meeting <= float(a["logged"]["comm/bytes"]) <= 12 * bytes_per_meeting


class Weights(Callback):
    """The replica's weights before and after a validation, and those that were validated."""

    def __init__(self) -> None:
        self.before = self.shown = self.after = torch.zeros(0)

    def on_validation_batch_start(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        strategy = trainer.strategy
        assert isinstance(strategy, AsyncGossipStrategy)
        self.shown = flat(pl_module)
        with strategy.replica.mean.own():
            self.before = flat(pl_module)

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        self.after = flat(pl_module)


def test_validation_does_not_change_the_replicas() -> None:
    def job(rank: int) -> list[torch.Tensor]:
        torch.manual_seed(rank)
        weights = Weights()
        trainer(AsyncGossipStrategy(), 4, max_epochs=1, callbacks=[weights]).fit(
            Regressor(), regression(), regression()
        )
        return [weights.before, weights.shown, weights.after]

    ranks = on_ranks(job, 4)
    mean = torch.stack([before for before, _, _ in ranks]).mean(0)
    for before, shown, after in ranks:
        assert torch.equal(before, after)
        assert torch.allclose(shown, mean, atol=1e-6)
    assert not torch.equal(ranks[0][0], ranks[1][0])


def saved_and_resumed(rank: int, folder: str) -> dict[str, Any]:
    module, own = Regressor(optimizer=adam), Own()
    keep = ModelCheckpoint(folder, filename="{step}", every_n_train_steps=4, save_top_k=-1)
    strategy = AsyncGossipStrategy(momentum="acid", rate=2.0)
    trainer(strategy, max_steps=8, callbacks=[keep, own]).fit(module, regression())
    path = f"{folder}/step=4.ckpt"
    again, second = Regressor(optimizer=adam, seed=9), Own()
    trainer(AsyncGossipStrategy(momentum="acid", rate=2.0), max_steps=8, callbacks=[second]).fit(
        again, regression(), ckpt_path=path
    )
    return {
        "first": names(own.state["x"], module),
        "mean": own.mean,
        "steps": (own.state["steps"], second.state["steps"]),
        "indexes": (own.state["index"], second.state["index"]),
        "resumed": names(second.state["x"], again),
        "resumed_mean": second.mean,
    }


def test_replicas_are_saved_and_resumed(tmp_path: Path) -> None:
    out = on_ranks(lambda rank: saved_and_resumed(rank, str(tmp_path)))
    for first, mean in (("first", "mean"), ("resumed", "resumed_mean")):
        vectors = torch.stack([r[first] for r in out])
        assert torch.allclose(vectors.mean(0), out[0][mean], rtol=0, atol=1e-6)
    assert [r["steps"] for r in out] == [(8, 8), (8, 8)]  # four before the checkpoint, four after it
    assert all(r["indexes"] == (16, 16) for r in out)
    # meetings in between differ in time, not in number: close, but not equal bit by bit
    assert torch.allclose(out[0]["mean"], out[0]["resumed_mean"], rtol=0, atol=0.05)


class Ridge(LightningModule):
    """Least squares with weight decay; every rank has other data, with another solution."""

    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.net, self.options = torch.nn.Linear(3, 1, bias=False), {"lr": 0.05, "weight_decay": 0.3, **options}

    @staticmethod
    def data(rank: int) -> tuple[torch.Tensor, torch.Tensor]:
        x = torch.randn(16, 3, generator=torch.Generator().manual_seed(rank)) * (1 + rank)
        return x, x @ torch.tensor([[1.0], [2.0], [-3.0 * rank]]) + rank

    def train_dataloader(self) -> Any:
        return DataLoader([self.data(self.global_rank)] * 150, batch_size=None)

    def training_step(self, batch: Any, batch_idx: int) -> torch.Tensor:
        exchange = self.trainer.strategy.exchange._exchange  # late exchanges slow convergence down
        until(lambda: exchange._next >= exchange._limit)
        torch.distributed.barrier()
        return (self.net(batch[0]) - batch[1]).square().mean() / 2

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), **self.options)


def solution(ranks: int, decay: float) -> torch.Tensor:
    both = [Ridge.data(rank) for rank in range(ranks)]
    left = sum((x.T @ x / 16 for x, _ in both), torch.zeros(3, 3)) / ranks + decay * torch.eye(3)
    return torch.linalg.solve(left, sum((x.T @ y / 16 for x, y in both), torch.zeros(3, 1)) / ranks).flatten()


def test_dadao_finds_the_minimum_of_all_data() -> None:
    """Plain gossip with this learning rate ends 0.9 away from it, between the solutions of the ranks."""

    def job(rank: int) -> torch.Tensor:
        module = Ridge()
        trainer("dadao", max_epochs=1, use_distributed_sampler=False).fit(module)
        return flat(module)

    for found in on_ranks(job):
        assert (found - solution(2, 0.3)).norm() < 0.03


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"momentum": 0.9}, r"needs one torch.optim.SGD\(lr=..., weight_decay=...\) without momentum"),
        ({"weight_decay": 0.0}, r"SGD\(lr=0.05, weight_decay=0\) must have a weight_decay above 0"),
    ],
)
def test_dadao_refuses_what_it_cannot_train(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=r"^AsyncGossipStrategy\(momentum='dadao'\): " + text):
        trainer("dadao", 1, max_epochs=1).fit(Ridge(**options))


def test_it_is_plain_data_until_it_runs() -> None:
    strategy = pickle.loads(pickle.dumps(AsyncGossipStrategy(Ring(hops=2), rate=0.5, momentum="acid", seed=3)))
    assert (strategy.topology, strategy.rate, strategy.momentum, strategy.seed) == (Ring(hops=2), 0.5, "acid", 3)


@pytest.mark.parametrize(
    ("options", "text"),
    [
        ({"rate": 0.0}, r"AsyncGossipStrategy\(rate=0.0\)"),
        ({"momentum": "much"}, r"AsyncGossipStrategy\(momentum='much'\)"),
        ({"max_ahead": 0}, r"AsyncGossipStrategy\(max_ahead=0\)"),
        ({"topology": DirectedRing()}, r"DirectedRing"),
        ({"topology": Complete(), "momentum": "acid"}, r"Complete"),
        ({"topology": Complete(), "momentum": "dadao"}, r"Complete"),
        ({"rate": 2.0, "momentum": "dadao"}, r"AsyncGossipStrategy\(rate=2.0\): DADAO computes it"),
    ],
)
def test_refused_when_the_trainer_is_made(options: dict[str, Any], text: str) -> None:
    with pytest.raises(ValueError, match=r"^[^\n]*" + text):
        trainer(AsyncGossipStrategy(**options), devices=4)
