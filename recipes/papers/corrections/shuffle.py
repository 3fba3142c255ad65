"""``dopt recipes run corrections/shuffle``: accelerated and smoothed convex learning in the shuffle model.

Each of 16,384 users has one sample and takes part in one round. A round sums their gradients with binomial noise, see
:mod:`~lightning_dopt.recipes.papers.shuffle_model`, which says why this simulation is no guarantee of privacy. The table has the
loss on other samples minus its minimum, with the best of six step sizes; this tuning is not private.

A reconstruction of the methods that Cheu et al. name in arXiv 2106.09805: mini-batch SGD, accelerated gradient descent (here Lan's
AC-SA), and smoothing (here the Moreau envelope). Each rank adds the noise for all its users of a round.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable
from functools import partial
from typing import Any, Literal

import torch
from scipy.optimize import brentq
from scipy.stats import norm
from torch import Tensor, nn
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt import Plan, Simulation, Sync
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningDataModule, LightningModule

from ..experiment import Row, command
from ..shuffle_model import DELTA, GAUSSIAN_SHARE, BinomialNoise, allowed_distance, codec

USERS, FEATURES, RADIUS = 16_384, 20, 10.0
Loss = Literal["logistic", "hinge", "smoothed"]


def users(count: int, seed: int) -> Tensor:
    """Draw features of norm 1 times their labels. Features have unequal scales, and a noisy plane gives the labels."""
    generator, scales = torch.Generator().manual_seed(seed), torch.logspace(0, -1.5, FEATURES)
    x = nn.functional.normalize(scales * torch.randn(count, FEATURES, generator=generator), dim=1)
    return x * (x @ scales.rsqrt() + 0.3 * torch.randn(count, generator=generator)).sign()[:, None]


def mean_loss(kind: Loss, weights: Tensor, samples: Tensor, smoothness: float = 4.0) -> Tensor:
    """Return the mean loss. For samples of norm 1 the gradient of each has at most the norm 1.

    ``"smoothed"`` is the Moreau envelope of the hinge loss, ``min_v hinge(v) + smoothness / 2 |v - weights|^2``.
    """
    margins = samples @ weights
    if kind == "logistic":
        return nn.functional.softplus(-margins).mean()
    hinge = (1 - margins).relu()
    return (
        hinge.mean()
        if kind == "hinge"
        else nn.functional.smooth_l1_loss(hinge, 0 * hinge.detach(), beta=1 / smoothness)
    )


class PrivateSum(BinomialNoise):
    """The codec of mean gradients that makes one pass over the users ``(epsilon, DELTA)``-private, if one user is replaced.

    Only the round with that user depends on it, so nothing is composed.

    Args:
        epsilon: The budget.
        batch_size: Users per rank and round.
        ranks: World size.
    """

    def __init__(self, epsilon: float, batch_size: int, ranks: int) -> None:
        self.epsilon, self.batch_size, self.ranks = epsilon, batch_size, ranks
        distance = allowed_distance(epsilon, math.ceil(USERS / (batch_size * ranks)))
        made = codec(gaussian_noise(epsilon), 2 / batch_size, FEATURES, ranks, distance=distance)
        super().__init__(made.unit, made.coins)


def gaussian_noise(epsilon: float) -> float:
    """Return the noise multiplier of one Gaussian mechanism, by its exact privacy curve (Balle and Wang, arXiv 1805.06530)."""

    def delta(noise: float) -> float:
        return norm.cdf(0.5 / noise - epsilon * noise) - math.exp(epsilon) * norm.cdf(-0.5 / noise - epsilon * noise)

    return brentq(lambda noise: delta(noise) - GAUSSIAN_SHARE * DELTA, 1e-3, 1e6)


class Averaging(torch.optim.Optimizer):
    """Projected steps in a ball, of which the state ``"average"`` is the result: SGD with the mean iterate, or AC-SA.

    AC-SA gives step ``t`` the weight ``2 / (t + 1)`` in the average and the size ``lr (t + 1) / 2``, and takes gradients between
    the iterate and the average. Lan, "An optimal method for stochastic composite optimization" (2012).
    """

    def __init__(self, params: Iterable[Tensor], lr: float, accelerated: bool) -> None:
        super().__init__(params, {"lr": lr, "accelerated": accelerated, "steps": 0})

    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step."""
        loss = None if closure is None else closure()
        (group,) = self.param_groups
        (p,), accelerated = group["params"], group["accelerated"]
        t = group["steps"] = group["steps"] + 1
        x, average = (self.state[p].setdefault(name, p.detach().clone()) for name in ("iterate", "average"))
        x.sub_(p.grad, alpha=group["lr"] * ((t + 1) / 2 if accelerated else 1))
        x.mul_((RADIUS / x.norm()).clamp(max=1.0))
        average.lerp_(x, 2 / (t + 1) if accelerated else 1 / t)
        p.detach().copy_(average.lerp(x, 2 / (t + 2)) if accelerated else x)
        return loss


