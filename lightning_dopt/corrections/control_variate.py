"""Control variates: estimates of how each rank's gradients or steps differ from the mean. Over all ranks they sum to zero."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import torch
from torch import Tensor

from lightning_dopt.corrections.base import BoundCorrection, Context
from lightning_dopt.flat.slots import Field, Lane, real


class BoundControlVariate(BoundCorrection):
    """Subtracts a control variate ``h``, initially zero, from the gradient of each parameter.

    A parameter without a gradient in this step gets the gradient ``-h``.

    Args:
        context: The replica.
    """

    def __init__(self, context: Context) -> None:
        self.context = context
        self.h = zeros(context.lanes)

    def on_gradient(self, names: Collection[str]) -> None:
        """See :class:`BoundCorrection`."""
        for gradient, h in gradients(self.context, self.h, names):
            gradient.sub_(h)

    def learn(self, lane: Lane, change: Tensor, factor: float, steps: int) -> None:
        """``h <- h + factor * change / (lr * steps)``, with each parameter's own learning rate."""
        h = self.h[index(self.context.lanes, lane)]
        for field, part, moved in zip(lane.fields, lane.views(h), lane.views(change), strict=True):
            rate = self.context.lr(field.name) * steps
            if rate > 0:  # with a learning rate of zero (first warm-up step) nothing has changed
                part.add_(moved, alpha=factor / rate)

    def state(self) -> dict[str, Tensor]:
        """See :class:`BoundCorrection`."""
        return {f"h{k}": h for k, h in enumerate(self.h)}


class BoundDisplacement(BoundCorrection):
    """Adds a displacement ``e``, initially zero, to each parameter after every step of the inner optimizer.

    At a fixed point ``e`` cancels the step of any inner optimizer. Steps are proportional to the learning rate, so ``e`` is
    rescaled when the learning rate changes.

    Args:
        context: The replica.
    """

    restarts = True

    def __init__(self, context: Context) -> None:
        self.context = context
        self.e = zeros(context.lanes)
        self.rates = [torch.zeros(len(lane.fields), dtype=torch.float64) for lane in context.lanes]
        """Learning rates for which ``e`` was computed."""

    def of(self, lane: Lane) -> Tensor:
        """Return ``e`` of a lane, rescaled to the current learning rates."""
        k = index(self.context.lanes, lane)
        now = [self.context.lr(field.name) for field in lane.fields]
        before: list[float] = self.rates[k].tolist()
        if now != before:
            for part, rate, then in zip(lane.views(self.e[k]), now, before, strict=True):
                if then > 0:
                    part.mul_(rate / then)
            self.rates[k].copy_(torch.tensor(now, dtype=torch.float64))
        return self.e[k]

    def on_stepped(self) -> None:
        """See :class:`BoundCorrection`."""
        for lane in self.context.lanes:
            lane.live.add_(self.of(lane))

    def state(self) -> dict[str, Tensor]:
        """See :class:`BoundCorrection`."""
        kept = {f"e{k}": e for k, e in enumerate(self.e)}
        return kept | {f"rates{k}": rates for k, rates in enumerate(self.rates)}


def zeros(lanes: Collection[Lane]) -> list[Tensor]:
    """Create one flat tensor of zeros per lane, in the dtype of its messages."""
    return [torch.zeros(lane.numel, dtype=lane.message_dtype, device=lane.live.device) for lane in lanes]


def numbered(**kinds: Sequence[Tensor]) -> dict[str, Tensor]:
    """Name the tensors of each kind by their lanes, as a correction's state does: ``own0``, ``own1``, ..."""
    return {f"{kind}{k}": tensor for kind, tensors in kinds.items() for k, tensor in enumerate(tensors)}


def index(lanes: Collection[Lane], lane: Lane) -> int:
    """Return the index of the lane in ``lanes`` that holds the same tensors as ``lane``."""
    first = lane.fields[0].name
    return next(k for k, other in enumerate(lanes) if other is lane or other.fields[0].name == first)


def fields(
    lanes: Collection[Lane], flats: Collection[Tensor], names: Collection[str]
) -> Iterator[tuple[Field, Tensor]]:
    """Iterate over the named parameters and their slices of flat buffers with the layout of the lanes."""
    for lane, flat in zip(lanes, flats, strict=True):
        for field, part in zip(lane.fields, lane.views(flat), strict=True):
            if field.name in names:
                yield field, part


def gradients(context: Context, flats: Collection[Tensor], names: Collection[str]) -> Iterator[tuple[Tensor, Tensor]]:
    """Iterate over the gradients of the named parameters (zeros if absent, complex ones as real) and their slices of ``flats``."""
    for field, part in fields(context.lanes, flats, names):
        p = context.parameters[field.name]
        if p.grad is None:
            p.grad = torch.zeros_like(p)
        yield real(p.grad), part
