"""Validations, checkpoints and the module after ``fit`` have one model, which is the mean that it claims to be."""

from functools import partial

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep
from lightning_dopt.engine.shared_model import CompressedMean
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer

COSTLY = {"link": dopt.Link(mbit=0.05), "link_step_seconds": 1.0}


def large():
    return nn.Sequential(nn.Linear(4, 512), nn.Linear(512, 512), nn.Linear(512, 1))


class Notes(Callback):
    def __init__(self, stops_at=None):
        self.stops_at, self.own = stops_at, {}

    def on_train_batch_end(self, trainer, module, *_):
        self.own[trainer.global_step] = flat(module)

    def on_validation_batch_start(self, trainer, module, *_):
        self.validated = flat(module)
        trainer.should_stop = trainer.global_step == self.stops_at


STRATEGIES = {
    "slow_link": dopt.SlowLinkStrategy,
    "costly slow_link": partial(dopt.SlowLinkStrategy, **COSTLY),
    "anchor": partial(dopt.SlowLinkStrategy, evaluate="anchor"),
    "local": partial(dopt.SlowLinkStrategy, evaluate="local"),
    "fast_gossip": lambda: dopt.ReplicaStrategy(plans.fast_gossip(order="awc")),
    "delayed": lambda: dopt.ReplicaStrategy(plans.streaming_diloco(4, fragments=2, overlap=1)),
}


@pytest.mark.slow
@pytest.mark.parametrize("ends_by", ["steps", "epochs"])
@pytest.mark.parametrize("name", STRATEGIES)
def test_a_fit_ends_with_the_model_of_its_last_validation(name, ends_by, tmp_path):
    length = {"max_steps": 12} if ends_by == "steps" else {"max_epochs": 3, "limit_train_batches": 4}

    def fit(stops_at=None, path=None):
        module, notes = Regressor(large, partial(torch.optim.Adam, lr=1e-3)), Notes(stops_at)
        made = trainer(STRATEGIES[name](), val_check_interval=4, limit_val_batches=1, callbacks=[notes], **length)
        made.fit(module, regression(512), regression(), ckpt_path=path)
        return made, notes, flat(module)

    def job(rank):
        made, notes, final = fit(stops_at=8)
        assert made.global_step == 8
        assert torch.equal(notes.validated, final)
        made, notes, final = fit()
        assert torch.equal(notes.validated, final)
        made.save_checkpoint(tmp_path / "end.ckpt")
        assert torch.equal(fit(path=tmp_path / "end.ckpt")[2], final)
        return notes.own[12], final

    (first, final), (second, _) = on_ranks(job, timeout=240)
    if name != "local":
        assert (final - (first + second) / 2).norm() < 0.5 * (first - second).norm(), "it has every step"


@pytest.mark.slow
def test_gossip_validates_saves_and_ends_with_the_exact_mean_at_any_cost(tmp_path):
    def job(rank):
        module, notes = Regressor(large, adam), Notes()
        strategy = dopt.GossipStrategy(codec="rounded", outer_step=True, sync_every=4, evaluate="auto", **COSTLY)
        saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=3, save_top_k=-1)
        made = trainer(strategy, max_steps=7, val_check_interval=5, limit_val_batches=1, callbacks=[notes, saver])
        made.fit(module, regression(512), regression())
        return notes.own, notes.validated, flat(module)

    (first, validated, final), (second, *_) = on_ranks(job, timeout=240)
    saved = torch.cat([value.flatten() for value in torch.load(tmp_path / "step=3.ckpt")["state_dict"].values()])
    for step, model in ((3, saved), (5, validated), (7, final)):
        torch.testing.assert_close(model.double(), (first[step] + second[step]).double() / 2, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("n", [2, 3, 8])
@pytest.mark.parametrize("steps", [3, 11])
def test_the_mean_in_three_bits_is_nearer_than_the_replicas_and_keeps_equal_weights(n, steps):
    """The matrix has huge fixed scores among trained ones, and rows without a gradient."""
    trained = torch.ones(40, 30).triu()
    trained[::5] = 0.0
    start = torch.randn(40, 30, generator=torch.Generator().manual_seed(0)) - 10_000 * torch.eye(40, 30).roll(1, 0)

    def backward(rank, weights, step):
        noise = torch.randn(40, 30, generator=torch.Generator().manual_seed(100 * step + rank))
        weights["w"].grad = trained * noise

    optimizer = partial(torch.optim.Adam, lr=0.01)
    plan = plans.slow_link(4, fragments=1)
    run = dopt.Simulation(plan, n, lambda _: {"w": start.clone()}, backward, optimizer).run(steps)
    lockstep([engine.wait_pending() for engine in run.engines])
    means = lockstep([CompressedMean(engine)(engine.flat.lanes[0]) for engine in run.engines])
    replicas = run.stacked("w").flatten(1)
    exact = replicas.double().mean(0)
    assert (means[0] - exact).norm() <= (replicas - exact).norm(dim=1).min()
    is_equal = (replicas == replicas[0]).all(0)
    assert is_equal.sum() >= 8 * 30
    assert torch.equal(means[0][is_equal], replicas[0][is_equal])
