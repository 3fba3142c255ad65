"""Quadratic bilevel problems with a known solution, on which transient iterations are counted.

The learning rate falls as in the papers, with ``sqrt(n / steps)``. The error is the squared hypergradient at the models of the
ranks, averaged over ranks and seeds. The updates are a few lines of algebra for all seeds at once; a test compares them with the
engine.
"""

from __future__ import annotations

import argparse
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt.topology import Complete, Grid, Ring, SymmetricExponential, Topology, lambda_min, spectral_gap

Method = Literal["dsgd", "gt", "extra", "ed"]
METHODS: dict[str, tuple[Method, bool]] = {
    "D-SOBA": ("dsgd", False),
    "tracking": ("gt", False),
    "lazy tracking": ("gt", True),
    "EXTRA": ("extra", True),
    "ED": ("ed", True),
    "ED, not lazy": ("ed", False),
}
"""Update rules of all levels, and whether they mix with ``(I + W) / 2``. ED is exact diffusion."""
TOPOLOGIES: dict[str, Topology] = {"ring": Ring(), "grid": Grid(), "exponential": SymmetricExponential()}
P, Q = 4, 5
"""Numbers of upper and of lower parameters."""
UPPER_LR, LOWER_LR, THETA, MU = 0.05, 0.1, 0.3, 0.5
CONSTANT = 10
"""The learning rate is constant for this number of steps per rank."""
FACTOR = 1.5
"""An error counts as caught up below this multiple of the centralized one."""
PER_OCTAVE = 4
"""How often the error is averaged while the number of steps doubles."""


class Quadratics:
    """``G_i = y'A_i y / 2 - y'(B_i x + b_i)`` and ``F_i = mu |x|^2 / 2 + |C_i y - c_i|^2 / 2``, for several problems at once.

    Tensors have the shape (heterogeneities, seeds, n, ...), float64.

    Args:
        n: World size.
        heterogeneity: How much ranks differ, a number per problem.
        seeds: Number of seeds.
    """

    def __init__(self, n: int, heterogeneity: list[float], seeds: int) -> None:
        g = torch.Generator().manual_seed(0)

        def normal(*shape: int) -> Tensor:
            return torch.randn(seeds, *shape, generator=g, dtype=torch.float64)

        h = torch.tensor(heterogeneity, dtype=torch.float64).view(-1, 1, 1, 1, 1)
        one = torch.eye(Q, dtype=torch.float64)
        root, spread = normal(1, Q, Q), normal(n, Q, Q)
        self.A = root @ root.mT / Q + one + 0.3 * h * spread @ spread.mT / Q
        self.B = 0.5 * normal(1, Q, P) + 0.25 * h * normal(n, Q, P)
        self.C = one + 0.3 * h * normal(n, Q, Q)
        self.b = normal(1, Q) + h[..., 0] * normal(n, Q)
        self.c = normal(1, Q) + h[..., 0] * normal(n, Q)
        square, linear = self.C.mT @ self.C, times(self.C.mT, self.c)
        decay = MU * torch.eye(P, dtype=torch.float64)
        # each direction is affine in two variables
        self.lower = torch.cat([self.A, -self.B], -1)
        self.auxiliary = torch.cat([self.A, -square], -1), linear
        self.upper = torch.cat([decay.expand(*self.B.shape[:-2], P, P), self.B.mT], -1)
        # the hypergradient of the mean losses is hessian (x - best)
        jacobian = torch.linalg.solve(self.A.mean(2), self.B.mean(2))
        shift = torch.linalg.solve(self.A.mean(2), self.b.mean(2))
        self.hessian = decay + jacobian.mT @ square.mean(2) @ jacobian
        gradient = times(jacobian.mT, times(square.mean(2), shift) - linear.mean(2))
        self.best = -torch.linalg.solve(self.hessian, gradient)

    def error(self, x: Tensor) -> Tensor:
        """Squared hypergradient at the models of the ranks, averaged over ranks and seeds; shape (..., heterogeneities)."""
        return self.error_by_seed(x).mean(-1)

    def error_by_seed(self, x: Tensor) -> Tensor:
        """The same for each seed; shape (..., heterogeneities, seeds)."""
        return times(self.hessian.unsqueeze(2), x - self.best.unsqueeze(2)).square().sum(-1).mean(-1)


def times(matrix: Tensor, vector: Tensor) -> Tensor:
    """Multiply matrices by vectors, with broadcasting."""
    return (matrix * vector.unsqueeze(-2)).sum(-1)


class Variable:
    """One of the three variables on all ranks, updated by :class:`lightning_dopt.strategies.bilevel.runtime.Level` written as
    algebra.

    Args:
        method: The update rule.
        W: Mixing matrices, shape (topologies, 1, 1, n, n); those of EXTRA and exact diffusion are lazy in the engine.
        zero: Where to start, shape (topologies, heterogeneities, seeds, n, size).
    """

    def __init__(self, method: Method, W: Tensor, zero: Tensor) -> None:
        self.method, self.W, self.value = method, W, zero
        self.tracker = self.previous = self.displacement = zero

    def step(self, direction: Tensor, lr: float | Tensor) -> None:
        """Take one step and mix."""
        s = self.value
        if self.method == "gt":
            self.tracker = self.W @ (self.tracker + direction - self.previous)
            self.previous, direction = direction, self.tracker
        if self.method == "extra":
            mixed = self.W @ s
            self.value = 2 * mixed - s - lr * direction + self.displacement
            self.displacement = self.displacement + mixed - s
            return
        adapted = s - lr * direction + self.displacement
        self.value = self.W @ adapted
        if self.method == "ed":
            self.displacement = self.displacement + self.value - adapted


