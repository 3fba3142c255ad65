"""An optimizer that takes back half of each inner step equals one with half the learning rate, under each outer step."""

import pytest
import torch
from torch import nn
from torch.optim import Adam, Optimizer

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt._utils.patch import ignore, patch
from lightning_dopt.comm.simulated import SimulatedWorld

SHAPES = {"a": (16, 24), "b": (24, 16), "c": (8, 48), "d": (384,), "table": (30_000, 2)}
LR = 0.004


def weights_of(optimizer):
    return [weight.data for group in optimizer.param_groups for weight in group["params"]]


def halved(optimizer, step):
    before = [weight.clone() for weight in weights_of(optimizer)]
    step()
    torch._foreach_lerp_(weights_of(optimizer), before, 0.5)


class Holder(Optimizer):
    """Has no hooks, like most wrappers."""

    def __init__(self, weights):
        self.inner = Adam(weights, LR)
        self.param_groups, self.state, self.defaults = self.inner.param_groups, self.inner.state, self.inner.defaults

    def step(self, closure=None):
        halved(self, lambda: self.inner.step(closure))


class Subclass(Adam):
    def __init__(self, weights):
        super().__init__(weights, LR)

    def step(self, closure=None):
        halved(self, lambda: Adam.step(self, closure))


class Perturbing(Holder):
    """Takes the gradient at another point, and its inner step from there."""

    def step(self, closure=ignore):
        torch._foreach_add_(weights_of(self), 0.25)
        closure()
        super().step()
        torch._foreach_sub_(weights_of(self), 0.25)


def plain(weights):
    return Adam(weights, LR / 2)


def drawn(seed):
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator, dtype=torch.float64) for name, shape in SHAPES.items()}


def noise(rank, weights, step):
    for name, gradient in drawn(1000 * rank + step).items():
        weights[name].grad = gradient + 0.3


@pytest.mark.parametrize(("kind", "names"), [(Holder, SHAPES), (Perturbing, SHAPES), (Subclass, "abcd")])
@pytest.mark.parametrize(
    "plan",
    [plans.gossip(outer_step=True), plans.slow_link(sync_every=32, fragments=4, overlap=2, codec=dopt.Identity())],
)
def test_only_the_outermost_step_counts(plan, kind, names):
    # A subclass with a step of its own gets no scaled steps of tables.
    found, wanted = (dopt.Simulation(plan, 2, lambda _: drawn(0), noise, each).run(40) for each in (kind, plain))
    for name in names:
        torch.testing.assert_close(found.stacked(name), wanted.stacked(name), rtol=0, atol=LR / 20)


def alone(kind):
    weight = nn.Parameter(drawn(0)["a"])
    optimizer = kind([weight])
    return weight, optimizer, engine_of(weight, optimizer)


def engine_of(weight, optimizer):
    return dopt.Engine(plans.fast_gossip(), {"a": weight}, SimulatedWorld.create(1)[0], optimizers=[optimizer])


def progress(engine):
    return engine.replica_step.steps[0].anchor


@pytest.mark.parametrize("kind", [plain, Perturbing])
def test_a_write_in_the_closure_is_no_progress(kind):
    class Late(Holder):
        def step(self, closure):
            closure()
            # The engine finds a write just before the inner step.
            engine.forget_weights({"a"})
            self.inner.step()

    weight = nn.Parameter(drawn(0)["a"])
    optimizer = Late([weight])
    optimizer.inner = kind([weight])
    engine = engine_of(weight, optimizer)
    weight.grad = torch.ones_like(weight)
    optimizer.step(lambda: weight.data.add_(1.0))
    torch.testing.assert_close(progress(engine), torch.full_like(progress(engine), LR / 2))


def test_a_new_engine_measures_below_the_loop_and_leaves_no_trace():
    weight, optimizer, first = alone(Holder)
    below = optimizer.step

    def step_and_sync():
        below()
        weight.data.add_(1.0)

    vars(step_and_sync).update(vars(below))
    undo = patch(optimizer, step=step_and_sync)
    first.close()
    second = engine_of(weight, optimizer)
    weight.grad = torch.ones_like(weight)
    optimizer.step()
    torch.testing.assert_close(progress(second), torch.full_like(progress(second), LR / 2))
    undo()
    second.close()
    assert "step" not in vars(optimizer)
