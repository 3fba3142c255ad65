"""Useful time and accuracy when workers fail all the time, on the virtual clock, and without failures.

``python -m benchmarks.strategies.asynchronous.failures`` trains a classifier of digits with eight workers. Each is a site with
many chips, of which one that fails takes the site out. Rates are published ones: one failure per chip and year (arXiv
2604.21428), 1.2 million chips in all, so that each site fails every 210 seconds. A site that fails loses its phase in work, is
away for ``--recovery`` seconds, and begins again from the hub's reference. A step takes a second. Useful are the seconds with
steps that are in the reference, of those that all sites had. With ``no waiting`` every push moves the reference at once; with
``quorum`` the hub steps when six of eight have pushed, after two more seconds for others, and sites that have pushed wait for it.

In the last line all sites wait for all in every step, as with all-reduce, and every failure stops all: a formula, no run.
It repeats nothing after a failure, which flatters it. Deterministic on one machine; some minutes.
"""

from __future__ import annotations

import argparse
import itertools

import torch
from sklearn.datasets import load_digits
from torch import Tensor
from torch.nn.functional import cross_entropy, relu

from lightning_dopt import outer
from lightning_dopt.strategies.asynchronous.runtime import Count, HubRule, HubSimulation, StepWeights, delayed_nesterov

RULES = {
    "no waiting": delayed_nesterov(8, 0.7, 0.6),
    "quorum": HubRule(Count(6, wait=True, grace=2.0), StepWeights(), outer.Nesterov(0.7, 0.6)),
}
SITES, YEAR = 8, 365.25 * 86400
LR, BATCH, HIDDEN = 0.003, 32, 32


class Digits:
    """Handwritten digits, and a network of one hidden layer as a function of its weights."""

    def __init__(self) -> None:
        data = load_digits()
        order = torch.randperm(len(data.target), generator=torch.Generator().manual_seed(0))
        self.x = torch.tensor(data.data, dtype=torch.float32)[order] / 16
        self.y = torch.tensor(data.target)[order]

    def start(self, rank: int) -> dict[str, Tensor]:
        """The first weights, the same for all."""
        g = torch.Generator().manual_seed(1)
        first, second = torch.randn(64, HIDDEN, generator=g) / 8, torch.randn(HIDDEN, 10, generator=g) / HIDDEN**0.5
        return {"first": first, "second": second}

    def backward(self, rank: int, weights: dict[str, Tensor], step: int) -> None:
        """The gradient of a batch that only this rank sees."""
        g = torch.Generator().manual_seed(10**6 * rank + step)
        places = torch.randint(1400, (BATCH,), generator=g)
        loss = cross_entropy(relu(self.x[places] @ weights["first"]) @ weights["second"], self.y[places])
        for p, gradient in zip(weights.values(), torch.autograd.grad(loss, list(weights.values())), strict=True):
            p.grad = gradient

    def accuracy(self, weights: dict[str, Tensor]) -> float:
        """On digits that were not trained with."""
        with torch.no_grad():
            found = (relu(self.x[1400:] @ weights["first"]) @ weights["second"]).argmax(1)
        return float((found == self.y[1400:]).float().mean())


def train(
    digits: Digits, rule: HubRule, phase: int, between: float, recovery: float, seconds: float
) -> tuple[float, float]:
    """Train for some virtual seconds.

    Args:
        digits: Data and model.
        rule: What the hub does.
        phase: Steps of a phase, a second each.
        between: Mean seconds between two failures of a site; infinity: none fails.
        recovery: Seconds that a site is away.
        seconds: How long to train.

    Returns:
        The share of all sites' time that is in the reference, and the accuracy.
    """
    make = lambda weights: torch.optim.AdamW(weights, lr=LR)  # noqa: E731
    run = HubSimulation(rule, SITES, digits.start, digits.backward, make, phase)

    def fail(rank: int) -> None:
        if rank in run.hub.alive:  # a site that is away cannot fail again
            run.kill(rank)
            run.clock.after(recovery, lambda: run.join(rank))

    for rank in range(SITES):
        if between < float("inf"):
            run.clock.poisson(1.0 / between, lambda rank=rank: fail(rank))  # type: ignore[misc]
    run.run(seconds)
    return sum(run.hub.steps) / (SITES * seconds), digits.accuracy(run.reference)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.strategies.asynchronous.failures", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--chips", type=int, default=1_200_000, help="of all sites together")
    parser.add_argument("--recovery", type=float, default=15.0, help="seconds until a site that failed trains again")
    parser.add_argument("--phases", type=int, nargs="+", default=[5, 20], help="steps between two pushes")
    parser.add_argument("--seconds", type=float, default=1200.0, help="virtual seconds of training")
    given = parser.parse_args(arguments)
    between, digits = YEAR / (given.chips / SITES), Digits()
    print(f"{SITES} sites, each fails every {between:.0f} s and is away for {given.recovery:g} s")
    print(f"{'hub':<12}{'steps per phase':>16}{'useful time':>12}{'accuracy':>12}{'without failures':>20}")
    for name, phase in itertools.product(RULES, given.phases):
        useful, accuracy = train(digits, RULES[name], phase, between, given.recovery, given.seconds)
        _, undisturbed = train(digits, RULES[name], phase, float("inf"), 0.0, given.seconds)
        print(f"{name:<12}{phase:>16}{useful:>12.1%}{accuracy:>12.1%}{undisturbed:>20.1%}", flush=True)
    print(f"{'all wait for all':<28}{1.0 / (1.0 + SITES * given.recovery / between):>12.1%}")


if __name__ == "__main__":
    main()
