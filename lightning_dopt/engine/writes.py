"""Detect weights that code other than the optimizer and the syncs has written."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Iterable
from functools import reduce
from operator import attrgetter
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.engine.weight_sampler import WeightSample, WeightSampler, known_equal, values

ROUTINE = 16
"""Steps within which a second in-place operation on the weights makes it a part of training, such as a clamp."""
SUDDEN, ONCE, REPEATED = 0.01, 2.0, 10.0
"""The sizes of a change, in optimizer steps, above which it is a write: see :class:`Writes`."""

_version = attrgetter("_version")  # autograd's count of in-place operations; torch has no public name for it


class Writes:
    """Looks at the weights between two optimizer steps. Only :meth:`was_written` waits for a device.

    Version counters and addresses show in-place operations and ``p.data = x``. They show neither ``p.data[k] = x`` nor the size of
    a change, so there is also a sample from a :class:`WeightSampler`. Constraints that follow every step are a
    part of training, and must not count. So a write is

    * after :data:`ROUTINE` steps in which counters and addresses have shown nothing: a single in-place operation on a tensor, or
      several that change the sample by :data:`SUDDEN` optimizer steps, since they may have put the weights back;
    * otherwise a change of :data:`ONCE` steps plus that of a round just before it, which is more than a projection undoes;
    * but only one of :data:`REPEATED` steps, if the change before it was at least half as large.

    Args:
        parameters: The trained parameters; they may be sharded.
        optimizers: Their number; the largest of as many last steps is the unit.
    """

    def __init__(self, parameters: Iterable[Tensor], optimizers: int = 1) -> None:
        self._parameters: list[Any] = list(parameters)
        self._sharded = any(hasattr(p, "to_local") for p in self._parameters)
        self._sampler: WeightSampler | None = None
        self._addresses: list[int] = []
        self._versions: list[int] = []
        self._last: WeightSample | None = None
        self._steps: deque[tuple[WeightSample, WeightSample]] = deque(maxlen=max(1, optimizers))
        self._round: tuple[WeightSample, WeightSample] | None = None
        self._last_change: Tensor | None = None
        self._restored: WeightSample | None = None
        """The weights of a checkpoint, until the first step after it begins."""
        self._unjudged: Tensor | None = None
        """Their change until then. It may be a constraint, so it waits for the size of a step."""
        # A constraint begins with the first steps.
        self._quiet_steps = ROUTINE - 3
        self.written: Tensor | bool = False
        """Whether there was a write since :meth:`forget`; one boolean on the device, if samples had to be compared."""

    def was_written(self) -> bool:
        """Return :attr:`written`."""
        return bool(self.written)

    def forget(self) -> None:
        """Reset :attr:`written`, once it has been acted on."""
        self.written = False

    @property
    def has_begun(self) -> bool:
        """Whether there are weights to compare with."""
        return self._last is not None

    def compare(self) -> None:
        """Look for a write since the last call of this method, of :meth:`stepped` or of :meth:`synced`."""
        versions = self._versions
        addresses = self._addresses
        before, now = self._take()
        if before is None:
            return
        sudden = False
        if versions != self._versions or addresses is not self._addresses:
            sudden = self._quiet_steps >= ROUTINE
            self._quiet_steps = 0
        if sudden and _has_single_operation(versions, self._versions):
            self.written = True
        elif not known_equal(now, before):
            self._judge(_distance(now, before), sudden)

    def _judge(self, change: Tensor, sudden: bool) -> None:
        """Note a write if a change of the sample is too large. All values stay tensors, so that no device is waited for."""
        assert self._last is not None
        step = self._step_size() if self._steps else change.new_zeros(())
        # A change from NaN is a write, which `change > limit` would miss. One to NaN is for the checks of the syncs to report.
        is_large = ~(change <= self._limit(step, sudden))
        is_finite = torch.linalg.vector_norm(values(self._last), math.inf) < math.inf
        self.written = (is_large & is_finite) | self.written
        previous = 0.0 if self._last_change is None else self._last_change
        self._last_change = torch.where(change > 0, change, previous)

    def _step_size(self) -> Tensor:
        return reduce(torch.maximum, [_distance(before, after) for before, after in self._steps])

    def _limit(self, step: Tensor, sudden: bool) -> Tensor:
        """Return the largest change that is not a write, given the size of a step."""
        if sudden:
            return SUDDEN * step
        limit = ONCE * step
        if self._last_change is not None:
            limit = (2 * self._last_change).clamp(limit, REPEATED * step)
        if self._round is not None:
            limit = limit + _distance(*self._round)
        return limit

    def _end_restored(self) -> None:
        if self._restored is not None:
            self._unjudged = _distance(self._restored, self._sample())
            self._restored = None

    def stepped(self) -> None:
        """Accept the changes of an optimizer step."""
        before, now = self._take()
        if before is not None:
            self._steps.append((before, now))
        if self._unjudged is not None and len(self._steps) == self._steps.maxlen:
            self.written = (self._unjudged > REPEATED * self._step_size()) | self.written
            self._unjudged = None
        self._round = None
        self._quiet_steps += 1

    def synced(self) -> None:
        """Accept the changes of a round."""
        before, now = self._take()
        if before is None:
            return
        if self._round is not None:
            # Several rounds between two steps count as one.
            before, _ = self._round
        self._round = (before, now)

    def _take(self) -> tuple[WeightSample | None, WeightSample]:
        """Renew the counters and the sample, and return the sample before with the new one."""
        self._versions = list(map(_version, self._parameters))
        before = self._last
        self._last = self._sample()
        return before, self._last

    def _sample(self) -> WeightSample:
        parts = self._parameters
        if self._sharded:
            with torch.no_grad():
                parts = [p.to_local() if hasattr(p, "to_local") else p for p in parts]
        addresses = list(map(Tensor.data_ptr, parts))
        if self._sampler is None or addresses != self._addresses:
            # The old sampler has views of the old memory.
            self._sampler = WeightSampler(parts)
            self._addresses = addresses
        return self._sampler.take()


def _has_single_operation(before: list[int], now: list[int]) -> bool:
    """Return whether the version counter of some tensor shows exactly one in-place operation."""
    return any(new == old + 1 for old, new in zip(before, now, strict=True))


def _distance(one: WeightSample, other: WeightSample) -> Tensor:
    # An accelerator pays for each operation in each step.
    return torch.dist(values(one), values(other), math.inf).float()
