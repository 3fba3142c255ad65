"""SPARKLE and D-SOBA: how long until gossip is as good per step as centralized training, and cleaning of wrong labels.

``python -m benchmarks.strategies.bilevel.sparkle transient`` counts *transient iterations*: the steps after which the error stays
below 1.5 times that of centralized SOBA with the same learning rates and noise. Ranks have quadratic losses with a known
solution, which differ by ``--heterogeneity``; the learning rate falls as in the papers, with ``sqrt(n / steps)``. The error is
the squared hypergradient at the models of the ranks, averaged over ranks and seeds. The updates are a few lines of algebra for
all seeds at once; a test compares them with the engine. Four minutes on one core.

``python -m benchmarks.strategies.bilevel.sparkle cleaning`` trains on labels of which 10, 20 and 30 % are wrong, as in the papers'
experiment, with the engine, 8 simulated ranks and non-IID classes: accuracy on test data, and upper loss. Two minutes per share of
wrong labels.
"""

from __future__ import annotations

import argparse
import json
import statistics
import time
from pathlib import Path
from typing import Any, Literal

import torch
from torch import Tensor
from torch.nn import functional

from lightning_dopt.data.partition import dirichlet
from lightning_dopt.strategies.bilevel.runtime import BilevelPlan, BilevelSimulation
from lightning_dopt.topology import Complete, Grid, Ring, SymmetricExponential, Topology, lambda_min, spectral_gap
from recipes.options import Options
from recipes.papers.bilevel.__main__ import ALONE, methods
from recipes.papers.bilevel.data import TwoLevelData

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
PER_OCTAVE = 4
"""How often the error is averaged while the number of steps doubles."""


# ---------------------------------------------------------------------- transient iterations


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
        return times(self.hessian.unsqueeze(2), x - self.best.unsqueeze(2)).square().sum(-1).mean((-1, -2))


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

    def step(self, direction: Tensor, lr: float) -> None:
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
    method: Method, W: Tensor, problem: Quadratics, steps: int, noise: float, constant: int = 10**9
) -> tuple[Tensor, Tensor]:
    """Train with all topologies.

    Args:
        method: The update rule of all levels.
        W: Mixing matrices, shape (topologies, n, n).
        problem: The losses.
        steps: Number of steps.
        noise: Standard deviation of each element of all directions; the same draws for all methods and topologies.
        constant: Steps before learning rates begin to fall.

    Returns:
        Mean errors between the steps of :func:`edges`, shape (topologies, heterogeneities, len(edges) - 1), and the last
        upper variables.
    """
    g = torch.Generator().manual_seed(1)
    ranks = (len(W), *problem.b.shape[:-1])
    y, z, x = (Variable(method, W[:, None, None], torch.zeros(*ranks, size, dtype=torch.float64)) for size in (Q, Q, P))
    average, found, bounds = x.value, list[Tensor](), edges(steps)
    total, count = torch.zeros(ranks[:2], dtype=torch.float64), 0
    for step in range(1, bounds[-1] + 1):
        draws = noise * torch.randn(*ranks[2:], 2 * Q + P, generator=g, dtype=torch.float64)
        decay = min(1.0, (constant / step) ** 0.5)
        y.step(times(problem.lower, torch.cat([y.value, x.value], -1)) - problem.b + draws[..., :Q], decay * LOWER_LR)
        matrix, shift = problem.auxiliary
        z.step(times(matrix, torch.cat([z.value, y.value], -1)) + shift + draws[..., Q : 2 * Q], decay * LOWER_LR)
        hypergradient = times(problem.upper, torch.cat([x.value, z.value], -1)) + draws[..., 2 * Q :]
        average = torch.lerp(average, hypergradient, THETA)
        x.step(average, decay * UPPER_LR)
        if step < 64 or step % 8 == 0:
            total, count = total + problem.error(x.value), count + 1
        if step == bounds[len(found) + 1]:
            found.append(total / count)
            total, count = torch.zeros_like(total), 0
    return torch.stack(found, -1), x.value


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


