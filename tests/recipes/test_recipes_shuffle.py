"""Binomial noise on a sum of integers."""

from __future__ import annotations

import math

import numpy as np
import pytest
import torch
from scipy.stats import binom

from recipes.papers.shuffle_model import GRID, codec, train
from recipes.papers.shuffled_bits import ShuffledSum


def test_the_sum_is_exact_but_for_rounding_and_the_noise_of_one_gaussian() -> None:
    ranks, noise, clip, d = 3, 1.5, 0.1, 20_000
    shared = codec(noise, clip, d, ranks)
    values = torch.randn(ranks, d, generator=torch.Generator().manual_seed(0))
    sums = [shared.rounds(x, {}, 0, ranks) for x in values]
    total = torch.stack([next(s) for s in sums]).sum(0, dtype=torch.int32)
    with pytest.raises(StopIteration) as stop:
        sums[0].send(total)
    error = stop.value.value[1] * ranks - values.sum(0)
    expected = noise * clip * (1 + math.sqrt(d) / GRID)
    assert float(error.std()) == pytest.approx(expected, rel=0.03)
    assert abs(float(error.mean())) < 4 * expected / math.sqrt(d)


@pytest.mark.slow
def test_binomial_noise_costs_what_gaussian_noise_costs() -> None:
    """The Renyi divergence, summed over the integers, for a sample that changes one element by as much as it can."""
    noise, ranks, order = 2.0, 4, 4
    coins = ranks * codec(noise, 1.0, 0, ranks).coins
    middle, tail = coins // 2, 5 * math.isqrt(coins)  # ten standard deviations
    heads = np.arange(middle - order * GRID - tail, middle + tail)
    p, q = binom.logpmf(heads, coins, 0.5), binom.logpmf(heads - GRID, coins, 0.5)
    divergence = math.log(np.exp(order * p + (1 - order) * q).sum()) / (order - 1)
    assert divergence == pytest.approx(order / (2 * noise**2), rel=1e-3)


@pytest.mark.slow
def test_two_ranks() -> None:
    assert 0.0 <= train("the sum", epsilon=8.0, steps=2, ranks=2) <= 1.0


@pytest.fixture(scope="module")
def sums_of_bits() -> tuple[np.ndarray, np.ndarray]:
    """The vectors of 20 users, and 2,000 estimates of their sum. With few coins, rounding is a large part of the noise."""
    vectors = np.random.default_rng(0).uniform(-0.3, 0.55, (20, 3))
    protocol = ShuffledSum(bound=1.0, levels=9, coins=2, seed=0)
    return vectors, np.stack([protocol(vectors) for _ in range(2000)])


@pytest.mark.slow
def test_the_sum_of_shuffled_bits_is_unbiased(sums_of_bits) -> None:
    vectors, estimates = sums_of_bits
    assert estimates.mean(0) == pytest.approx(vectors.sum(0), abs=0.05)  # three standard errors


@pytest.mark.slow
def test_the_sum_of_shuffled_bits_has_the_variance_of_coins_and_rounding(sums_of_bits) -> None:
    vectors, estimates = sums_of_bits
    fraction = 9 * (vectors + 1) / 2 % 1
    expected = (2 / 9) ** 2 * (20 * 2 * 0.25 * 0.75 + (fraction * (1 - fraction)).sum(0))
    assert estimates.var(0) == pytest.approx(expected, rel=0.1)


def test_the_shuffler_changes_only_the_order_of_the_bits() -> None:
    protocol = ShuffledSum(bound=1.0, levels=9, coins=30, seed=0)
    sent = [protocol.randomize(vector) for vector in np.eye(3)]
    ordered = np.concatenate(sent).tolist()
    shuffled = protocol.shuffle(sent).tolist()
    assert len(shuffled) == 3 * 3 * (9 + 30)
    assert {bit for _, bit in shuffled} == {0, 1}
    assert shuffled != ordered
    assert sorted(shuffled) == sorted(ordered)
    with pytest.raises(ValueError, match="clip it first"):
        protocol.randomize(np.ones(3))
