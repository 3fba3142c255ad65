"""One huge gradient leaves nothing in the memory of any codec, and other gradients leave that memory alone."""

import copy

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.compress import DGC, DIANA, EControl, Phases
from lightning_dopt.engine import spikes
from lightning_dopt.engine.findings import Findings

SHAPES = {"a": (40, 24), "b": (24, 40), "bias": (24,)}
AT = 6


def gradients(codec, **options):
    return dopt.Plan([dopt.Sync(what=dopt.Gradients(bucket_mb=0.004), codec=codec, **options)])


PLANS = {
    "low rung": plans.compressed_ddp(dopt.LowRank(2, min_ratio=1.0, bits=4)),
    "adaptive": plans.adaptive_ddp(),
    "powersgd": plans.powersgd(1, dense_steps=2),
    "top-k in buckets": gradients(dopt.ErrorFeedback(dopt.TopK(0.05))),
    "signs in two phases": gradients(dopt.ErrorFeedback(dopt.Sign()), transport="two_phase"),
    "phases": gradients(dopt.ErrorFeedback(Phases([dopt.Int8(), dopt.Sign()], [2]))),
    "machines": plans.compressed_ddp(dopt.Int4()).across_machines(2),
    "ef21": gradients(dopt.EF21(dopt.TopK(0.2))),
    "econtrol": gradients(EControl(dopt.TopK(0.2), 0.05)),
    "diana": gradients(DIANA(dopt.RandK(0.5))),
    "dgc": gradients(DGC(dopt.TopK(0.1), 0.5)),
}


class Run:
    """Rank 1 multiplies its gradient by ``factor(step)``. The norms of the means are in :attr:`norms`."""

    def __init__(self, plan, factor):
        def backward(rank, weights, step):
            generator = torch.Generator().manual_seed(1000 * rank + step)
            for weight in weights.values():
                weight.grad = torch.randn(weight.shape, generator=generator) * (factor(step) if rank == 1 else 1.0)

        def zeros(_):
            return {name: torch.zeros(shape) for name, shape in SHAPES.items()}

        self.simulation = dopt.Simulation(plan, 4, zeros, backward, lambda weights: torch.optim.SGD(weights, 1e-3))
        self.norms = []

    def run(self, steps):
        for _ in range(steps):
            weights = self.simulation.run(1).replicas[0].values()
            self.norms.append(float(torch.cat([weight.grad.flatten() for weight in weights]).norm()))
        return self


def spike(step):
    return 1e4 if step == AT else 1.0


@pytest.mark.parametrize("name", PLANS)
def test_a_spike_is_in_one_step_only(name):
    run = Run(PLANS[name], spike).run(AT + 6)
    usual = max(run.norms[: AT - 1])
    assert [step for step, norm in enumerate(run.norms, 1) if norm > 3 * usual] == [AT]
    weights = run.simulation.stacked("a")
    assert (weights == weights[0]).all()


@pytest.mark.parametrize("name", PLANS)
def test_ordinary_gradients_are_treated_as_without_the_watch(name, monkeypatch):
    watched = Run(PLANS[name], lambda step: 1.0 + step % 4).run(8)
    monkeypatch.setattr(spikes.Spikes, "look", lambda *_: None)
    assert watched.norms == Run(PLANS[name], lambda step: 1.0 + step % 4).run(8).norms


@pytest.mark.parametrize("has_norms", [True, False])
def test_a_resumed_run_knows_the_recent_norms_if_its_state_has_them(has_norms):
    whole = Run(PLANS["low rung"], spike).run(AT + 2)
    resumed = Run(PLANS["low rung"], spike).run(AT - 1)
    for engine in resumed.simulation.engines:
        state = copy.deepcopy(engine.state_dict())
        if not has_norms:
            del state["gradient_norms"]
        engine.close()
        engine._assemble(engine.plan)
        engine.load_state_dict(state)
    assert (resumed.run(3).norms == whole.norms) == has_norms


def found(norms):
    steps = []
    watch = spikes.Spikes(Findings(), lambda _: steps.append(step))
    for step, norm in enumerate(norms):
        watch.look("sync", (), [torch.tensor(norm)], step)
    return steps


def test_which_norms_are_spikes():
    assert found([0.0, 0.0, 1.0, 9.0, 1.0, 50.0]) == []
    assert found([1.0, 1e4, 1.0, 1.0, float("inf"), 1.0]) == [1, 4]
    # The large gradients of the first steps hide nothing for good.
    assert found([100.0, *[1.0] * 500, 20.0]) == [501]


def test_a_new_level_and_a_regular_penalty_become_ordinary_but_outliers_do_not():
    assert found([1.0] + [1e3] * 20) == [1, 2, 3, 4, 5]
    assert found(([1.0] * 15 + [30.0]) * 10) == [15]
    assert len(found(([1.0] * 15 + [1e4]) * 20)) == 20


def test_a_falling_learning_rate_within_the_memory_is_no_spike():
    steps = []
    watch = spikes.Spikes(Findings(), lambda _: steps.append(step))
    for step, (norm, lr) in enumerate([(1.0, 1.0), (90.0, 0.01), (1.0, 1.0), (1e4, 1.0)]):
        watch.look("sync", (), [torch.tensor(norm)], step, lr)
    assert steps == [3]
