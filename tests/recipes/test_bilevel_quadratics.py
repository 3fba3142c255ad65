"""The algebra of the commands ``sparkle`` and ``dsoba`` against the engine that trains models."""

from __future__ import annotations

from typing import get_args

import pytest
import torch

from lightning_dopt import Ring
from lightning_dopt.strategies.bilevel.runtime import sparkle
from recipes.papers.bilevel import quadratics as bilevel
from tests.support.bilevel_problems import Quadratic


def one(problem: bilevel.Quadratics, seed: int) -> Quadratic:
    """The problem of a seed with the last heterogeneity."""
    return Quadratic(*(getattr(problem, name)[-1, seed] for name in "ABbCc"))


@pytest.mark.slow
@pytest.mark.parametrize("method", get_args(bilevel.Method))
def test_the_algebra_equals_the_engine(method: bilevel.Method) -> None:
    problem = bilevel.Quadratics(5, [0.0, 1.0], seeds=2)
    W = Ring().matrix(5)[None]
    x = bilevel.errors(method, bilevel.lazy(W) if method in ("ed", "extra") else W, problem, 19, noise=0.0)[1][0, 1, 1]
    expected = one(problem, 1).simulate(sparkle(Ring(), method, method, method)).run(19).stacked("upper", "x")
    assert (x - expected).abs().max() < 1e-12


def test_each_matrix_has_its_own_scale(monkeypatch: pytest.MonkeyPatch) -> None:
    problem = bilevel.Quadratics(5, [1.0], seeds=2)
    W = Ring().matrix(5).expand(2, 5, 5)
    both, _ = bilevel.errors("gt", W, problem, 10, 0.1, scales=[1.0, 0.5], by_seed=True)
    for name in ("UPPER_LR", "LOWER_LR"):
        monkeypatch.setattr(bilevel, name, getattr(bilevel, name) / 2)
    torch.testing.assert_close(both[1:].mean(2), bilevel.errors("gt", W[:1], problem, 10, 0.1)[0])


def test_errors_are_squared_hypergradients() -> None:
    problem, g = bilevel.Quadratics(3, [1.0], seeds=2), torch.Generator().manual_seed(0)
    x = torch.randn(2, 3, bilevel.P, generator=g, dtype=torch.float64)
    gradients = [one(problem, seed).solution(x[seed, rank])[2] for seed in range(2) for rank in range(3)]
    expected = torch.stack(gradients).square().sum(1).mean()
    assert float(problem.error(x[None, None])) == pytest.approx(float(expected), rel=1e-12)


def test_steps_until_errors_stay_small() -> None:
    bounds = bilevel.edges(16)
    assert bounds == [0, 8, 10, 11, 13, 16]
    centralized = torch.ones(5)
    assert bilevel.transient(torch.tensor([1.0, 3.0, 1.0, 3.0, 1.0]), centralized, bounds, 2.0) == 13
    assert bilevel.transient(centralized, centralized, bounds, 2.0) == 0
    assert bilevel.transient(3 * centralized, centralized, bounds, 2.0) is None
