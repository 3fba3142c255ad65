"""Corrections that combine the gradients of one batch at two points: gradient regularization and variance reduction."""

from __future__ import annotations

from collections.abc import Collection, Iterator

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.corrections.ascend import Ascend
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, gradients, index, numbered, zeros
from lightning_dopt.corrections.loss_weights import LossWeights
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane, real


def check_first(correction: Correction, plan: PlanLike) -> None:
    """Check that no other correction changes the gradients before this one, or takes the second pass, too.

    Raises:
        ValueError: there is one.
    """
    name = type(correction).__name__
    first, *others = [c for c in plan.corrections if not isinstance(c, (Ascend, LossWeights))]
    if first is not correction:
        raise RefusalError(f"{name}: needs the gradients of the loss; put it before {first!r} in the corrections")
    for other in others:
        if other.second_pass:
            raise RefusalError(f"{name}: takes the second pass of a step, which {other!r} needs, too; use one of them")


def check_reference(correction: Correction, plan: PlanLike, n: int) -> None:
    """Check that each sync of ``"reference"`` averages all gradients over all ranks.

    Raises:
        ValueError: it does not.
    """
    for sync in (s for s in plan if s.what.slot == "reference"):
        if getattr(sync.what, "match", "*") != "*" or not sync.topology.is_mean(n):
            raise RefusalError(
                f"{type(correction).__name__}: needs the mean of all gradients, use Sync(what='reference') over Complete()"
            )


def publish_gradients(context: Context, lane: Lane, message: Tensor) -> None:
    """Write the gradients of a lane's parameters into a message, and zeros for parameters without one."""
    for field, part in zip(lane.fields, lane.views(message), strict=True):
        gradient = context.parameters[field.name].grad
        part.zero_() if gradient is None else part.copy_(real(gradient.to_dense()))


class GradientRegularization(Correction):
    """Adds ``gamma / 2 |g|^2`` to the loss by a finite difference: the optimizer sees ``g + gamma (g' - g) / eps``.

    ``g'`` is the gradient at ``x + eps g``, from a second pass on the same batch with the same dropout masks. With
    ``gamma = eps`` this is :class:`SAM` without its normalization.

    Each rank regularizes the gradient of its own batch, without a message. With ``Sync(what="reference")`` in the plan all ranks
    move along the mean ``g``, which takes one more all-reduce and equals one process with all batches.

    Args:
        gamma: Weight of the penalty, above 0.
        eps: Step of the difference, not 0. Positive values give the forward difference, which the paper recommends; negative
            ones the backward difference.

    Raises:
        ValueError: an argument out of range, or a place behind other corrections; when training starts, manual optimization,
            accumulated gradients or loss scaling.

    Source: Karakida et al., "Understanding Gradient Regularization in Deep Learning: Efficient Finite-Difference Computation and
    Implicit Bias", arXiv 2210.02720.
    """

    slots = frozenset({"reference"})
    second_pass = True
    tolerates_loss = tolerates_rest = True

    def __init__(self, gamma: float, eps: float) -> None:
        self.gamma = check_float("GradientRegularization", "gamma", gamma, 0.0, open_low=True, open_high=True)
        self.eps = check_float("GradientRegularization", "eps", eps, -torch.inf, open_low=True, open_high=True)
        if eps == 0:
            raise RefusalError("GradientRegularization(eps=0): a finite difference needs a step, such as eps=gamma")

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        check_first(self, plan)
        if any(s.what.slot == "reference" and (s.when.period != 1 or not s.when.due(1)) for s in plan):
            raise RefusalError(
                "GradientRegularization: a sync of what='reference' must run in every step, when=Every(1)"
            )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        check_reference(self, plan, n)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundRegularization(self.gamma, self.eps, context)


class VarianceReduction(Correction):
    """Hybrid variance reduction (STORM): the optimizer sees ``v = g(x) + (1 - a) (v - g(x_old))``, and ``v = g`` at first.

    Both gradients are of the same batch, with the same dropout masks; ``x_old`` are the weights of the step before. Unlike
    momentum, ``v`` does not lag: with full batches it is the gradient. Later corrections, such as tracking, see ``v``.

    Args:
        weight: Weight ``a`` of the new gradient, in (0, 1].
        offset: Steps until the weight has halved, ``a_t = a / (1 + t / offset)``; ``None`` keeps it constant.

    Raises:
        ValueError: an argument out of range, or a place behind other corrections; when training starts, manual optimization,
            accumulated gradients or loss scaling.

    Source: Cutkosky and Orabona, "Momentum-Based Variance Reduction in Non-Convex SGD", arXiv 1905.10018.
    """

    second_pass = True
    tolerates_loss = tolerates_rest = True

    def __init__(self, weight: float = 0.1, offset: float | None = None) -> None:
        self.weight = check_float("VarianceReduction", "weight", weight, 0.0, 1.0, open_low=True)
        self.offset = (
            offset if offset is None else check_float("VarianceReduction", "offset", offset, 0.0, open_low=True)
        )

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        check_first(self, plan)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundVarianceReduction(self.weight, self.offset, context)


