"""How often does weighted mixing beat weighted losses, and does Theorem 7.1 predict it?

``python -m benchmarks.plans.row_vs_doubly`` draws weights of 16 ranks at random, 20 times per topology, trains noisy least squares
with both strategies and counts. It runs the few lines of algebra in ``recipes.papers.row_stochastic.recursion``; a test compares
them with the engine. Weights proportional to degrees come first, for comparison; on the ring these are equal, and the difference
there comes from the base of the two matrices alone. Seconds on two cores.

``--dataset digits`` trains a small network on pictures instead. A rank with weight ``lambda_i`` has this share of the samples,
mostly of a few classes, so that ``sum_i lambda_i f_i`` is the loss on all samples. Each strategy has its best learning rate of
``--lr``. The table also counts how often the recommendation of ``dopt topology --lambda`` was right, and has the accuracy on
test data. About two minutes on one core.
"""

from __future__ import annotations

import argparse
import json
import time
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, get_args

import torch
from torch import Tensor
from torch.nn import functional

from lightning_dopt.topology import NodeRule, NodeWeighted, UndirectedGraph, weighted_report
from recipes._common.options import Options
from recipes.papers.row_stochastic import LeastSquares, recursion
from recipes.papers.row_stochastic.strategies import LAST, graphs, matched, random_shares
from recipes.vision import files

HIDDEN = 32
"""Width of the network."""


@dataclass(frozen=True)
class Trial:
    """Errors of both strategies for one graph and one set of weights."""

    losses: float
    mixing: float
    foreseen: bool
    """Whether Theorem 7.1 says that the bound of weighted mixing is better."""

    accuracies: tuple[float, float] = (0.0, 0.0)
    """On test data, with weighted losses and with weighted mixing; pictures only."""

    lrs: tuple[float, float] = (0.0, 0.0)
    """The best learning rates, likewise."""

    @property
    def won(self) -> bool:
        return self.mixing < self.losses


def trial(problem: LeastSquares, graph: UndirectedGraph, shares: list[float], rule: NodeRule) -> Trial:
    lam = torch.tensor(shares, dtype=torch.float64)
    n = problem.n
    losses = recursion(problem, graph.matrix(n), n * lam, lam)
    mixing = recursion(problem, NodeWeighted(graph, shares, rule=rule).matrix(n), torch.ones_like(lam), lam)
    foreseen = weighted_report(graph, n, shares, rule).bounds.holds
    return Trial(float(losses[-LAST:].mean()), float(mixing[-LAST:].mean()), foreseen)


class Pictures:
    """Samples that are divided between ranks by their weights, for several weights and seeds at once.

    Samples are sorted by class with some disorder, and each rank gets a contiguous part, in a random order of ranks.

    Args:
        shares: Weights of the ranks, shape (weights, n); rows sum to one.
        seeds: Number of seeds.
        batch: Samples per rank and step.
        dataset: See ``recipes.vision.files``.
        root: Folder with the files of the data set; digits need none.
    """

    def __init__(self, shares: Tensor, seeds: int, batch: int, dataset: str = "digits", root: str = "data") -> None:
        found = None if dataset == "digits" else files.find(dataset, Path(root))
        if dataset != "digits" and found is None:
            raise FileNotFoundError(f"--root {root}: no {dataset} files there")
        train, test = files.load(dataset, found) if found else files.digits()
        pictures, self.labels, self.test_labels = train.pictures.flatten(1).float(), train.labels, test.labels
        mean, std = pictures.mean(), pictures.std() * (pictures.shape[1] / 64) ** 0.5
        self.pictures, self.test = (pictures - mean) / std, (test.pictures.flatten(1).float() - mean) / std
        self.shares, self.seeds, self.batch = shares.double(), seeds, batch
        orders, starts, lengths = [], [], []
        for seed in range(seeds):
            g = torch.Generator().manual_seed(seed)
            orders.append((self.labels + 2 * torch.rand(len(self.labels), generator=g)).argsort())
            ranks = torch.randperm(shares.shape[1], generator=g)
            ends = torch.zeros_like(self.shares)
            ends[:, ranks] = self.shares[:, ranks].cumsum(1)
            starts.append((ends - self.shares) * len(self.labels))
            lengths.append(self.shares * len(self.labels))
        self.orders = torch.stack(orders)
        self.starts, self.lengths = torch.stack(starts, 1), torch.stack(lengths, 1)

    def draw(self, g: torch.Generator) -> tuple[Tensor, Tensor]:
        """One batch per rank: pictures of shape (weights, seeds, n, batch, pixels) and labels."""
        draws = torch.rand(self.seeds, self.shares.shape[1], self.batch, generator=g, dtype=torch.float64)
        places = (self.starts[..., None] + draws * self.lengths[..., None]).long().clamp(max=len(self.labels) - 1)
        chosen = self.orders.gather(1, places.transpose(0, 1).flatten(1)).view(
            self.seeds, len(self.shares), *places.shape[2:]
        )
        chosen = chosen.transpose(0, 1)
        return self.pictures[chosen], self.labels[chosen]


