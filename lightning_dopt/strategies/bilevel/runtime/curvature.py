"""Products of the lower loss's second derivatives with a vector, without the matrix: by autograd, or by finite differences."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Sequence
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.tensors import wide
from lightning_dopt.errors import RefusalError

from .losses import Losses, Tensors, filled

Order = Literal["second", "first"]
Difference = Literal["central", "forward"]


class Curvature(ABC):
    """Derivatives of the lower loss ``G`` at one point ``(x, y)``, which must not change while this is in use."""

    losses: Losses

    @abstractmethod
    def lower_gradient(self) -> Tensors:
        """``grad_y G``."""

    @abstractmethod
    def product(self, z: Tensors, wanted: Tensors) -> Tensors:
        """``d/dw <grad_y G, z>`` for each ``w`` of ``wanted``."""

    def hessian(self, z: Tensors) -> Tensors:
        """``(d^2 G / dy^2) z``, shaped like ``y``."""
        return self.product(z, self.losses.lower)

    def cross(self, z: Tensors) -> Tensors:
        """``(d^2 G / dx dy) z``, shaped like ``x``."""
        return self.product(z, self.losses.upper)

    def both(self, z: Tensors) -> tuple[Tensors, Tensors]:
        """:meth:`hessian` and :meth:`cross` of one vector, at less than the cost of two calls."""
        found = self.product(z, [*self.losses.lower, *self.losses.upper])
        return found[: len(z)], found[len(z) :]


class SecondOrder(Curvature):
    """Exact products: one backward pass that keeps its graph, then one pass through that graph per product.

    Args:
        losses: The losses of this step.
        trusted: Skip the check for operations that can be differentiated only once. Autograd would silently ignore their
            second derivatives.

    Raises:
        ValueError: as for :meth:`Losses.lower_gradient`; or an operation of the lower loss has no second derivative.
    """

    def __init__(self, losses: Losses, trusted: bool = False) -> None:
        self.losses = losses
        with torch.enable_grad():
            value = losses.lower_value()
            found = torch.autograd.grad(value, losses.lower, create_graph=True, allow_unused=True)
        self._gradient = found
        filled(found, losses.lower, "lower")
        if not trusted and _once_only(found):
            raise RefusalError(
                "order='second': lower_loss uses an operation that is differentiable only once; use order='first'"
            )

    def lower_gradient(self) -> Tensors:
        """See :meth:`Curvature.lower_gradient`."""
        return filled(self._gradient, self.losses.lower)

    def product(self, z: Tensors, wanted: Tensors) -> Tensors:
        """See :meth:`Curvature.product`."""
        pairs = [
            (g, part.to(g.dtype))
            for g, part in zip(self._gradient, z, strict=True)
            if g is not None and g.requires_grad
        ]
        if not pairs:
            raise RefusalError(
                "order='second': lower_loss is linear in the lower parameters, so it has no minimum, or has no second "
                "derivative; then use order='first'"
            )
        outputs, vectors = zip(*pairs, strict=True)
        try:
            found = torch.autograd.grad(outputs, wanted, vectors, retain_graph=True, allow_unused=True)
        except RuntimeError as error:
            text = " ".join(str(error).split())
            if not any(word in text for word in ("not implemented", "twice", "double backward")):
                raise
            raise RefusalError(
                f"order='second': lower_loss uses an operation without second derivative; use order='first' ({text})"
            ) from error
        return filled(found, wanted)


class FirstOrder(Curvature):
    """Products by finite differences of gradients at ``y + s z`` and ``y - s z`` with ``s = delta / ||z||``: no second derivatives.

    Both gradients use the same batch and random numbers, and full precision under autocast. For quadratic losses the
    products are exact for any ``delta``. Otherwise the error of ``"central"`` decreases with ``delta^2`` until rounding dominates,
    that of ``"forward"`` (one gradient less) with ``delta``.

    Args:
        losses: The losses of this step.
        delta: Length of the step in ``y``.
        difference: ``"central"`` or ``"forward"``.
    """

    def __init__(self, losses: Losses, delta: float, difference: Difference) -> None:
        self.losses, self.delta, self.difference = losses, delta, difference
        self._here: Tensors | None = None

    def lower_gradient(self) -> Tensors:
        """See :meth:`Curvature.lower_gradient`."""
        return self.losses.lower_gradient()

    def product(self, z: Tensors, wanted: Tensors) -> Tensors:
        """See :meth:`Curvature.product`."""
        norm = float(torch.stack([part.double().square().sum() for part in z]).sum().sqrt())
        if norm == 0.0:
            return [torch.zeros_like(t) for t in wanted]
        step = self.delta / norm
        kept = [y.detach().clone() for y in self.losses.lower]
        try:
            ahead = self._gradient_at(kept, z, step, wanted)
            if self.difference == "central":
                behind, span = self._gradient_at(kept, z, -step, wanted), 2 * step
            else:
                behind, span = self._gradient_here(kept, z, wanted), step
        finally:
            for y, before in zip(self.losses.lower, kept, strict=True):
                y.detach().copy_(before)
        return [(a - b) / span for a, b in zip(ahead, behind, strict=True)]

    def _gradient_here(self, kept: Tensors, z: Tensors, wanted: Tensors) -> Tensors:
        """The gradient at the point itself, computed once for all products; for both levels, since either may be needed next."""
        if self._here is None:
            self._here = self._gradient_at(kept, z, 0.0, [*self.losses.lower, *self.losses.upper])
        place = {id(t): g for t, g in zip([*self.losses.lower, *self.losses.upper], self._here, strict=True)}
        return [place[id(t)] for t in wanted]

    def _gradient_at(self, kept: Tensors, z: Tensors, step: float, wanted: Tensors) -> Tensors:
        with torch.no_grad():
            for y, before, part in zip(self.losses.lower, kept, z, strict=True):
                y.copy_(before.to(part.dtype).add(part, alpha=step) if step else before)
        device = self.losses.lower[0].device.type
        with torch.enable_grad(), torch.autocast(device, enabled=False):
            value = self.losses.lower_value()
            return filled(torch.autograd.grad(value, wanted, allow_unused=True), wanted)


def _once_only(gradients: Sequence[Tensor | None]) -> bool:
    """Whether the graph of these gradients contains a derivative that is not implemented."""
    waiting = [g.grad_fn for g in gradients if g is not None and g.grad_fn is not None]
    seen = set(waiting)
    while waiting:
        node = waiting.pop()
        if type(node).__name__ == "Error":  # torch's DelayedError, created by once_differentiable
            return True
        new = {other for other, _ in node.next_functions if other is not None} - seen
        seen |= new
        waiting += new
    return False


def all_finite(tensors: list[Tensor]) -> bool:
    """Whether the sum of every tensor is finite."""
    return bool(torch.stack([t.sum(dtype=wide(t.dtype)).isfinite() for t in tensors]).all())