class BoundExcursion(BoundCorrection):
    """Moves the weights to take a gradient elsewhere, and puts them back before the step."""

    context: Context
    home: list[Tensor]
    """The weights of each lane that the step starts from."""
    moved = False

    def perturb(self, names: Collection[str]) -> None:
        """Keep the weights, which a subclass then moves."""
        self.moved = True
        for lane, home in zip(self.context.lanes, self.home, strict=True):
            home.copy_(lane.live)

    def restore(self, names: Collection[str]) -> None:
        """See :class:`BoundCorrection`."""
        if self.moved:
            self.moved = False
            for lane, home in zip(self.context.lanes, self.home, strict=True):
                lane.live.copy_(home)

    def scratch(self) -> list[Tensor]:
        """See :class:`BoundCorrection`."""
        return self.home


class _TwoPoints(BoundExcursion):
    """Keeps the weights and gradients of the first pass while the second one runs."""

    passes = 2
    compares_passes = True

    def __init__(self, context: Context) -> None:
        self.context = context
        self.home, self.first = zeros(context.lanes), zeros(context.lanes)

    def of(self, flats: list[Tensor], names: Collection[str]) -> Iterator[Tensor]:
        """Iterate over the slices of flat buffers that belong to the named parameters."""
        return (part for _, part in fields(self.context.lanes, flats, names))

    def weights(self, names: Collection[str]) -> Iterator[Tensor]:
        """Iterate over the named parameters, in the order of :meth:`of`."""
        return self.of([lane.live for lane in self.context.lanes], names)

    def perturb(self, names: Collection[str]) -> None:
        super().perturb(names)
        for lane, first in zip(self.context.lanes, self.first, strict=True):
            publish_gradients(self.context, lane, first)

    def scratch(self) -> list[Tensor]:
        return self.home + self.first


class _BoundRegularization(_TwoPoints):
    slots = GradientRegularization.slots

    def __init__(self, gamma: float, eps: float, context: Context) -> None:
        super().__init__(context)
        self.gamma, self.eps = gamma, eps
        self.direction = self.first

    def prepare(self, slot: str, lanes: list[Lane]) -> None:
        self.direction = [lanes[index(lanes, lane)].live for lane in self.context.lanes]

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        publish_gradients(self.context, lane, message)

    def perturb(self, names: Collection[str]) -> None:
        super().perturb(names)
        for weight, direction in zip(self.weights(names), self.of(self.direction, names), strict=True):
            weight.add_(direction, alpha=self.eps)

    def on_gradient(self, names: Collection[str]) -> None:
        for second, first in gradients(self.context, self.first, names):
            second.copy_(first.lerp(second.to(first.dtype), self.gamma / self.eps))


class _BoundVarianceReduction(_TwoPoints):
    def __init__(self, weight: float, offset: float | None, context: Context) -> None:
        super().__init__(context)
        self.weight, self.offset = weight, offset
        self.old = [lane.live.detach().to(lane.message_dtype, copy=True) for lane in context.lanes]
        self.estimate = zeros(context.lanes)
        self.places = {name: k for k, name in enumerate(context.parameters)}
        self.steps = torch.zeros(len(self.places), dtype=torch.int64)
        """Estimates so far, for each parameter: steps may be skipped, and optimizers may take turns."""

    def perturb(self, names: Collection[str]) -> None:
        super().perturb(names)
        for weight, old in zip(self.weights(names), self.of(self.old, names), strict=True):
            weight.copy_(old)

    def restore(self, names: Collection[str]) -> None:
        if self.moved:  # the engine checks the last gradients only, so they must show what is not finite in the first
            for field, first in fields(self.context.lanes, self.first, names):
                p = self.context.parameters[field.name]
                if p.grad is not None:
                    p.grad = p.grad.to_dense()
                    real(p.grad).add_(first * 0.0)
        super().restore(names)

    def on_gradient(self, names: Collection[str]) -> None:
        places = [self.places[name] for name in names]
        done = int(self.steps[places[0]])
        weight = self.weight / (1.0 + done / (self.offset or torch.inf)) if done else 1.0
        self.steps[places] += 1
        pairs = gradients(self.context, self.estimate, names)
        for (gradient, estimate), first in zip(pairs, self.of(self.first, names), strict=True):
            gradient.copy_(estimate.sub_(gradient).mul_(1.0 - weight).add_(first))
        for old, now in zip(self.of(self.old, names), self.weights(names), strict=True):
            old.copy_(now)

    def state(self) -> dict[str, Tensor]:
        return numbered(old=self.old, estimate=self.estimate) | {"steps": self.steps}
