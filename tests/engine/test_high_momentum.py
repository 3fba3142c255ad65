"""A high inner momentum gets no outer one."""

from functools import partial

import pytest
import torch
from torch import optim

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.outer.inner import has_high_momentum
from tests.support.habits import Lookahead


def with_options(**options):
    return lambda weights: optim.Optimizer(weights, {"lr": 0.1, **options})


def cycling(kind, **options):
    def make(weights):
        optimizer = kind(weights, 0.1)
        optim.lr_scheduler.OneCycleLR(optimizer, 0.1, 100, **options)
        return optimizer

    return make


@pytest.mark.parametrize(
    ("make", "is_high"),
    [
        (partial(optim.SGD, momentum=0.9), False),
        (partial(optim.SGD, momentum=0.95), True),
        (lambda weights: Lookahead(optim.SGD(weights, momentum=0.95)), True),
        (partial(optim.Adam, betas=(0.95, 0.999)), False),
        (partial(optim.Adam, betas=(0.99, 0.999)), True),
        (partial(optim.RMSprop, momentum=0.99), True),
        (with_options(momentum=0.95, ns_steps=5), False),
        (with_options(momentum=0.95), False),
        (with_options(momentum=None), False),
        (with_options(betas=(0.9, 0.99)), False),
        (cycling(optim.SGD), False),
        (cycling(optim.Adam), False),
        (cycling(optim.SGD, base_momentum=0.97, max_momentum=0.99), True),
    ],
)
def test_which_momentum_is_high(make, is_high):
    assert has_high_momentum(make([torch.zeros(2, 2, requires_grad=True)])) == is_high


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan", [plans.slow_link(8), plans.slow_link(16), plans.fast_gossip()], ids=["8", "16", "gossip"]
)
@pytest.mark.parametrize(
    "make",
    [partial(optim.SGD, lr=0.01, momentum=0.99, nesterov=True), partial(optim.Adam, lr=0.03, betas=(0.98, 0.999))],
    ids=["sgd", "adam"],
)
def test_a_regression_converges(plan, make):
    torch.manual_seed(0)
    best = {name: torch.randn(8, 2) for name in "ab"}

    def backward(rank, replica, step):
        inputs = torch.randn(16, 8)
        sum((inputs @ (replica[name] - best[name])).square().mean() / 2 for name in best).backward()

    run = dopt.Simulation(plan, 2, lambda _: {name: torch.zeros(8, 2) for name in best}, backward, make)
    run.run(480).finish()
    assert (run.stacked("a").mean(0) - best["a"]).norm() < 0.1 * best["a"].norm()