def start(pixels: int) -> list[Tensor]:
    """Weights and biases of a network with one hidden layer."""
    g = torch.Generator().manual_seed(0)
    sizes = ((pixels, HIDDEN), (HIDDEN, 10))
    return [t for a, b in sizes for t in (torch.randn(a, b, generator=g) * (2 / a) ** 0.5, torch.zeros(1, b))]


def forward(weights: list[Tensor], pictures: Tensor) -> Tensor:
    """The logits of many networks, each with its own pictures, shape (networks, batch, pixels)."""
    hidden = torch.baddbmm(weights[1], pictures, weights[0]).relu()
    return torch.baddbmm(weights[3], hidden, weights[2])


def descend(weights: list[Tensor], mixing: Tensor, rates: Tensor, pictures: Tensor, labels: Tensor) -> list[Tensor]:
    """One step of SGD and one exchange.

    Args:
        weights: One network per run and rank, shapes (runs * n, ...).
        mixing: Mixing matrices, shape (runs, n, n).
        rates: Learning rates, shape (runs, n).
        pictures: Shape (runs * n, batch, pixels).
        labels: Shape (runs * n, batch).
    """
    leaves = [w.requires_grad_() for w in weights]
    loss = functional.cross_entropy(forward(leaves, pictures).flatten(0, 1), labels.flatten(), reduction="sum")
    gradients = torch.autograd.grad(loss / labels.shape[1], leaves)
    with torch.no_grad():
        adapted = [w - rates.view(-1, 1, 1) * g for w, g in zip(leaves, gradients, strict=True)]
        return [(mixing @ a.view(*rates.shape, -1)).view_as(a) for a in adapted]


