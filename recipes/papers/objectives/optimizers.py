"""``dopt recipes run objectives/optimizers``: nine classic optimizers, each inside four plans.

The optimizers of "An overview of gradient descent optimization algorithms" (arXiv 1609.04747), from ``torch.optim``. The
table has the test loss of a small network on digits. Each rank keeps its own optimizer state.

In torch's forms ``eps`` stands behind the root in Adagrad and RMSprop, and Nadam corrects the bias one step ahead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial

import torch
from torch import Tensor, optim
from torch.nn.functional import cross_entropy

from lightning_dopt.tools import check_choice

from ..digits import CLASSES, PIXELS, digits, mlp
from ..experiment import Row, command
from .objective import Drawn, Objective, under_plans

OPTIMIZERS: dict[str, tuple[Callable[..., optim.Optimizer], float]] = {
    "sgd": (optim.SGD, 1.0),
    "momentum": (partial(optim.SGD, momentum=0.9), 0.3),
    "nesterov": (partial(optim.SGD, momentum=0.9, nesterov=True), 0.3),
    "adagrad": (optim.Adagrad, 0.1),
    "adadelta": (optim.Adadelta, 30.0),
    "rmsprop": (partial(optim.RMSprop, alpha=0.9), 0.03),
    "adam": (optim.Adam, 0.1),
    "adamax": (optim.Adamax, 0.1),
    "nadam": (partial(optim.NAdam, momentum_decay=1e4), 0.03),  # without torch's warm-up of the momentum
}
"""Each with its best learning rate for data parallel training, among 1 and 3 times a power of ten (one seed)."""


class Pictures(Drawn):
    """Digits with their classes, drawn with replacement; validation has each test image once."""

    def __init__(self, batch_size: int = 32) -> None:
        super().__init__(batch_size)
        self.pixels, self.labels = digits()

    def draw(self, count: int, generator: torch.Generator | None = None, test: bool = False) -> list[Tensor]:
        """Return pixels and labels."""
        if test:
            return list(digits("test"))
        chosen = torch.randint(len(self.labels), (count,), generator=generator)
        return [self.pixels[chosen], self.labels[chosen]]


class Classification(Objective):
    """A network with one hidden layer.

    Args:
        optimizer: A name in ``OPTIMIZERS``.
        lr: By default the one there.
    """

    def __init__(self, optimizer: str = "nadam", lr: float | None = None) -> None:
        self.make, best = OPTIMIZERS[check_choice("Classification", "optimizer", optimizer, OPTIMIZERS)]
        super().__init__(best if lr is None else lr)
        self.net = mlp(PIXELS, 32, CLASSES)

    def optimizer(self, parameters: Iterable[Tensor]) -> optim.Optimizer:
        """Return the chosen optimizer."""
        return self.make(parameters, lr=self.lr)

    def forward(self, batch: list[Tensor]) -> Tensor:
        """Return the cross entropy."""
        return cross_entropy(self.net(batch[0]), batch[1])


def compare(seed: int, steps: int = 60) -> list[Row]:
    """Train with each optimizer from the same start."""
    rows: list[Row] = []
    for name in OPTIMIZERS:
        torch.manual_seed(seed)
        module = Classification(name)
        rows.append({"optimizer": name, "lr": module.lr, **under_plans(module, Pictures(), "loss", steps, seed)})
    return rows


if __name__ == "__main__":
    command(compare)