class Users(LightningDataModule):
    """Generated users.

    Args:
        batch_size: Users per rank and round.
    """

    def __init__(self, batch_size: int = 256) -> None:
        super().__init__()
        self.batch_size = batch_size

    def train_dataloader(self) -> DataLoader:
        """Whole batches only: in a smaller one a user has more weight."""
        return DataLoader(TensorDataset(users(USERS, 1)), self.batch_size, drop_last=True)

    def val_dataloader(self) -> DataLoader:
        """Other users, who are public."""
        return DataLoader(TensorDataset(users(USERS, 0)), USERS)


class Linear(LightningModule):
    """A linear classifier for one pass under :class:`PrivateSum`.

    Args:
        loss: The loss for training; ``"smoothed"`` is validated by the hinge loss.
        lr: The step size.
        accelerated: Use AC-SA.
    """

    def __init__(self, loss: Loss = "smoothed", lr: float = 2.0, accelerated: bool = True) -> None:
        super().__init__()
        self.weights = nn.Parameter(torch.zeros(FEATURES))
        self.loss, self.lr, self.accelerated = loss, lr, accelerated
        self.average: Tensor | None = None

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Return the loss.

        Raises:
            ValueError: the run is not the one for which the noise was computed.
        """
        codecs = [sync.codec for sync in getattr(self.trainer.strategy, "plan", ())]
        found = [(each.batch_size, each.ranks) if isinstance(each, PrivateSum) else None for each in codecs]
        if self.current_epoch or found != [(len(batch[0]), self.trainer.world_size)]:
            raise RefusalError(
                f"Linear: is private for max_epochs=1 and a plan with PrivateSum(batch_size={len(batch[0])}, "
                f"ranks={self.trainer.world_size}) only"
            )
        return mean_loss(self.loss, self.weights, batch[0])

    def on_train_batch_end(self, *_: Any) -> None:
        """Note the result so far."""
        self.average = self.trainer.optimizers[0].state[self.weights]["average"]

    def on_train_end(self) -> None:
        """Keep the result as the weights."""
        if self.average is not None:
            self.weights.detach().copy_(self.average)
        self.average = None

    def validation_step(self, batch: list[Tensor], batch_idx: int) -> None:
        """Log ``val/loss``."""
        weights = self.weights if self.average is None else self.average
        self.log(
            "val/loss", mean_loss("logistic" if self.loss == "logistic" else "hinge", weights, batch[0]), sync_dist=True
        )

    def configure_optimizers(self) -> Averaging:
        """SGD or AC-SA."""
        return Averaging(self.parameters(), self.lr, self.accelerated)


def train(plan: Plan, batches: Tensor, loss: Loss, lr: float, accelerated: bool) -> Tensor:
    """Return the result of simulated ranks, for batches of shape (rounds, ranks, users, features)."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        torch.autograd.backward(mean_loss(loss, parameters["x"], batches[step - 1, rank]))

    optimizer = partial(Averaging, lr=lr, accelerated=accelerated)
    run = Simulation(plan, batches.shape[1], lambda _: {"x": torch.zeros(FEATURES)}, backward, optimizer).run(
        len(batches)
    )
    return run.optimizers[0].state[run.replicas[0]["x"]]["average"]


def compare(seed: int, epsilon: float = 1.0, rounds: tuple[int, ...] = (4, 16, 64)) -> list[Row]:
    """Train with few large batches, and with many small ones.

    Args:
        seed: Seed of the users. The noise is secret, and differs between runs.
        epsilon: The budget of each run.
        rounds: Numbers of rounds, powers of two up to 8,192.
    """
    samples, other = users(USERS, seed + 1), users(USERS, 0)
    methods: list[tuple[Loss, Loss, bool]] = [
        ("logistic", "logistic", False),
        ("logistic", "logistic", True),
        ("hinge", "hinge", False),
        ("hinge", "smoothed", False),
        ("hinge", "smoothed", True),
    ]
    whole = other.expand(150, 1, -1, -1)
    least = {kind: mean_loss(kind, train(Plan(), whole, kind, 2.0, True), other) for kind in ("logistic", "hinge")}
    rows: list[Row] = []
    for kind, loss, accelerated in methods:
        name = ("AC-SA" if accelerated else "SGD") + (", smoothed" if loss != kind else "")
        row: dict[str, str | float] = {"loss": kind, "method": name}
        for count in rounds:
            batches = samples.view(count, 2, -1, FEATURES)
            plan = Plan(
                [Sync(what="gradients", codec=PrivateSum(epsilon, batches.shape[2], 2), transport="all_reduce")]
            )
            rates = [factor * (4 / count if accelerated else 1) for factor in (0.7, 2.0, 6.0, 18.0, 54.0, 160.0)]
            found = min(float(mean_loss(kind, train(plan, batches, loss, lr, accelerated), other)) for lr in rates)
            row[f"{count} rounds"] = found - float(least[kind])
        rows.append(row)
    return rows


if __name__ == "__main__":
    command(compare)
