"""Weigh the losses of micro-batches such that their sum is the loss of the whole batch."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from lightning_dopt.errors import RefusalError

from .batches import cut_batch, samples, samples_in
from .means import MeanLocation, with_scaled_means, zero_of

Loss = Callable[[Any, Any], Tensor]
Seeded = Callable[[int], AbstractContextManager[Any]]
"""The context in which the loss of a micro-batch runs, with its random numbers."""
Counts = dict[MeanLocation, float]

CHECKED_BYTES = 1 << 26
"""The check takes as many samples as have this many bytes of output, and at least two."""


class _Counted(BaseException):
    """Ends a run of the loss at its last mean; ``except Exception`` in the loss does not catch it."""


class LossShares:
    """Gives each micro-batch its share of the batch's loss, on a rank that computes losses.

    Micro-batches count by their samples, and each mean in the loss by its own denominator, such as the tokens that are not
    padding or the sum of class weights. The denominators of all micro-batches are needed before the first backward pass, so the
    loss runs on stand-ins for their outputs first. In the first batch, the result is compared with the loss of the whole batch.
    That also shows if the loss is a sum.

    Args:
        rehearse: The loss, without effects such as logs.
        count: Returns the number that the loss of a batch is divided by; replaces the search for means.
        check: Refuse a loss that differs from that of the whole batch.
        advice: Advice for the user, in the error about such a loss.
    """

    def __init__(self, rehearse: Loss, count: Callable[[Any], Any] | None, check: bool, advice: str) -> None:
        self.rehearse, self.count, self.check, self.advice = rehearse, count, check, advice
        self._checked = False
        self._sums = False
        self._ignored: set[Any] = set()  # stacks of means with denominators that do not add up over samples
        self._additive: set[Any] = set()
        self._last: MeanLocation | None = None
        self._batch: Any = None
        self._counts: list[Counts] | None = None

    def begin(self, batch: Any) -> None:
        """Start a batch."""
        self._batch, self._counts = batch, None

    def weighted(self, loss: Loss, output: Any, m: int, parts: Sequence[Any], seeded: Seeded) -> Tensor:
        """Return the share of micro-batch ``m`` in the loss of the batch.

        Raises:
            ValueError: no weights make the losses of micro-batches add up to that of the batch.
        """
        if len(parts) == 1:
            with seeded(m):
                return loss(output, parts[m])
        if not self._checked:
            self._checked = True
            try:
                self._compare(output, m, parts, seeded)
            except torch.cuda.OutOfMemoryError:
                self._sums = False
                _warn_unchecked("the device has no room for the outputs of two samples")
        recount = partial(self._counted, output, m, parts, seeded)
        if self._counts is None:
            self._counts = recount()
        with seeded(m):
            return self._share(loss, output, m, parts, self._batch, self._counts, recount)

    # ------------------------------------------------------------------ weights

    def _share(
        self,
        loss: Loss,
        output: Any,
        m: int,
        parts: Sequence[Any],
        batch: Any,
        counts: list[Counts],
        recount: Callable[[], list[Counts]],
    ) -> Tensor:
        own, total = samples(parts[m]), samples(batch)
        if self.count is not None and (whole := float(self.count(batch))):
            weight = float(self.count(parts[m])) / whole
            return loss(output, parts[m]) * weight if weight else zero_of(_floats(output)[0])
        if self._sums:
            return loss(output, parts[m])

        def scale(location: MeanLocation, count: float) -> float:
            if location.stack in self._ignored:
                return 1.0
            if not counts or location not in counts[m]:  # a branch that the loss has not taken before
                self._last = location
                counts[:] = recount()
            return self._factor([row.get(location, 0.0) for row in counts], m, location, count, total / own)

        return with_scaled_means(partial(loss, output, parts[m]), scale) * (own / total)

    def _factor(self, column: list[float], m: int, location: MeanLocation, count: float, by_samples: float) -> float:
        """The factor with which a mean counts by its denominator, although its micro-batch counts by samples."""
        if self.check and not math.isclose(count, column[m], rel_tol=1e-5):
            raise RefusalError(
                "the loss takes a mean over a number of elements that depends on the network's output, so that micro-batches "
                f"cannot be weighted in advance; {self.advice}"
            )
        if not sum(column) or (location.stack not in self._additive and len(set(column)) == 1):
            return 1.0
        factor = count / sum(column) * by_samples
        return 1.0 if math.isclose(factor, 1.0, rel_tol=1e-14) else factor

    def _counted(self, output: Any, m: int, parts: Sequence[Any], seeded: Seeded) -> list[Counts]:
        """The denominators of all micro-batches."""
        if self._last is None or self._sums or self.count is not None:
            return []
        found = []
        for k, part in enumerate(parts):
            with seeded(k):
                found.append(self._denominators(_stand_in(output, samples(parts[m]), samples(part)), part, self._last))
        return found

    def _denominators(self, output: Any, part: Any, last: MeanLocation | None = None) -> Counts:
        found: Counts = {}

        def note(location: MeanLocation, count: float) -> float:
            found[location] = count
            if location == last:
                raise _Counted
            return 1.0

        with suppress(_Counted):
            with_scaled_means(partial(self.rehearse, output, part), note)
        return found

    # ------------------------------------------------------------------ the first batch

    def _compare(self, output: Any, m: int, parts: Sequence[Any], seeded: Seeded) -> None:
        """Find the weights with which micro-batches give the gradient of the whole batch, for made-up outputs."""
        own = samples(parts[m])
        fitting = CHECKED_BYTES * own // max(1, sum(tensor.nbytes for tensor in _floats(output)))
        batch = samples_in(self._batch, 0, max(2, fitting))
        parts = cut_batch(batch, min(len(parts), samples(batch)))[0]
        ends = [0, *accumulate(map(samples, parts))]
        whole = _stand_in(output, own, ends[-1], varied=True)
        pieces = [_rows(whole, ends[k], ends[k + 1], ends[-1]) for k in range(len(parts))]

        def gradient(value: Tensor) -> Tensor:
            leaves = _floats(whole)
            found = torch.autograd.grad(value, leaves, materialize_grads=True) if value.requires_grad else leaves[:0]
            return torch.cat([g.flatten() for g in found] or [torch.zeros(1)])

        with seeded(0):
            value = self.rehearse(whole, batch)
            wanted, tolerance = gradient(value), _tolerance(output)
        with seeded(1):
            random = _gap(gradient(self.rehearse(whole, batch)), wanted) > tolerance
        counts = self._find_means(whole, batch, pieces, parts, seeded, random)
        if random:
            if self.check and self._last is None and self.count is None:
                _warn_unchecked("it draws random numbers")
            return
        gaps = []
        for sums in (False, True) if self.count is None else (False,):
            self._sums = sums
            total = torch.zeros((), device=value.device)
            for k, piece in enumerate(pieces):
                with seeded(k):
                    total = total + self._share(self.rehearse, piece, k, parts, batch, counts, counts.copy)
            gaps.append(_gap(gradient(total), wanted))
            # Written so that a gap of NaN passes.
            if not gaps[-1] > tolerance and not (self._sums and _gap(total, value) > tolerance):
                return
        self._sums = False
        if self.check:
            raise RefusalError(
                f"the losses of micro-batches do not add up to that of the whole batch, their gradients differ by "
                f"{gaps[0]:.1%}; {self.advice}"
            )

    def _find_means(
        self, whole: Any, batch: Any, pieces: list[Any], parts: Sequence[Any], seeded: Seeded, random: bool
    ) -> list[Counts]:
        """Tell means over the batch from other divisions: only their denominators add up. Returns those of the parts."""
        with seeded(0):
            totals = self._denominators(whole, batch)
        counts = []
        for k, piece in enumerate(pieces):
            with seeded(k):
                counts.append(self._denominators(piece, parts[k]))
        for location, total in totals.items():
            added = sum(row.get(location, 0.0) for row in counts)
            allowed = abs(total - added / len(parts)) if random else 1e-3 * abs(total)
            (self._additive if abs(total - added) <= allowed else self._ignored).add(location.stack)
        self._last = next((location for location in reversed(totals) if location.stack not in self._ignored), None)
        return counts


def _warn_unchecked(reason: str) -> None:
    warnings.warn(
        f"a pipeline's loss cannot be compared with those of its micro-batches, since {reason}; it is taken for a mean",
        stacklevel=2,
    )


def _floats(output: Any) -> list[Tensor]:
    return [leaf for leaf in tree_leaves(output) if isinstance(leaf, Tensor) and leaf.is_floating_point()]


def _stand_in(output: Any, has: int, wanted: int, varied: bool = False) -> Any:
    """Make an output for ``wanted`` samples from one for ``has``; with ``varied`` no two rows are equal."""

    def repeated(tensor: Tensor) -> Tensor:
        made = tensor.detach()
        if made.dim() and wanted != has:
            made = made[torch.arange(len(made) * wanted // has, device=made.device) % len(made)]
        if not made.is_floating_point():
            return made
        if varied and made.dim():  # between two values of the output, so that probabilities stay probabilities
            mix = torch.linspace(0.0, 0.5, len(made)).to(made).view(-1, *[1] * (made.dim() - 1))
            other = made.roll(1, -1) if made.shape[-1] > 1 else made.roll(1, 0)
            made = torch.where(made.isfinite() & other.isfinite(), made.lerp(other, mix), made)
        return made.requires_grad_()

    return tree_map_only(Tensor, repeated, output)


def _rows(output: Any, first: int, last: int, total: int) -> Any:
    """The part of an output for ``total`` samples that belongs to some of them."""
    return tree_map_only(
        Tensor, lambda t: t[len(t) * first // total : len(t) * last // total] if t.dim() else t, output
    )


def _gap(found: Tensor, wanted: Tensor) -> float:
    """The relative distance; NaN, which no comparison objects to, if the wanted values are not finite."""
    norm = partial(torch.linalg.vector_norm, dtype=torch.float64)
    distance, size = float(norm(found.detach() - wanted.detach())), float(norm(wanted.detach()))
    if not math.isfinite(size):
        return math.nan
    return distance / max(size, 1e-300) if math.isfinite(distance) else math.inf


def _tolerance(output: Any) -> float:
    """The relative distance that rounding explains."""
    tensors = _floats(output)
    dtypes = [tensor.dtype for tensor in tensors]
    dtypes += [torch.get_autocast_dtype(t.device.type) for t in tensors if torch.is_autocast_enabled(t.device.type)]
    return max([1e-3, *(4 * torch.finfo(dtype).eps for dtype in dtypes)])