def errors(
    method: Method,
    W: Tensor,
    problem: Quadratics,
    steps: int,
    noise: float,
    constant: int = 10**9,
    *,
    scales: Sequence[float] = (1.0,),
    by_seed: bool = False,
) -> tuple[Tensor, Tensor]:
    """Train with all topologies.

    Args:
        method: The update rule of all levels.
        W: Mixing matrices, shape (topologies, n, n).
        problem: The losses.
        steps: Number of steps.
        noise: Standard deviation of each element of all directions; the same draws for all methods and topologies.
        constant: Steps before learning rates begin to fall.
        scales: A factor on all learning rates, or one for each matrix.
        by_seed: Keep the seeds apart, in a dimension after the heterogeneities.

    Returns:
        Mean errors between the steps of :func:`edges`, shape (topologies, heterogeneities, len(edges) - 1), and the last
        upper variables.
    """
    g = torch.Generator().manual_seed(1)
    ranks = (len(W), *problem.b.shape[:-1])
    y, z, x = (Variable(method, W[:, None, None], torch.zeros(*ranks, size, dtype=torch.float64)) for size in (Q, Q, P))
    average, found, bounds = x.value, list[Tensor](), edges(steps)
    total, count = torch.zeros(ranks[:3], dtype=torch.float64), 0
    scale = torch.tensor(scales, dtype=torch.float64).view(-1, 1, 1, 1, 1)
    for step in range(1, bounds[-1] + 1):
        draws = noise * torch.randn(*ranks[2:], 2 * Q + P, generator=g, dtype=torch.float64)
        decay = scale * min(1.0, (constant / step) ** 0.5)
        y.step(times(problem.lower, torch.cat([y.value, x.value], -1)) - problem.b + draws[..., :Q], decay * LOWER_LR)
        matrix, shift = problem.auxiliary
        z.step(times(matrix, torch.cat([z.value, y.value], -1)) + shift + draws[..., Q : 2 * Q], decay * LOWER_LR)
        hypergradient = times(problem.upper, torch.cat([x.value, z.value], -1)) + draws[..., 2 * Q :]
        average = torch.lerp(average, hypergradient, THETA)
        x.step(average, decay * UPPER_LR)
        if step < 64 or step % 8 == 0:
            total, count = total + problem.error_by_seed(x.value), count + 1
        if step == bounds[len(found) + 1]:
            found.append(total / count)
            total, count = torch.zeros_like(total), 0
    curves = torch.stack(found, -1)
    return curves if by_seed else curves.mean(2), x.value


def edges(steps: int) -> list[int]:
    """The numbers of steps between which errors are averaged: 0, 8, and 2^(1/4) times as many each, up to ``steps``."""
    found = [0, 8]
    while (later := round(8 * 2 ** ((len(found) - 1) / PER_OCTAVE))) <= steps:
        found.append(later)
    return found


def lazy(W: Tensor) -> Tensor:
    """The mean of mixing matrices and the identity."""
    return (torch.eye(W.shape[-1], dtype=W.dtype) + W) / 2


def transient(own: Tensor, centralized: Tensor, bounds: list[int], factor: float) -> int | None:
    """The steps until errors stay below ``factor`` times the centralized ones; ``None`` if they do not within the run."""
    above = (~(own <= factor * centralized)).nonzero().flatten().tolist()
    if not above:
        return 0
    return bounds[above[-1] + 1] if above[-1] + 2 < len(bounds) else None


def print_table(sizes: list[int], heterogeneity: list[float], args: argparse.Namespace) -> None:
    """Print one row for each world size, topology and heterogeneity."""
    print(f"{'ranks':>5}  {'topology':<12}{'gap':>7}{'differ by':>11}" + "".join(f"{name:>15}" for name in METHODS))
    for n in sizes:
        problem, bounds = Quadratics(n, heterogeneity, args.seeds), edges(args.steps)
        W = torch.stack([topology.matrix(n).double() for topology in TOPOLOGIES.values()])

        def run(method: Method, W: Tensor, n: int = n, problem: Quadratics = problem) -> Tensor:
            return errors(method, W, problem, args.steps, args.noise, CONSTANT * n)[0]

        centralized = run("dsgd", Complete().matrix(n).double()[None])[0]
        found = {name: run(method, lazy(W) if slow else W) for name, (method, slow) in METHODS.items()}
        for t, topology in enumerate(TOPOLOGIES):
            gap, smallest = spectral_gap(W[t]), lambda_min(W[t])
            for h, differ in enumerate(heterogeneity):
                counts: dict[str, int | str | None] = {
                    name: transient(curves[t, h], centralized[h], bounds, FACTOR) for name, curves in found.items()
                }
                if smallest <= -1 / 3 + 1e-9:
                    counts["ED, not lazy"] = "refused"
                said = "".join(f"{f'> {bounds[-2]}' if c is None else c:>15}" for c in counts.values())
                print(f"{n:>5}  {topology:<12}{gap:>7.3f}{differ:>11g}{said}", flush=True)
