"""Training of matrices with orthonormal columns (Stiefel manifold), also by gossip."""

from __future__ import annotations

from collections.abc import Collection
from fnmatch import fnmatchcase
from typing import Literal

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice
from lightning_dopt._utils.products import matmul
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Field, Lane

Method = Literal["svd", "newton_schulz"]


def polar(x: Tensor, method: Method = "svd") -> Tensor:
    """Return the nearest matrix with orthonormal columns (rows, if ``x`` is wide): ``U V'`` for ``x = U S V'``.

    Args:
        x: A matrix; dtypes narrower than float32 are computed in float32.
        method: ``"svd"``, or ``"newton_schulz"``, which uses matrix products only and is faster on accelerators. It needs singular
            values between 0.1 and 1.7, as after a moderate step or for a mean of close matrices. If it does not converge, ``"svd"``
            is used.
    """
    if x.shape[0] < x.shape[1]:
        return polar(x.T, method).T
    y = x.to(torch.promote_types(x.dtype, torch.float32))
    result = _newton_schulz(y) if method == "newton_schulz" else None
    if result is None:
        u, _, vh = torch.linalg.svd(y, full_matrices=False)
        result = matmul(u, vh)
    return result.to(x.dtype)


def _newton_schulz(y: Tensor) -> Tensor | None:
    """Iterate ``y <- y (3 I - y'y) / 2``, which converges quadratically; return ``None`` if it does not converge."""
    eye = torch.eye(y.shape[1], dtype=y.dtype, device=y.device)
    bound = 8 * y.shape[0] ** 0.5 * torch.finfo(y.dtype).eps
    for _ in range(20):
        gap = eye - matmul(y.T, y)
        if float(gap.abs().amax()) <= bound:
            return y
        y = y + 0.5 * matmul(y, gap)
    return None


def tangent(x: Tensor, z: Tensor) -> Tensor:
    """Project ``z`` onto the tangent space at ``x``: ``z - x (x'z + z'x) / 2`` (transposed, if ``x`` is wide)."""
    if x.shape[0] < x.shape[1]:
        return tangent(x.T, z.T).T
    wide = torch.promote_types(z.dtype, torch.float32)
    point, vector = x.to(wide), z.to(wide)
    product = matmul(point.T, vector)
    return (vector - matmul(point, (product + product.T).mul(0.5))).to(z.dtype)


class Stiefel(Correction):
    """Keeps matrices orthonormal, ``X'X = I`` (``XX' = I`` if wide), on every rank after every step.

    Gradients of the matching parameters are projected onto the tangent space, before they are sent and again before the inner
    optimizer uses them. Parameters are projected back onto the manifold (:func:`polar`) before training, after each optimizer step,
    and after each sync. With ``order="awc"`` and SGD this is exactly ``X_i <- polar(sum_j W_ij X_j - lr tangent(X_i, d_i))``. With
    momentum or Adam the steps are not tangent to the manifold, and only the result is projected.

    * With a sync of the parameters only: Riemannian DSGD, with the same bias as DSGD.
    * After ``GradientTracking(form="semi")``: Riemannian gradient tracking, exact on heterogeneous data at a constant learning
      rate.
    * Before :class:`ConjugateGradient`: DRCGD.

    The mean of different replicas is not on the manifold: apply :func:`polar` to a mean model before you use it.

    Args:
        match: Pattern on parameter names; every match must be a matrix.
        method: How the projection is computed, see :func:`polar`.

    Raises:
        ValueError: an empty pattern, an unknown method, a match that is not a matrix, or no match; a plan with an outer optimizer,
            with gradient tracking after this correction, or with a correction for Euclidean space.

    Source: Chen, Garcia, Hong, Shahrampour, "Decentralized Riemannian Gradient Descent on the Stiefel Manifold",
    arXiv 2102.07091.
    """

    slots = frozenset({"parameters", "gradients"})

    def __init__(self, match: str = "*", method: Method = "svd") -> None:
        self.match = _checked_pattern("Stiefel", match)
        check_choice("Stiefel", "method", method, ("svd", "newton_schulz"))
        self.method: Method = method

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        if any(sync.outer is not None for sync in plan):
            raise RefusalError("Stiefel: an outer optimizer would leave the manifold, use outer=None")
        late = plan.corrections[plan.corrections.index(self) + 1 :]
        if any("gradients" in c.slots and not isinstance(c, Stiefel) for c in late):
            raise RefusalError("Stiefel: must come after corrections that send gradients, such as GradientTracking")
        for other in plan.corrections:
            if other.slots & {"parameters", "tracker"} and not isinstance(other, (Stiefel, ConjugateGradient)):
                raise RefusalError(
                    f"Stiefel: {other!r} adds gradients of different points, which is correct in Euclidean space only; use "
                    "GradientTracking(form='semi')"
                )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundStiefel(self, context)