def count_transient(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Print and return one row for each world size, topology and heterogeneity."""
    rows = []
    print(f"{'ranks':>5}  {'topology':<12}{'gap':>7}{'differ by':>11}" + "".join(f"{name:>15}" for name in METHODS))
    for n in args.n:
        problem, bounds = Quadratics(n, args.heterogeneity, args.seeds), edges(args.steps)
        W = torch.stack([topology.matrix(n).double() for topology in TOPOLOGIES.values()])

        def run(method: Method, W: Tensor, n: int = n, problem: Quadratics = problem) -> Tensor:
            return errors(method, W, problem, args.steps, args.noise, CONSTANT * n)[0]

        centralized = run("dsgd", Complete().matrix(n).double()[None])[0]
        found = {name: run(method, lazy(W) if slow else W) for name, (method, slow) in METHODS.items()}
        for t, topology in enumerate(TOPOLOGIES):
            gap, smallest = spectral_gap(W[t]), lambda_min(W[t])
            for h, differ in enumerate(args.heterogeneity):
                counts: dict[str, int | str | None] = {
                    name: transient(curves[t, h], centralized[h], bounds, args.factor) for name, curves in found.items()
                }
                if smallest <= -1 / 3 + 1e-9:
                    counts["ED, not lazy"] = "refused"
                rows.append({"n": n, "topology": topology, "gap": gap, "heterogeneity": differ, "steps": counts})
                said = "".join(f"{f'> {bounds[-2]}' if c is None else c:>15}" for c in counts.values())
                print(f"{n:>5}  {topology:<12}{gap:>7.3f}{differ:>11g}{said}", flush=True)
    return rows


# ---------------------------------------------------------------------- cleaning of labels


CLEANED = {
    "complete": [ALONE, "SOBA"],
    "ring": ["D-SOBA", "SPARKLE-GT", "SPARKLE-ED"],
}


def clean(
    plan: BilevelPlan, upper_lr: float, data: TwoLevelData, args: argparse.Namespace, seed: int
) -> tuple[float, float]:
    """Test accuracy and upper loss of the mean model, averaged over the last quarter of the steps."""
    sets = {level: data._sets[level] for level in ("lower", "upper", "test")}
    parts = {level: dirichlet(sets[level].labels, args.ranks, 0.3, seed) for level in ("lower", "upper")}

    def batch(level: str, rank: int, step: int) -> tuple[Tensor, Tensor, Tensor]:
        g = torch.Generator().manual_seed((step * 1000 + rank) * 2 + (level == "upper"))
        own = parts[level][rank]
        return sets[level].__getitems__(own[torch.randint(len(own), (args.batch,), generator=g)].tolist())

    def lower_loss(rank: int, lower: dict[str, Tensor], upper: dict[str, Tensor], step: int) -> Tensor:
        pictures, labels, numbers = batch("lower", rank, step)
        each = functional.cross_entropy(functional.linear(pictures, **lower), labels, reduction="none")
        return (upper["logits"][numbers].sigmoid() * each).mean() + 0.002 * sum(
            p.square().sum() for p in lower.values()
        )

    def upper_loss(rank: int, lower: dict[str, Tensor], upper: dict[str, Tensor], step: int) -> Tensor:
        pictures, labels, _ = batch("upper", rank, step)
        return functional.cross_entropy(functional.linear(pictures, **lower), labels)

    run = BilevelSimulation(
        plan,
        args.ranks,
        lambda rank: {"weight": torch.zeros(10, data.pixels), "bias": torch.zeros(10)},
        lambda rank: {"logits": torch.zeros(len(data.wrong))},
        lower_loss,
        upper_loss,
        lambda parameters: torch.optim.SGD(parameters, lr=0.3),
        lambda parameters: torch.optim.SGD(parameters, lr=upper_lr),
    ).run(3 * args.steps // 4)
    found = []
    for _ in range(5):
        run.run(args.steps // 20)
        weight, bias = (run.stacked("lower", name).mean(0) for name in ("weight", "bias"))
        logits = {level: functional.linear(sets[level].pictures, weight, bias) for level in ("test", "upper")}
        right = (logits["test"].argmax(1) == sets["test"].labels).double().mean()
        found.append((float(right), float(functional.cross_entropy(logits["upper"], sets["upper"].labels))))
    return statistics.mean(a for a, _ in found), statistics.mean(loss for _, loss in found)


def count_cleaning(args: argparse.Namespace) -> list[dict[str, Any]]:
    """Print and return one row for each share of wrong labels and method."""
    rows = []
    print(f"{'wrong':>5}  {'topology, method':<28}{'accuracy':>18}{'upper loss':>18}")
    for corruption in args.corruption:
        data = []
        for seed in range(args.seeds):
            data.append(TwoLevelData(args.dataset, args.root, held_out=1 / 6, corruption=corruption, seed=seed))
            data[-1].setup("fit")
        for topology, names in CLEANED.items():
            for name in names:
                plan, lr = methods()[topology][name], 0.0 if name == ALONE else 100.0
                runs = [clean(plan, lr, data[seed], args, seed) for seed in range(args.seeds)]
                accuracies, losses = ([run[k] for run in runs] for k in (0, 1))
                rows.append({"wrong": corruption, "topology": topology, "method": name, "runs": runs})
                said = "".join(f"{f'{statistics.mean(v):.3f} +- {spread(v):.3f}':>18}" for v in (accuracies, losses))
                print(f"{corruption:>5g}  {f'{topology}, {name}':<28}{said}", flush=True)
    return rows


def spread(values: list[float]) -> float:
    """Standard deviation, 0 for one value."""
    return statistics.stdev(values) if len(values) > 1 else 0.0


def main(arguments: list[str] | None = None) -> None:
    parser = Options(
        prog="python -m benchmarks.strategies.bilevel.sparkle",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("part", choices=("transient", "cleaning"))
    parser.add_argument("--seeds", type=int, default=0, help="default: 4 for transient, 3 for cleaning")
    parser.add_argument("--steps", type=int, default=0, help="default: 16384 for transient, 200 for cleaning")
    parser.add_argument("--json", default="", metavar="FILE")
    group = parser.add_argument_group("transient")
    group.add_argument("-n", type=int, nargs="+", default=[8, 16, 32], help="world sizes")
    group.add_argument("--heterogeneity", type=float, nargs="+", default=[0.0, 0.25, 1.0])
    group.add_argument("--noise", type=float, default=0.3, help="standard deviation of each element of a gradient")
    group.add_argument("--factor", type=float, default=1.5, help="the error that is as good, in centralized ones")
    group = parser.add_argument_group("cleaning")
    group.add_argument("--ranks", type=int, default=8)
    group.add_argument("--batch", type=int, default=16, help="samples per rank, level and step")
    group.add_argument("--corruption", type=float, nargs="+", default=[0.1, 0.2, 0.3], help="shares of wrong labels")
    group.add_argument("--dataset", default="digits", choices=("digits", "mnist", "fashion_mnist"))
    group.add_argument("--root", default="data", help="folder with the files of the data set")
    args = parser.parse_args(arguments)
    torch.set_num_threads(1)
    began = time.monotonic()
    if args.part == "transient":
        args.steps, args.seeds = args.steps or 16384, args.seeds or 4
        rows = count_transient(args)
    else:
        args.steps, args.seeds = args.steps or 200, args.seeds or 3
        rows = count_cleaning(args)
    print(f"{time.monotonic() - began:.0f} s")
    if args.json:
        Path(args.json).write_text(json.dumps({"options": vars(args), "rows": rows}, indent=1) + "\n")


if __name__ == "__main__":
    main()
