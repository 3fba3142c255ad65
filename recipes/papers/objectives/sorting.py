"""``dopt recipes run objectives/sorting``: learn the values of digits from their order alone, under four plans.

"Monotonic Differentiable Sorting Networks" (arXiv 2203.09630), with the authors' package ``diffsort``. The table has the
share of the digits that get their right place among five. Single digits stand in for the paper's four-digit numbers.
"""

from __future__ import annotations

from functools import cache
from typing import Any

import torch
from diffsort import DiffSortNet
from torch import Tensor
from torch.nn.functional import binary_cross_entropy, one_hot

from ..digits import CLASSES, PIXELS, digits, mlp
from ..experiment import Row, command
from .objective import Drawn, Objective, under_plans

SIZE = 5


@cache
def sorter(distribution: str, steepness: float, device: torch.device) -> Any:
    """Return a relaxed odd-even network. Its matrices are no buffers, so each device has its own."""
    with torch.inference_mode(False):
        return DiffSortNet("odd_even", SIZE, device, steepness, distribution=distribution)


class Groups(Drawn):
    """Images of five different digits, and the place of each in ascending order."""

    def draw(self, count: int, generator: torch.Generator | None = None, test: bool = False) -> list[Tensor]:
        """Return pixels of shape (count, 5, 64) and places of shape (count, 5)."""
        pixels, starts, sizes = _by_class(test)
        values = torch.rand(count, CLASSES, generator=generator).argsort(1)[:, :SIZE]
        chosen = starts[values] + (torch.rand(count, SIZE, generator=generator) * sizes[values]).long()
        return [pixels[chosen], values.argsort(1).argsort(1)]


@cache
def _by_class(test: bool) -> tuple[Tensor, Tensor, Tensor]:
    pixels, labels = digits("test" if test else "train")
    sizes = labels.bincount()
    return pixels[labels.argsort(stable=True)], sizes.cumsum(0) - sizes, sizes


class Ranking(Objective):
    """Gives each image a score; the loss is the cross entropy of the relaxed permutation that sorts the scores.

    Args:
        distribution: Relaxes each swap: ``"cauchy"`` is monotonic, ``"logistic"`` is not.
        steepness: Steepness of the relaxation.
        lr: Learning rate of Adam.
    """

    def __init__(self, distribution: str = "cauchy", steepness: float = 10.0, lr: float = 0.03) -> None:
        super().__init__(lr)
        self.net = mlp(PIXELS, 64, 1)
        self.distribution, self.steepness = distribution, steepness

    def forward(self, batch: list[Tensor]) -> Tensor:
        """Return the loss."""
        values = self.net(batch[0])[..., 0]
        _, permutation = sorter(self.distribution, self.steepness, values.device)(values)
        return binary_cross_entropy(permutation.clamp(1e-6, 1 - 1e-6), one_hot(batch[1], SIZE).to(permutation))

    def scores(self, batch: list[Tensor]) -> dict[str, Tensor]:
        """Return the loss, and the share of right places."""
        places = self.net(batch[0])[..., 0].argsort(1).argsort(1)
        return {"loss": self(batch), "accuracy": (places == batch[1]).float().mean()}


def least_derivative(distribution: str, samples: int = 500) -> float:
    """Return the least derivative of a sorted value by an input, on random inputs; exact sorting has none below 0."""
    values = (0.3 * torch.randn(samples, SIZE)).double().requires_grad_()
    ordered, _ = sorter(distribution, 10.0, values.device)(values)
    return min(float(torch.autograd.grad(place.sum(), values, retain_graph=True)[0].min()) for place in ordered.T)


def compare(seed: int, steps: int = 100) -> list[Row]:
    """Train with both relaxations. The default steepness and learning rate are the best of six pairs for each."""
    rows: list[Row] = []
    for distribution in ("cauchy", "logistic"):
        torch.manual_seed(seed)
        found = under_plans(Ranking(distribution), Groups(), "accuracy", steps, seed)
        rows.append({"relaxation": distribution, "least derivative": round(least_derivative(distribution), 3), **found})
    return rows


if __name__ == "__main__":
    command(compare)
