"""Langevin dynamics for sampling instead of optimization, and conducive gradients for federated sampling (FSGLD)."""

from __future__ import annotations

import math
from collections.abc import Collection

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float, check_int
from lightning_dopt._utils.random import key
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import index
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


class Langevin(Correction):
    """Adds Gaussian noise with variance ``2 lr temperature`` to each parameter after each step (Langevin dynamics with plain SGD).

    If the loss is ``U(x) = -log p(x)`` up to a constant, the weights converge to samples of ``p`` (of ``p^(1 / temperature)``). A
    finite learning rate adds an error: in a direction with curvature ``a`` the variance is ``T / (a (1 - lr a / 2))``. The noise is
    independent between ranks, and determined by seed, rank and step.

    Args:
        temperature: Temperature, at least 0; with 0 there is no noise.
        seed: Seed of the noise.

    Raises:
        ValueError: an option out of range.

    Source: Welling, Teh, "Bayesian Learning via Stochastic Gradient Langevin Dynamics", 2011.
    """

    def __init__(self, temperature: float = 1.0, seed: int = 0) -> None:
        self.temperature = check_float("Langevin", "temperature", temperature, 0.0)
        self.seed = check_int("Langevin", "seed", seed, 0)

    def suits(self, momentum: bool, adaptive: bool) -> str | None:
        """See :meth:`Correction.suits`."""
        return (
            "Langevin: the noise fits plain SGD steps only; use SGD without momentum" if momentum or adaptive else None
        )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundLangevin(self.temperature, self.seed, context)


class _BoundLangevin(BoundCorrection):
    def __init__(self, temperature: float, seed: int, context: Context) -> None:
        self.temperature, self.seed, self.context = temperature, seed, context
        self.steps = torch.zeros(1, dtype=torch.int64)

    def on_stepped(self) -> None:
        self.steps += 1
        for k, lane in enumerate(self.context.lanes):
            seed = key(self.seed, self.context.rank, int(self.steps), k)
            generator = torch.Generator(lane.live.device).manual_seed(seed)
            noise = torch.randn(lane.numel, generator=generator, dtype=lane.message_dtype, device=lane.live.device)
            for field, part, p in zip(lane.fields, lane.views(noise), lane.views(lane.live), strict=True):
                p.add_(part, alpha=math.sqrt(2.0 * self.context.lr(field.name) * self.temperature))

    def state(self) -> dict[str, Tensor]:
        return {"steps": self.steps}


class ConduciveGradient(Correction):
    """Corrects local gradients by a Gaussian approximation of how the likelihood of this rank's data differs from that of all data.

    Let ``q_s`` approximate the likelihood of rank ``s``'s data, and ``q`` be the product over all ranks. Gradients of ``-log
    p`` get the additional term ``-g_s = n grad log q_s - grad log q``. These terms sum to zero over the ranks for any ``q_s``.
    If ``q_s`` is exact, the corrected gradients are equal on all ranks, so chains can stay on one rank for many steps.

    ``q_s`` has one precision per tensor. Mean and precision are estimated from the rank's own chain, from step ``fit / 2`` to
    ``fit``. They are exchanged once, as two messages in the slot ``"tracker"``. If ``fit`` is too small for the chain to mix,
    ``q_s`` is too narrow, and chains can diverge if the ranks' data differ a lot: use many steps. Keeps two vectors. In the
    plan it must come after :class:`Langevin`, so that the estimates include the noise.

    Args:
        fit: Optimizer steps of the fit, at least 4.

    Raises:
        ValueError: ``fit < 4``; a plan without :class:`Langevin` before this correction, or without exactly two syncs of the
            tracker at step ``fit`` over all ranks.

    Source: El Mekkaoui, Mesquita, Blomstedt, Kaski, "Federated Stochastic Gradient Langevin Dynamics" (FSGLD), UAI 2021;
    estimating ``q_s`` from the chain itself is ours.
    """

    slots = frozenset({"tracker"})

    def __init__(self, fit: int) -> None:
        self.fit = check_int("ConduciveGradient", "fit", fit, 4)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        kinds = [type(c) for c in plan.corrections]
        if Langevin not in kinds[: kinds.index(ConduciveGradient)]:
            raise RefusalError("ConduciveGradient: uses the samples of Langevin(), which must come before it")
        trackers = [sync for sync in plan if sync.what.slot == "tracker"]
        due = [[step for step in range(1, 2 * self.fit + 1) if sync.when.due(step)] for sync in trackers]
        if due != [[self.fit], [self.fit]]:
            raise RefusalError(
                f"ConduciveGradient(fit={self.fit}): needs two syncs of what='tracker' that are due at step {self.fit} alone"
            )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        for sync in plan:
            if sync.what.slot == "tracker" and not sync.topology.is_mean(n):
                raise RefusalError(
                    f"Sync(what='tracker', topology={sync.topology!r}): all ranks must exchange with all others, use Complete()"
                )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundConducive(self.fit, context)


class _BoundConducive(BoundCorrection):
    """State of :class:`ConduciveGradient`, kept in the two trackers.

    Until step ``fit`` they hold the sum of squares and the running mean. After that they hold ``sum_j Q_j - n Q_s`` and the
    same for ``Q m``, with precision ``Q`` and mean ``m`` of each rank's ``q``.
    """

    slots = frozenset({"tracker"})
    restarts = True

    def __init__(self, fit: int, context: Context) -> None:
        self.fit, self.context = fit, context
        self.trackers: list[list[Lane]] = []
        self.steps = torch.zeros(1, dtype=torch.int64)

    def restart(self) -> None:
        """Keep the fitted Gaussians. They describe the data, and their gradients cancel over the ranks wherever a chain is."""

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        self.trackers.append(lanes)

    def on_gradient(self, names: Collection[str]) -> None:
        if int(self.steps) < self.fit:
            return
        for precision, shift in zip(*self.trackers, strict=True):
            for field, q, b in zip(
                precision.fields, precision.views(precision.live), shift.views(shift.live), strict=True
            ):
                p = self.context.parameters[field.name]
                if field.name in names and p.grad is not None:
                    p.grad.add_(q * p.detach() - b)

    def on_stepped(self) -> None:
        self.steps += 1
        step, first = int(self.steps), self.fit // 2
        if not first < step <= self.fit:
            return
        for squares, mean in zip(*self.trackers, strict=True):
            live = self.context.lanes[index(self.context.lanes, mean)].live
            away = live - mean.live
            mean.live.add_(away, alpha=1.0 / (step - first))
            squares.live.add_(away.mul_(live - mean.live))
            if step == self.fit:
                self._fit(squares, mean, self.fit - first)

    def _fit(self, squares: Lane, mean: Lane, count: int) -> None:
        """Compute ``q``. The loss counts this rank's data ``n`` times, so ``q`` has the chain's precision divided by ``n``."""
        for field, q, b in zip(squares.fields, squares.views(squares.live), mean.views(mean.live), strict=True):
            least = max(self.context.lr(field.name), torch.finfo(q.dtype).tiny)  # variance due to the noise of one step
            q.fill_(1.0 / (max(float(q.mean()) / count, least) * self.context.size))
            b.mul_(q)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        torch.sub(new, sent, out=lane.live).mul_(self.context.size)

    def state(self) -> dict[str, Tensor]:
        kept = {f"{kind}{k}": lane.live for kind, lanes in enumerate(self.trackers) for k, lane in enumerate(lanes)}
        return kept | {"steps": self.steps}