class _BoundStiefel(BoundCorrection):
    slots = frozenset({"parameters", "gradients"})
    restarts = True

    def __init__(self, part: Stiefel, context: Context) -> None:
        self.method: Method = part.method
        self.parameters = context.parameters
        fields = [field for _, field in _matrices("Stiefel", part.match, context)]
        self.index = {field.name: k for k, field in enumerate(fields)}
        self.pending = torch.zeros(len(fields), dtype=torch.uint8)
        """Whether a message is pending, for each parameter."""
        self.lost = {field.name: torch.zeros_like(self.parameters[field.name].detach()) for field in fields}
        """Change by the projection after the last step, if a message was pending."""
        for name in self.index:
            if not self.parameters[name].is_meta:  # meta tensors have no values
                self._retract(name)

    def _retract(self, name: str) -> None:
        x = self.parameters[name].detach()
        x.copy_(polar(x, self.method))

    def on_gradient(self, names: Collection[str]) -> None:
        for name in self.index:
            p = self.parameters[name]
            if name in names and p.grad is not None:
                p.grad.copy_(tangent(p.detach(), p.grad))

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        for field in lane.fields:
            if slot == "parameters" and field.name in self.index:
                self.pending[self.index[field.name]] = 1

    def on_stepped(self) -> None:
        for name, k in self.index.items():
            x = self.parameters[name].detach()
            if self.pending[k]:
                self.lost[name].copy_(x)
            self._retract(name)
            if self.pending[k]:
                self.lost[name].sub_(x)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        for field in lane.fields:
            if field.name not in self.index:
                continue
            here = field.of(lane.live)
            if slot == "gradients":
                here.copy_(tangent(self.parameters[field.name].detach(), here))
                continue
            here.add_(self.lost[field.name].view_as(here))  # one projection for the step and the result together
            self.lost[field.name].zero_()
            self.pending[self.index[field.name]] = 0
            here.copy_(polar(here, self.method))

    def state(self) -> dict[str, Tensor]:
        return {"travelling": self.pending} | {f"lost.{name}": t for name, t in self.lost.items()}


class ConjugateGradient(Correction):
    """DRCGD: replaces gradients by conjugate directions, which ranks average with their neighbors.

    ``d <- g + b tangent(X, sum_j W_ij d_j)`` with the Riemannian gradient ``g`` at ``X``, and ``d = g`` in the first step. ``b
    = min(1, |g|^2 / |g_previous|^2)`` (Fletcher-Reeves, capped at 1) is computed for each matrix. With SGD without momentum and
    ``apply=Blocking(order="awc")`` for the parameters this is the method of the paper, ``X <- polar(sum_j W_ij X_j - lr d_i)``.
    ``combine=Repeated(K)`` on both syncs gives its ``K`` consensus steps. Gradients are not tracked: with a constant learning
    rate it converges to a neighborhood of the optimum, with rates that decay like ``1 / sqrt(k)`` to the optimum. It sends
    twice as many messages as gossip.

    The plan needs a ``Stiefel`` with the same pattern before it, and a ``Sync(what=Tracker(match))``.

    Args:
        match: Pattern on parameter names.

    Raises:
        ValueError: an empty pattern, or a plan that lacks ``Stiefel`` or the sync.

    Source: Chen et al., "Decentralized Riemannian Conjugate Gradient Method on the Stiefel Manifold",
    arXiv 2308.10547.
    """

    slots = frozenset({"tracker"})

    def __init__(self, match: str = "*") -> None:
        self.match = _checked_pattern("ConjugateGradient", match)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        before = plan.corrections[: plan.corrections.index(self)]
        if not any(isinstance(c, Stiefel) and c.match == self.match for c in before):
            raise RefusalError(f"{self!r}: needs Stiefel(match={self.match!r}) before it in the plan")
        trackers = [s for s in plan if s.what.slot == "tracker"]
        if len(trackers) != 1 or getattr(trackers[0].what, "match", "*") != self.match:
            raise RefusalError(f"{self!r}: needs a plan with one Sync(what=Tracker({self.match!r})), the same pattern")

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundConjugateGradient(self, context)


class _BoundConjugateGradient(BoundCorrection):
    slots = frozenset({"tracker"})
    restarts = True

    def __init__(self, part: ConjugateGradient, context: Context) -> None:
        self.parameters = context.parameters
        self.directions: dict[str, Tensor] = {}
        self.norms: dict[str, Tensor] = {}
        for lane, field in _matrices("ConjugateGradient", part.match, context):
            like = field.of(lane.live)
            self.directions[field.name] = torch.zeros_like(like, dtype=lane.message_dtype)
            self.norms[field.name] = torch.zeros(1, dtype=torch.float64, device=like.device)

    def on_gradient(self, names: Collection[str]) -> None:
        for name, d in self.directions.items():
            p = self.parameters[name]
            if name not in names or p.grad is None:
                continue
            norm, before = p.grad.double().square().sum(), self.norms[name]
            share = torch.where(before > 0, norm / before, 0.0).clamp_(max=1.0)  # without a previous gradient: restart
            p.grad.add_((tangent(p.detach(), d) * share.to(d.dtype)).to(p.grad.dtype))
            finite = torch.isfinite(norm)  # a step that loss scaling skips must not change the state
            before.copy_(torch.where(finite, norm, before))
            d.copy_(torch.where(finite, p.grad.to(d.dtype), d))

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        for field in lane.fields:
            field.of(message).copy_(self.directions[field.name])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        for field in lane.fields:
            self.directions[field.name].copy_(field.of(lane.live))

    def state(self) -> dict[str, Tensor]:
        return {
            f"{kind}.{name}": t
            for kind, tensors in (("d", self.directions), ("g", self.norms))
            for name, t in tensors.items()
        }


def _checked_pattern(owner: str, match: str) -> str:
    if not isinstance(match, str) or not match:
        raise RefusalError(f"{owner}(match={match!r}): must be a pattern such as '*' or 'head.*'")
    return match


def _matrices(owner: str, match: str, context: Context) -> list[tuple[Lane, Field]]:
    """Return the matching parameters with their lanes."""
    found = [(lane, f) for lane in context.lanes for f in lane.fields if fnmatchcase(f.name, match)]
    if not found:
        raise RefusalError(f"{owner}(match={match!r}): matches none of the trainable parameters")
    for _, field in found:
        if len(field.shape) != 2:
            raise RefusalError(
                f"{owner}(match={match!r}): {field.name!r} of shape {tuple(field.shape)} is not a matrix, use a pattern that "
                "matches matrices only"
            )
    return found
