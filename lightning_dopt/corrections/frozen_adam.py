"""1-bit Adam: after some steps Adam's variance is frozen, and its momentum is sent instead of gradients."""

from __future__ import annotations

import math
import warnings
from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Adam, AdamW, Optimizer

from lightning_dopt._utils import later as _later
from lightning_dopt._utils.checks import check_flag, check_float, check_int
from lightning_dopt.compress._wire import TILE
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane, real

_LONG_AGO = 2.0**24
"""A step count of Adam at which its bias corrections are 1."""


class FrozenAdam(Correction):
    """1-bit Adam: continues the module's own Adam with a frozen variance, and sends its momentum.

    For ``after`` steps the inner optimizer, ``torch.optim.Adam`` or ``AdamW``, trains with the mean gradient. From then on its
    second moment ``v`` does not change, and each rank sends ``b1 m + (1 - b1) g``. The result is the new ``m`` of all ranks. The
    step is that of the optimizer, with its betas, ``eps``, weight decay and bias corrections. ``m`` is linear in the gradients, so
    its compression can have error feedback; ``v`` is not.

    One bit has no zero, so elements with ``v = 0`` do not move, and a warning counts them. In a block with larger elements, small
    ones are sent too large: no element moves further than the largest step of Adam itself, ``lr max(1, (1 - b1) / sqrt(1 - b2))``,
    divided by ``sqrt(1 - b2 ** after)`` without bias correction.

    Args:
        after: Steps before the variance is frozen, the length of the first of two :class:`~lightning_dopt.compress.Phases`.
        stable: Freeze earlier, as soon as the norm of ``v`` has changed by less than this factor in ``1 / (1 - b2)`` steps, if the
            learning rate did not grow meanwhile; the authors use 0.96. ``None`` always takes ``after`` steps.
        bias_correction: ``False`` steps by ``m / (sqrt(v) + eps)`` from the first step on, as the authors' code does. For that the
            optimizer's state ``step`` begins at ``2 ** 24``.

    Raises:
        ValueError: a number out of range; a plan without a sync of gradients that is exact for ``after`` steps, or with an outer
            optimizer; when training starts, another optimizer than Adam, several, or options that change its moments.

    Source: Tang et al., "1-bit Adam: Communication Efficient Large-Scale Training with Adam's Convergence Speed", arXiv 2102.02888;
    the largest step is our choice.
    """

    slots = frozenset({"gradients"})
    directs = True
    needs_gradients = False

    def __init__(self, after: int, stable: float | None = None, *, bias_correction: bool = True) -> None:
        self.bias_correction = check_flag("FrozenAdam", "bias_correction", bias_correction)
        self.after = check_int("FrozenAdam", "after", after, 0)
        self.stable = None if stable is None else check_float("FrozenAdam", "stable", stable, 0.0, 1.0, open_high=True)

    def keeps_zeros(self, n: int) -> bool:
        """Return true: elements that never had a gradient have no variance, and do not move."""
        return True

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        for sync in plan:
            codec, _ = as_compressor(sync.codec)
            dense = len(codec.codecs) == 2 and codec.codecs[0].exact
            if (
                sync.what.slot == "gradients"
                and self.after
                and not (dense and codec.phase(self.after - 1) < codec.phase(self.after))
            ):
                raise RefusalError(
                    f"Sync(codec={sync.codec!r}): FrozenAdam needs exact gradients for {self.after} steps, use "
                    f"ErrorFeedback(Phases([Identity(), ...], [{self.after}]))"
                )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        found = {id(optimizer): optimizer for optimizer, _ in map(context.inner, context.parameters)}
        if len(found) > 1:
            raise RefusalError("FrozenAdam: one optimizer must step all parameters")
        for name in context.parameters:
            _check_optimizer(*context.inner(name))
        return _BoundFrozenAdam(self, context)


def _check_optimizer(optimizer: Optimizer, group: Mapping[str, Any]) -> None:
    """Refuse optimizers with other moments than those of Adam."""
    name = type(optimizer).__name__
    if not isinstance(optimizer, (Adam, AdamW)):
        raise RefusalError(f"FrozenAdam: continues the moments of Adam; use torch.optim.AdamW, not {name}")
    for option in ("amsgrad", "maximize"):
        if group[option]:
            raise RefusalError(f"{name}({option}=True): FrozenAdam continues Adam without this option")
    if group["weight_decay"] and not isinstance(optimizer, AdamW) and not group.get("decoupled_weight_decay"):
        raise RefusalError(f"{name}(weight_decay={group['weight_decay']}): changes the moments; use torch.optim.AdamW")


