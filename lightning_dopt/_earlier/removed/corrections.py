"""Corrections with the options ``kappa`` and ``nu``, and ``Context`` with its earlier parameters."""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import NoReturn

import torch
from torch import Tensor

from lightning_dopt import corrections
from lightning_dopt._utils.checks import check_float
from lightning_dopt.corrections.base import BoundCorrection, Correction
from lightning_dopt.corrections.control_variate import BoundControlVariate, index, zeros
from lightning_dopt.corrections.rounds import optimizer_state
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane


def checked(owner: str, name: str, value: float) -> float:
    """Check that ``kappa`` is in (0, 1], or ``nu`` in [0, 1)."""
    return check_float(owner, name, value, 0.0, 1.0, open_low=name == "kappa", open_high=name == "nu")


class _AnyContext(type):
    def __instancecheck__(cls, instance: object) -> bool:
        return isinstance(instance, corrections.Context)


class Context(corrections.Context, metaclass=_AnyContext):
    """A context without the inner optimizers."""

    def __init__(
        self,
        rank: int,
        size: int,
        lanes: Sequence[Lane],
        parameters: Mapping[str, Tensor],
        lr: Callable[[str], float],
        state: Callable[[str, str], Tensor],
        means: Sequence[float],
    ) -> None:
        super().__init__(rank, size, lanes, parameters, lr, state, _no_optimizer, means)


def _no_optimizer(name: str) -> NoReturn:
    raise RuntimeError(f"a correction needs the optimizer of {name!r}: give corrections.Context(inner=...)")


class BoundExactDiffusion(BoundControlVariate):
    """Exact diffusion in gradient units: the optimizer steps with ``g - h``, and ``h <- h + kappa (x - psi) / (lr K)``.

    ``psi`` is the value sent, ``x`` the mixed one, ``K`` the steps since the last mixing. ``kappa`` is 1 for plain SGD,
    ``1 - momentum`` for heavy-ball, and at most 0.1 for Adam.
    """

    slots = frozenset({"parameters"})

    def __init__(self, context: corrections.Context, correction: Correction, kappa: float) -> None:
        super().__init__(context)
        self.kappa = kappa

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        """See :class:`BoundCorrection`."""
        self.learn(lane, lane.live.to(lane.message_dtype) - sent, self.kappa, steps)


class BoundExtra(BoundExactDiffusion):
    """EXTRA in gradient units: ``h <- h + kappa (W x - x) / (2 lr)``."""

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        """See :class:`BoundCorrection`."""
        self.learn(lane, new - sent, self.kappa / 2, steps)


class BoundQuasiGlobal(BoundCorrection):
    """Quasi-global momentum, also for Adam: ``m <- mu m + (1 - mu) q`` and ``v <- nu v + (1 - nu) q^2``.

    ``q`` is the change of the step, including the mixing, divided by its norm.
    """

    slots = frozenset({"parameters"})

    def __init__(self, context: corrections.Context, correction: corrections.QuasiGlobalMomentum, nu: float) -> None:
        self.context, self.mu, self.nu = context, correction.mu, nu
        self.before, self.first, self.second = (zeros(context.lanes) for _ in range(3))

    def scratch(self) -> list[Tensor]:
        """See :class:`BoundCorrection`."""
        return [*self.before, *self.first, *self.second]

    def _moment(self, name: str, *keys: str) -> Tensor | None:
        found = (optimizer_state(self.context, name, key) for key in keys)
        return next((moment for moment in found if moment is not None), None)

    def on_gradient(self, names: Collection[str]) -> None:
        """Save parameters and moments before the step."""
        for k, lane in enumerate(self.context.lanes):
            self.before[k].copy_(lane.live)
            for flat, keys in ((self.first[k], ("momentum_buffer", "exp_avg")), (self.second[k], ("exp_avg_sq",))):
                for field, kept in zip(lane.fields, lane.views(flat), strict=True):
                    moment = self._moment(field.name, *keys)
                    kept.copy_(moment) if moment is not None else kept.zero_()

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        """See :class:`BoundCorrection`."""
        k = index(self.context.lanes, lane)
        moved = self.before[k] - lane.live
        norm = float(torch.linalg.vector_norm(moved)) + 1e-8
        parts = (lane.views(flat) for flat in (self.first[k], self.second[k], moved))
        for field, old, old_second, change in zip(lane.fields, *parts, strict=True):
            momentum, rate = self._moment(field.name, "momentum_buffer"), self.context.lr(field.name)
            if momentum is not None:
                if rate > 0:  # with a learning rate of zero nothing has changed
                    momentum.copy_(old.mul(self.mu).add_(change, alpha=(1 - self.mu) / rate))
                continue
            first, second = self._moment(field.name, "exp_avg"), self._moment(field.name, "exp_avg_sq")
            if first is None or second is None:
                raise RefusalError(
                    f"QuasiGlobalMomentum: the optimizer keeps no momentum for {field.name!r}; use SGD(momentum=...)"
                )
            q = change / norm
            first.copy_(old.mul(self.mu).add_(q, alpha=1 - self.mu))
            second.copy_(old_second.mul(self.nu).addcmul_(q, q, value=1 - self.nu))
