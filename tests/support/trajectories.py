"""Trajectories of plans on quadratic problems, and their comparison."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt import (
    Plan,
)
from tests.support.problems import Quadratics


def path(problem: Quadratics, plan: Plan, steps: int, optimizer: object, start: object = 0.0, **kw: int) -> Tensor:
    """The weights of all ranks after every step, shape (steps + 1, n, d)."""
    sim = problem.simulate(plan, optimizer, start, **kw)  # type: ignore[arg-type]
    rows = [sim.stacked()]
    for _ in range(steps):
        rows.append(sim.run(1).stacked())
    return torch.stack(rows)


def close(a: Tensor, b: Tensor, tol: float = 1e-12) -> None:
    torch.testing.assert_close(a, b, rtol=tol, atol=tol)


def same_curvature(n: int = 4) -> Quadratics:
    g = torch.Generator().manual_seed(1)
    m = torch.randn(3, 3, generator=g, dtype=torch.float64)
    c = torch.randn(n, 3, generator=g, dtype=torch.float64)
    return Quadratics((m @ m.T / 3 + torch.eye(3)).expand(n, 3, 3), c)