class _BoundFrozenAdam(BoundCorrection):
    slots = frozenset({"gradients"})

    def __init__(self, options: FrozenAdam, context: Context) -> None:
        self.options, self.context = options, context
        self.steps = torch.zeros(1, dtype=torch.int64)
        self.dense = torch.full((1,), options.after, dtype=torch.int64)
        """Steps before the variance is frozen."""
        self.seen = torch.zeros(2, dtype=torch.float64)
        """Norm of the variance, and learning rate, when they were last compared."""
        self._counted = False

    @property
    def frozen(self) -> bool:
        """Whether the variance is frozen in the current step."""
        return int(self.steps) > int(self.dense)

    @property
    def phase(self) -> int | None:  # type: ignore[override]
        return int(self.frozen) if self.options.after else None

    @property
    def directions(self) -> Collection[str]:  # type: ignore[override]
        return self.context.parameters if self.frozen else ()

    def on_gradient(self, names: Collection[str]) -> None:
        done = int(self.steps)
        if self.options.stable is not None and 0 < done < int(self.dense) and self._is_stable(done):
            self.dense.fill_(done)
        self.steps += 1
        if self.frozen and not self._counted and self.context.rank == 0:
            self._count_untrained()

    def _count_untrained(self) -> None:
        """Warn once of elements without a variance. Does not wait for a device."""
        self._counted = True
        counts = []
        for name, parameter in self.context.parameters.items():
            variance = self.context.inner(name)[0].state.get(parameter, {}).get("exp_avg_sq")
            none = torch.full((), real(parameter).numel(), device=parameter.device)
            counts.append(none if variance is None else (real(variance) == 0).sum())
        sizes = {name: real(parameter).numel() for name, parameter in self.context.parameters.items()}
        _later.read(torch.stack(counts), partial(_warn_of_untrained, sizes, int(self.dense)))

    def _start_without_correction(self, lane: Lane) -> None:
        """Create the states of Adam before its first step, with a step count that makes its bias corrections 1."""
        for place in lane.fields:
            optimizer, group = self.context.inner(place.name)
            parameter = self.context.parameters[place.name]
            state = optimizer.state[parameter]
            if not state:
                device = parameter.device if group.get("capturable") or group.get("fused") else "cpu"
                state["step"] = torch.full((), _LONG_AGO, dtype=torch.float32, device=device)
                state["exp_avg"] = torch.zeros_like(parameter)
                state["exp_avg_sq"] = torch.zeros_like(parameter)

    def _is_stable(self, done: int) -> bool:
        """Compare the variance with that of ``1 / (1 - b2)`` steps ago; it is the same on all ranks."""
        optimizer, group = self.context.inner(next(iter(self.context.parameters)))
        second, rate = group["betas"][1], float(group["lr"])
        if done % round(1.0 / (1.0 - second)):
            return False
        norm = sum(float(state["exp_avg_sq"].double().sum()) for state in optimizer.state.values()) / (
            1.0 - second**done
        )
        before, last_rate = self.seen.tolist()
        self.seen.copy_(torch.tensor([norm, rate], dtype=torch.float64))
        assert self.options.stable is not None
        return 0.0 < self.options.stable * max(norm, before) <= min(norm, before) and rate <= last_rate

    def _batches(self, lane: Lane) -> list[_Batch]:
        """Split a lane into consecutive parameters with equal options, about the size of a cache."""
        batches: list[_Batch] = []
        for place in lane.fields:
            optimizer, group = self.context.inner(place.name)
            if not optimizer.state:
                raise RefusalError(
                    f"FrozenAdam(after={self.options.after}): {type(optimizer).__name__} has no variance yet"
                )
            state = optimizer.state[self.context.parameters[place.name]]
            options = (*group["betas"], group["eps"], float(state["step"])) if state else None
            end = place.offset + place.numel
            if not batches or batches[-1].options != options or end - batches[-1].start > TILE:
                batches.append(_Batch(options, place.offset, end))
            batches[-1].end = end
            batches[-1].states.append(state)
        return batches

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        if not self.frozen:
            return
        for batch in self._batches(lane):
            if batch.options is not None:
                batch.of(message).lerp_(batch.moment("exp_avg").to(message.dtype), batch.options[0])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        if not self.frozen:
            if not self.options.bias_correction:
                self._start_without_correction(lane)
            return
        since = int(self.steps) - int(self.dense)
        for batch in self._batches(lane):
            if batch.options is None:
                batch.of(lane.live).zero_()
                continue
            first, second, eps, done = batch.options
            v = batch.moment("exp_avg_sq").to(new.dtype)
            m = v.sign().mul_(batch.of(new))  # elements without a variance do not move
            batch.set_momentum(m)
            root = v.div(1.0 - second**done).sqrt_().add_(eps).mul_(1.0 - first ** (done + since))
            most = max(1.0, (1.0 - first) / math.sqrt(1.0 - second))
            if not self.options.bias_correction and int(self.dense):
                most /= math.sqrt(1.0 - second ** int(self.dense))
            batch.of(lane.live).copy_(m.div_(root).clamp_(-most, most))

    def state(self) -> dict[str, Tensor]:
        return {"steps": self.steps, "dense": self.dense, "seen": self.seen}


def _warn_of_untrained(sizes: Mapping[str, int], dense: int, counts: list[float]) -> None:
    most, name = max(zip(counts, sizes, strict=True))
    if most:
        warnings.warn(
            f"1-bit Adam will never train {sum(counts):,.0f} elements, {most:,.0f} of them among the {sizes[name]:,} of {name!r}: "
            f"they had no gradient in {dense} uncompressed steps, so their variance is 0. If they get one later, as rare tokens "
            "do, raise dense_steps or take efficient_adam",
            stacklevel=2,
        )


@dataclass
class _Batch:
    """Consecutive parameters of a lane that are updated as one vector.

    Attributes:
        options: Their two betas, ``eps`` and number of steps of Adam; ``None`` if they never had a gradient.
        start: Their first element in the lane.
        end: The element after their last.
        states: Their states in the optimizer.
    """

    options: tuple[float, ...] | None
    start: int
    end: int
    states: list[dict[str, Any]] = field(default_factory=list)

    def of(self, flat: Tensor) -> Tensor:
        """Return their part of a vector with the layout of the lane."""
        return flat[self.start : self.end]

    def moment(self, name: str) -> Tensor:
        """Return a moment of all as one vector, for reading."""
        parts = [real(state[name]).flatten() for state in self.states]
        return parts[0] if len(parts) == 1 else torch.cat(parts)

    def set_momentum(self, vector: Tensor) -> None:
        """Write the first moment of all."""
        moments = [real(state["exp_avg"]) for state in self.states]
        parts = vector.split_with_sizes([m.numel() for m in moments])
        torch._foreach_copy_(moments, [part.view_as(m) for part, m in zip(parts, moments, strict=True)])
