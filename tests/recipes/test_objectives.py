"""The objectives have their known answers, also under our plans."""

from __future__ import annotations

import importlib
import math

import pytest
import torch
from lightning_dopt.recipes.papers.experiment import command
from lightning_dopt.recipes.papers.objectives import bures, convex, optimizers
from lightning_dopt.recipes.papers.objectives.objective import PLANS, Objective, simulate
from torch import nn


def test_cauchy_swaps_are_monotonic_and_logistic_ones_are_not():
    pytest.importorskip("diffsort")
    from lightning_dopt.recipes.papers.objectives import sorting

    assert sorting.least_derivative(sorting.Ranking().distribution) >= 0
    assert sorting.least_derivative("logistic") < -0.05
    pixels, places = sorting.Groups().draw(20)
    pixels[..., 0] = places
    module = sorting.Ranking(steepness=1e4)
    module.net = nn.Linear(64, 1, bias=False)
    nn.init.eye_(module.net.weight)
    scores = module.scores([pixels, places])
    assert scores["accuracy"] == 1
    assert scores["loss"] < 1e-3


def jacobian(module):
    point = torch.tensor([0.7, -0.4], dtype=torch.float64)
    return torch.autograd.functional.jacobian(lambda x: module.double().field(x[None])[0], point)


@pytest.mark.slow
def test_one_layer_gives_the_gradient_of_a_convex_function_and_two_do_not():
    module = convex.GradientNetwork()
    one, two = jacobian(module), jacobian(convex.GradientNetwork(layers=2))
    rows = module.net[0].weight * module.net(torch.tensor([0.7, -0.4]).double()).square().neg().add(1)[:, None]
    torch.testing.assert_close(one, rows.T @ rows)  # the Gram matrix of the layer's Jacobian
    assert abs(one[0, 1] - one[1, 0]) < 1e-14
    assert abs(two[0, 1] - two[1, 0]) > 1e-5
    assert torch.linalg.eigvalsh(jacobian(convex.ConvexNetwork())).min() > 0


@pytest.mark.slow
@pytest.mark.parametrize("plan", PLANS)
def test_the_least_bures_loss_is_the_sum_of_the_dropped_eigenvalues(plan):
    data = bures.Latents()
    (mean,) = simulate(bures.LinearGenerator(2, lr=0.12), lambda _: data.draw(256), PLANS[plan], 100)
    assert 3.5 - 1e-4 < mean.scores(data.held_out())["loss"] < 3.52
    product = mean.product().detach()
    assert torch.linalg.svdvals(product).square().tolist() == pytest.approx([5, 4, 3], abs=0.25)


def direction(name, g, state, t):
    """The overview's update rules; RMSprop adds epsilon behind the root, and Nadam corrects the bias one step ahead."""
    m, v, z = (state.setdefault(key, torch.zeros_like(g)) for key in "mvz")
    if name in ("sgd", "momentum", "nesterov"):
        m.mul_(0.9).add_(g)
        return {"sgd": g, "momentum": m, "nesterov": g + 0.9 * m}[name]
    if name == "adagrad":
        return g / v.add_(g * g).sqrt()
    if name == "rmsprop":
        return g / (v.lerp_(g * g, 0.1).sqrt() + 1e-8)
    if name == "adadelta":
        step = g * ((z + 1e-6) / (v.lerp_(g * g, 0.1) + 1e-6)).sqrt()
        z.lerp_(step * step, 0.1)
        return step
    m.lerp_(g, 0.1)
    if name == "adamax":
        return m / (1 - 0.9**t) / v.copy_(torch.maximum(0.999 * v, g.abs()))
    root = (v.lerp_(g * g, 0.001) / (1 - 0.999**t)).sqrt() + 1e-8
    return (m / (1 - 0.9**t) if name == "adam" else 0.9 * m / (1 - 0.9 ** (t + 1)) + 0.1 * g / (1 - 0.9**t)) / root


class Quadratic(Objective):
    def __init__(self, name):
        super().__init__(0.1)
        self.x, self.make = nn.Parameter(torch.zeros(3, dtype=torch.float64)), optimizers.OPTIMIZERS[name][0]

    def optimizer(self, parameters):
        return self.make(parameters, lr=self.lr)

    def forward(self, center):
        return 0.5 * (self.x - center).square().sum()


@pytest.mark.parametrize("plan", ["gossip", "DiLoCo"])
@pytest.mark.parametrize("name", optimizers.OPTIMIZERS)
def test_each_optimizer_follows_its_equations_inside_a_plan(name, plan):
    centers = torch.randn(4, 3, dtype=torch.float64)
    x, state, anchor, outer = torch.zeros_like(centers), {}, 0.0, 0.0
    for t in range(1, 21):
        x = x - 0.1 * (1 - (t - 1) / 20) * direction(name, x - centers, state, t)
        if plan == "gossip":
            x = (x + x.roll(1, 0) + x.roll(-1, 0)) / 3
        elif t % 10 == 0:
            change = anchor - x.mean(0)
            outer = 0.5 * outer + change
            anchor = anchor - 0.7 * (change + 0.5 * outer)
            x = anchor.expand_as(x)
    (mean,) = simulate(Quadratic(name), centers.__getitem__, PLANS[plan], 20)
    torch.testing.assert_close(mean.x.detach(), x.mean(0), rtol=0, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(("name", "rows"), [("sorting", 2), ("convex", 2), ("bures", 6), ("optimizers", 9)])
def test_commands(name, rows, capsys):
    if name == "sorting":
        pytest.importorskip("diffsort")
    recipe = importlib.import_module(f"lightning_dopt.recipes.papers.objectives.{name}")
    command(recipe.compare, words=["--steps=2", "--seeds=1"])
    head, *lines, _ = capsys.readouterr().out.splitlines()
    assert all(plan in head for plan in PLANS)
    assert len(lines) == rows
    assert all(math.isfinite(float(line.split()[-1])) for line in lines)
