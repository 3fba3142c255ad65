"""Steps of random length, for losses that are neither smooth nor convex."""

from __future__ import annotations

import math
from collections.abc import Callable

from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.random import uniform
from lightning_dopt.optim.per_tensor import loss_of


class RandomScaling(Optimizer):
    """Multiplies every step of an optimizer by a random number with an exponential distribution and the mean 1.

    ``RandomScaling(torch.optim.SGD(parameters, lr=0.1, momentum=0.9))``. The number depends on the seed and the count of steps
    only, so all ranks take the same, also after a resume. It scales the learning rate during the step, and with it decoupled
    weight decay.

    Args:
        optimizer: Any optimizer with steps in proportion to its learning rate.
        seed: Seed of the numbers, the same on all ranks.

    Raises:
        ValueError: a negative seed.

    Source: Zhang, Cutkosky, "Random Scaling and Momentum for Non-smooth Non-convex Optimization", arXiv 2405.09742.
    """

    def __init__(self, optimizer: Optimizer, seed: int = 0) -> None:
        self.optimizer, self.seed = optimizer, check_int("RandomScaling", "seed", seed, 0)
        super().__init__(optimizer.param_groups, optimizer.defaults)
        self.param_groups[0].setdefault("scaled_steps", 0)  # in checkpoints, as all options are

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step; ``closure`` is called once, before it."""
        loss = loss_of(closure)
        first, rates = self.param_groups[0], [group["lr"] for group in self.param_groups]
        scale = -math.log(1.0 - uniform(self.seed, first["scaled_steps"]))
        first["scaled_steps"] += 1
        self.optimizer.param_groups, self.optimizer.state = self.param_groups, self.state
        for group, rate in zip(self.param_groups, rates, strict=True):
            group["lr"] = rate * scale
        self.optimizer.step()
        for group, rate in zip(self.param_groups, rates, strict=True):
            group["lr"] = rate
        return loss