def learn(graph: UndirectedGraph, shares: list[list[float]], args: argparse.Namespace) -> list[Trial]:
    """Train the network with both strategies, all learning rates, weights and seeds at once."""
    n, lam = args.n, torch.tensor(shares, dtype=torch.float64)
    data = Pictures(lam, args.seeds, args.batch, args.dataset, args.root)
    doubly = graph.matrix(n).expand(len(shares), n, n)
    row = torch.stack([NodeWeighted(graph, own, rule=args.rule).matrix(n) for own in shares])
    lrs = torch.tensor(args.lr).view(-1, 1, 1, 1)
    shape = (2, len(args.lr), len(shares), args.seeds, n)  # strategy, learning rate, weights, seed, rank

    def spread(strategies: list[Tensor], *size: int) -> Tensor:
        """Strategies, one tensor per weights each, repeated for learning rates and seeds."""
        return torch.stack(strategies)[:, None, :, None].expand(*shape[:4], *size).flatten(0, 3).float()

    mixing = spread([doubly, row], n, n)
    means = spread([torch.full_like(lam, 1 / n), lam], n)
    factors = spread([n * lam, torch.ones_like(lam)], n)
    rates = factors * lrs.expand((*shape[:4], 1)).flatten(0, 3)
    weights = [t.expand(mixing.shape[0] * n, *t.shape).clone() for t in start(data.pictures.shape[1])]
    g, measured = torch.Generator().manual_seed(1), []
    for step in range(1, args.steps + 1):
        pictures, labels = (t.expand(*shape[:2], *t.shape).flatten(0, 4) for t in data.draw(g))
        weights = descend(weights, mixing, rates, pictures, labels)
        if step > 0.8 * args.steps and step % (args.steps // 25) == 0:
            kept = [(means[:, None] @ w.view(*means.shape, -1)).view(-1, *w.shape[1:]) for w in weights]
            loss = _measure(kept, data.pictures, data.labels)[0]
            measured.append(torch.stack([loss, _measure(kept, data.test, data.test_labels)[1]]))
    # each of shape (strategy, learning rate, weights)
    losses, accuracies = torch.stack(measured).mean(0).view(2, *shape[:4]).mean(-1)
    best = losses.nan_to_num(torch.inf).min(1)
    accuracy = accuracies.gather(1, best.indices[:, None])[:, 0]
    return [
        Trial(
            float(best.values[0, k]),
            float(best.values[1, k]),
            weighted_report(graph, n, own, args.rule).bounds.holds,
            (float(accuracy[0, k]), float(accuracy[1, k])),
            (args.lr[int(best.indices[0, k])], args.lr[int(best.indices[1, k])]),
        )
        for k, own in enumerate(shares)
    ]


def _measure(weights: list[Tensor], pictures: Tensor, labels: Tensor) -> tuple[Tensor, Tensor]:
    """Loss and accuracy of each network on the same pictures."""
    logits = forward(weights, pictures.expand(len(weights[0]), *pictures.shape))
    loss = functional.cross_entropy(logits.transpose(1, 2), labels.expand(len(logits), -1), reduction="none").mean(1)
    return loss, (logits.argmax(2) == labels).float().mean(1)


def line(name: str, trials: list[Trial]) -> str:
    ratio = torch.tensor([t.losses / t.mixing for t in trials]).median()
    won, foreseen = sum(t.won for t in trials), sum(t.foreseen for t in trials)
    both = sum(t.won and t.foreseen for t in trials)
    count = len(trials)
    return f"{name:<26}{won:>5}/{count:<5}{foreseen:>9}/{count:<5}{both:>9}/{foreseen:<5}{ratio:>10.2f}"


def advice(trials: list[Trial]) -> str:
    """How often the recommended strategy was the better one, and mean accuracies."""
    right = sum(t.won == t.foreseen for t in trials)
    first, second = (sum(t.accuracies[k] for t in trials) / len(trials) for k in (0, 1))
    return f"{right:>20}/{len(trials):<3}{first:>10.3f}{second:>7.3f}"


def main(arguments: list[str] | None = None) -> None:
    parser = Options(
        prog="python -m benchmarks.plans.row_vs_doubly",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("-n", type=int, default=16)
    parser.add_argument("--draws", type=int, default=0, help="default: 20, with pictures 5")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--steps", type=int, default=0, help="default: 500, with pictures 300")
    parser.add_argument("--rule", choices=get_args(NodeRule), default="paper")
    parser.add_argument(
        "--dataset", default="", choices=("digits", "mnist", "fashion_mnist"), help="default: least squares"
    )
    parser.add_argument("--root", default="data", help="folder with the files of the data set; digits need none")
    parser.add_argument("--batch", type=int, default=16, help="pictures per rank and step")
    parser.add_argument("--lr", type=float, nargs="+", default=[0.03, 0.1, 0.3], help="with pictures")
    parser.add_argument("--json", default="", metavar="FILE")
    given = parser.parse_args(arguments)
    given.steps = given.steps or (300 if given.dataset else 500)
    torch.set_num_threads(1)
    began, found = time.monotonic(), dict[str, list[Trial]]()
    problem = LeastSquares(given.n, given.seeds, given.steps) if not given.dataset else None
    head = f"{'graph, weights':<26}{'II wins':>10}{'Thm 7.1':>13}{'won if so':>15}{'I / II':>12}  (median)"
    print(head + (f"{'advice right':>14}{'accuracy I, II':>17}" if given.dataset else ""))
    for name, graph in graphs().items():
        drawn = [random_shares(given.n, seed) for seed in range(given.draws or (5 if given.dataset else 20))]
        weights = [matched(graph, given.n), *drawn]
        if problem is None:
            trials = learn(graph, weights, given)
        else:
            trials = [trial(problem, graph, shares, given.rule) for shares in weights]
        for kind, own in (("by degree", trials[:1]), ("random", trials[1:])):
            found[f"{name}, {kind}"] = own
            print(line(f"{name}, {kind}", own) + (advice(own) if given.dataset else ""), flush=True)
    print(f"{time.monotonic() - began:.0f} s")
    if given.json:
        results: dict[str, Any] = {name: [asdict(t) for t in trials] for name, trials in found.items()}
        Path(given.json).write_text(json.dumps({"options": vars(given), "trials": results}, indent=1) + "\n")


if __name__ == "__main__":
    main()
