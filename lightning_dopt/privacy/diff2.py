"""Diff2: estimate gradients from private changes of gradients."""

from __future__ import annotations

import math
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Trainer
from lightning_dopt.strategies import ReplicaStrategy

Named = dict[str, Tensor]


class Diff2(Part):
    """Estimates the gradient as an earlier private one plus private changes since then (DIFF2), instead of DP-SGD.

    .. code-block:: python

        Trainer(callbacks=[DifferentialPrivacy(estimator=Diff2(smoothness=1.0))])

    The change of a sample's gradient is at most ``smoothness`` times the length of the last step. It is clipped to that, and its
    noise shrinks with the step as well. All later estimates contain the noise of the first gradient, so give it a
    larger part of the budget: a smaller ``noise_multiplier`` in
    :class:`~lightning_dopt.callbacks.DifferentialPrivacy`. Needs two more copies of the trained parameters and a third gradient
    computation. The better bound of the paper is for the worst case of nonconvex losses.

    With mini-batches, an estimate also keeps the sampling error of the first gradient: use large ones.

    The budget counts both kinds of message. On least squares it was behind DP-SGD, so try that first. It needs SGD, a
    ``PoissonSampler`` or all samples in one batch, and on several ranks a ``ReplicaStrategy``.

    Args:
        smoothness: Largest change of one sample's gradient for a step of length 1 (Lipschitz constant). Larger changes are clipped.
        noise_multiplier: Standard deviation of the noise on the sum of the changes, relative to ``smoothness`` times the length of
            the step.
        restart_every: Steps until a new gradient takes the place of the estimate.

    Raises:
        ValueError: an option out of range; in training, noise that would make steps grow without limit.

    Source: Murata and Suzuki, "DIFF2: differential private optimization via gradient differences for nonconvex distributed
    learning", arXiv 2302.03884, with gradient descent.
    """

    def __init__(self, smoothness: float, noise_multiplier: float = 1.0, restart_every: int = 50) -> None:
        self.smoothness = check_float("Diff2", "smoothness", smoothness, 0.0, open_low=True)
        self.noise_multiplier = check_float("Diff2", "noise_multiplier", noise_multiplier, 0.0, open_high=True)
        if noise_multiplier and smoothness == math.inf:
            raise RefusalError("Diff2(smoothness=inf): must be finite, or noise_multiplier=0")
        self.restart_every = check_int("Diff2", "restart_every", restart_every, 1)

    def check_trainer(self, trainer: Trainer, poisson: bool) -> None:
        """Refuse what the recursion does not hold for.

        Raises:
            ValueError: another optimizer than SGD, several steps in an epoch of an ordinary loader, or ``"ddp"`` on several ranks.
        """
        optimizer = trainer.optimizers[0]
        if not isinstance(optimizer, torch.optim.SGD):
            raise RefusalError(
                f"{self!r}: needs torch.optim.SGD, with steps that follow the gradient, not {type(optimizer).__name__}"
            )
        if not poisson and trainer.num_training_batches != 1:
            raise RefusalError(f"{self!r}: needs a PoissonSampler, or all samples in one batch")
        if trainer.world_size > 1 and not isinstance(trainer.strategy, ReplicaStrategy):
            raise RefusalError(
                f"{self!r}: each rank has an estimate of its own, which only a ReplicaStrategy saves; "
                "use ReplicaStrategy(Sync(what='gradients')) instead of 'ddp'"
            )

    def check_step(self, trainer: Trainer, module: LightningModule, weight: float) -> None:
        """Refuse noise that feeds on itself: it is proportional to the last step, and the next step to it.

        Args:
            trainer: Has the learning rate and momentum.
            module: Has the trained parameters.
            weight: Weight of one sample in the mean.

        Raises:
            ValueError: the noise alone would make the next step longer than the last one.
        """
        groups = trainer.optimizers[0].param_groups
        rate = max(float(g["lr"]) / (1.0 - g["momentum"]) for g in groups)
        elements = sum(p.numel() for p in _trained(module).values())
        growth = rate * self.smoothness * weight * math.sqrt(elements) if self.noise_multiplier else 0.0
        if growth * self.noise_multiplier >= 1.0:
            raise RefusalError(
                f"{self!r}: steps would grow by their own noise; with this learning rate, model and batch size noise_multiplier "
                f"must be below {1.0 / growth:.2g}"
            )


class Recursion:
    """The state of :class:`Diff2` on one rank: the last estimate, and the weights that it belongs to."""

    def __init__(self) -> None:
        self.age = 0
        self.weights: Named = {}
        self.estimate: Named = {}

    def restarts(self, module: LightningModule, every: int) -> bool:
        """Return whether the next estimate needs a new gradient. It also does if other parameters are trained now."""
        return self.age % every == 0 or self.weights.keys() != _trained(module).keys()

    def distance(self, module: LightningModule) -> float:
        """L2 norm of the last step."""
        parts = [(p.detach() - self.weights[name]).double().norm() for name, p in _trained(module).items()]
        return float(torch.stack(parts).norm())

    def add(self, module: LightningModule, message: Named, restart: bool) -> Named:
        """Return the estimate after a private gradient, or after a private change of it."""
        self.age = 1 if restart else self.age + 1
        if not restart:
            message = {name: change + self.estimate[name] for name, change in message.items()}
        self.weights = {name: p.detach().clone() for name, p in _trained(module).items()}
        self.estimate = message
        return {name: value.clone() for name, value in message.items()}  # a strategy averages gradients in place

    def to(self, device: torch.device) -> None:
        """Move the state, which a checkpoint brings to the CPU."""
        self.weights = {name: w.to(device) for name, w in self.weights.items()}
        self.estimate = {name: v.to(device) for name, v in self.estimate.items()}

    def state_dict(self) -> dict[str, Any]:
        """Everything."""
        return {"age": self.age, "weights": self.weights, "estimate": self.estimate}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue."""
        self.age, self.weights, self.estimate = int(state["age"]), dict(state["weights"]), dict(state["estimate"])


def _trained(module: LightningModule) -> Named:
    return {name: p for name, p in module.named_parameters() if p.requires_grad}
