"""The recipes of corrections and tuning: their oracles, and each command in small."""

from __future__ import annotations

import importlib
import math

import numpy as np
import pytest
import torch
from scipy.stats import binom, norm
from torch.nn.functional import linear

from lightning_dopt import Every, Plan, ReplicaStrategy, Simulation, Sync, plans
from recipes.papers import shuffle_model
from recipes.papers.corrections import heavy_ball, shuffle
from recipes.papers.experiment import command, fit
from recipes.papers.tuning import metagradient, tangle
from tests.support.problems import sgd

SMALL = {
    "corrections.regularization": "--steps 2",
    "corrections.tracking": "--steps 16",
    "corrections.proxy": "--reduction 0.5",
    "corrections.admm": "--rounds 5",
    "corrections.heavy_ball": "--steps 4",
    "corrections.shuffle": "--rounds [4]",
    "tuning.teleport": "--steps 1 --rates [0.1]",
    "tuning.metagradient": "--rounds 2 --metasteps 1",
    "tuning.tangle": "--steps 2",
    "tuning.dilocox": "--steps 3",
}


@pytest.mark.slow
@pytest.mark.parametrize("name", SMALL)
def test_the_command_prints_a_table(name, capsys):
    command(importlib.import_module(f"recipes.papers.{name}").compare, 1, SMALL[name].split())
    lines = capsys.readouterr().out.splitlines()
    assert len(lines) >= 5
    assert not any("nan" in line for line in lines)


def test_heavy_ball_has_the_expected_loss_of_its_recursion():
    curvatures = torch.tensor([0.01, 0.1, 1.0], dtype=torch.float64)
    rates = torch.tensor([1.0] * 10 + [0.1] * 5, dtype=torch.float64)
    (expected,) = heavy_ball.expected_loss(curvatures, 4.0, rates[None], torch.tensor([0.9]))
    assert heavy_ball.measured_loss(curvatures, 4.0, rates, 0.9, 10_000) == pytest.approx(float(expected), rel=0.05)


def test_diloco_as_a_function_equals_the_plan():
    task, rates = metagradient.DiLoCo(3), [0.5, 1.5, 0.8]

    def backward(rank, weights, step):
        at = (*divmod(step - 1, metagradient.SYNC_EVERY), rank)
        metagradient.loss(weights, task.pixels[at], task.labels[at]).backward()

    plan = Plan([Sync(Every(metagradient.SYNC_EVERY), outer=metagradient.Scheduled(rates))])
    run = Simulation(plan, 2, lambda rank: task.weights, backward, sgd(metagradient.LR)).run(12)
    state = task.run(torch.tensor(rates))
    torch.testing.assert_close(run.replicas[0], {name: state[name] for name in task.weights})


def test_a_one_hot_mixture_is_the_sliced_network():
    supernet, x = tangle.Supernet(), torch.randn(5, 64)
    supernet.logits.data = 1e3 * torch.eye(3)[[1, 0, 2]]
    sliced = x
    for k, (layer, width) in enumerate(zip(supernet.layers, (12, 4, 36, 10), strict=True)):
        sliced = linear(sliced.relu() if k else x, layer.weight[:width, : sliced.shape[1]], layer.bias[:width])
    torch.testing.assert_close(supernet(x), sliced)
    assert supernet.found() == (12, 4, 36)
    assert tangle.size(supernet.masks().sum(1)) == 65 * 12 + 13 * 4 + 5 * 36 + 37 * 10


@pytest.mark.parametrize("coins", [144, 1000, 100_000])
def test_binomial_noise_is_as_near_to_rounded_normal_noise_as_the_guarantee_says(coins):
    heads, deviation = np.arange(coins + 1), math.sqrt(coins + 1) / 2
    rounded = np.diff(norm.cdf(np.arange(coins + 2) - 0.5, coins / 2, deviation))
    assert np.abs(binom.pmf(heads, coins, 0.5) - rounded).sum() / 2 < 0.6 / coins


def test_the_coins_of_a_private_sum_fit_into_delta():
    epsilon, rounds = 8.0, 16
    made = shuffle.PrivateSum(epsilon, 512, 2)
    coins, sensitivity = 2 * made.coins, 2 / 512 / made.unit + math.sqrt(shuffle.FEATURES)
    grid = np.linspace(-20, 20, 400_001)
    shifted = norm.pdf(grid, sensitivity / (math.sqrt(coins + 1) / 2))
    gaussian = (shifted - math.exp(epsilon) * norm.pdf(grid)).clip(min=0).sum() * 1e-4
    delta = gaussian + (1 + math.exp(epsilon)) * rounds * shuffle.FEATURES / coins
    assert 0.8 * shuffle_model.DELTA < delta <= shuffle_model.DELTA


def test_rounding_has_no_bias_and_large_sums_are_refused():
    plain = shuffle_model.BinomialNoise(1.0, 0)
    assert float(plain.roundtrip(torch.full((100_000,), 0.3)).mean()) == pytest.approx(0.3, abs=0.02)
    with pytest.raises(ValueError, match="may exceed 32 bits"):
        next(plain.rounds(torch.tensor([2e9]), {}, 0, 2))


def test_the_smoothed_loss_is_the_moreau_envelope_of_the_hinge_loss():
    sample, moves = torch.tensor([[0.6, 0.8]]), torch.linspace(0, 2, 20_001)
    for margin in (-1.0, 0.9, 1.5):
        envelope = ((1 - margin - moves).relu() + 4.0 / 2 * moves**2).min()
        torch.testing.assert_close(shuffle.mean_loss("smoothed", margin * sample[0], sample), envelope)


def test_ac_sa_meets_its_accelerated_bound_where_sgd_does_not():
    curvatures, steps = torch.logspace(-4, 0, 30), 60

    def loss(accelerated):
        x = torch.ones(30, requires_grad=True)
        optimizer = shuffle.Averaging([x], 0.5, accelerated)
        for _ in range(steps):
            x.grad = curvatures * x.detach()
            optimizer.step()
        return float(curvatures @ optimizer.state[x]["average"] ** 2) / 2

    assert loss(True) < 2 * 30 / (steps * (steps + 1)) < loss(False)


def test_a_run_that_the_noise_does_not_cover_is_refused():
    with pytest.raises(ValueError, match=r"PrivateSum\(batch_size=256, ranks=1\)"):
        fit(shuffle.Linear(), shuffle.Users(), 1, strategy=ReplicaStrategy(plan=plans.compressed_ddp()))
