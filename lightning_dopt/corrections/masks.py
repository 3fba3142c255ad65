"""Sparse training: only selected elements of the parameters are trained and sent, the others are frozen."""

from __future__ import annotations

import math
from collections.abc import Collection
from fnmatch import fnmatchcase

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.corrections.ascend import Ascend
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.corrections.control_variate import fields, index, numbered, zeros
from lightning_dopt.corrections.loss_weights import LossWeights
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Lane, real
from lightning_dopt.sync.apply import Blocking

_STEPS_CHECKED = 4096  # number of steps of a schedule that are checked


class NeuronMask(Correction):
    """Trains only the largest weights of each neuron, selected once at the start.

    In each row of a tensor with two or more dimensions (the incoming weights of an output unit), the fraction ``ratio`` with the
    largest magnitude is trained. Vectors such as biases are trained completely. Syncs of parameters and gradients send only the
    selected elements, without indices, with any codec and topology. Momentum and weight decay do not change the other elements.
    Replicas must start from equal weights, which a strategy ensures.

    Args:
        ratio: Fraction of each neuron's weights, in (0, 1]; rounded half up, at least one weight.

    Raises:
        ValueError: ``ratio`` outside (0, 1]; syncs of a part of the parameters, or with an ``apply`` other than ``Blocking()``;
            corrections other than :class:`Ascend` and :class:`LossWeights`.

    Source: after Zhang et al., "Proactive Gradient Conflict Mitigation in Multi-Task Learning: A Sparse Training
    Perspective", arXiv 2411.18615, with the selection rule "largest weights of each neuron".
    """

    def __init__(self, ratio: float = 0.1) -> None:
        self.ratio = check_float("NeuronMask", "ratio", ratio, 0.0, 1.0, open_low=True)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        check_masked(self, plan)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        bound = _BoundMask(context, [self._positions(lane) for lane in context.lanes])
        for k in range(len(context.lanes)):
            bound.freeze(k)
        return bound

    def _positions(self, lane: Lane) -> Tensor:
        chosen = []
        for field, values in zip(lane.fields, lane.views(lane.live), strict=True):
            rows = values.detach().reshape(values.shape[0], -1) if values.dim() > 1 else values.detach().reshape(-1, 1)
            kept = rows.abs().sort(dim=1, descending=True, stable=True).indices[:, : count(self.ratio, rows.shape[1])]
            start = torch.arange(rows.shape[0], device=values.device)[:, None] * rows.shape[1] + field.offset
            chosen.append((kept + start).reshape(-1))
        return torch.cat(chosen).sort().values


class FisherMask(Correction):
    """FISH mask: trains only the elements with the largest squared gradients (empirical Fisher information).

    The scores are the sums of squared mini-batch gradients since the last selection. The plan's sync of ``what="tracker"``
    averages them over the ranks, uncompressed. Each time it is due, all ranks select the same ``k`` elements. Before the first
    selection nothing is trained. Syncs of parameters and gradients send the ``k`` elements without indices (``4 k`` bytes with
    an exact codec), with any codec. Momentum and weight decay do not change the other elements. When the selection changes,
    anchors, outer optimizers and codec memories are reset.

    Args:
        ratio: Fraction of the elements of each flat buffer (one per dtype) to train, in (0, 1]; ``k`` is rounded half up and
            at least 1.
        always: Pattern on the names of parameters that are always selected, such as a new classifier; they count towards ``k``.

    Raises:
        ValueError: an argument out of range; a plan without exactly one sync of the tracker, over the complete graph, as its last
            sync; a sync of the tracker that is due when the parameters are not; a sparse topology if the selection changes; syncs
            of a part of the parameters, or with an ``apply`` other than ``Blocking()``; corrections other than :class:`Ascend`
            and :class:`LossWeights`; when training starts, more elements in ``always`` than are selected.

    Source: Sung, Nair, Raffel, "Training Neural Networks with Fixed Sparse Masks", arXiv 2111.09839.
    """

    slots = frozenset({"tracker"})

    def __init__(self, ratio: float = 0.005, always: str | None = None) -> None:
        self.ratio = check_float("FisherMask", "ratio", ratio, 0.0, 1.0, open_low=True)
        if always is not None and not always:
            raise RefusalError("FisherMask(always=''): must be a pattern such as 'classifier.*', or None")
        self.always = always

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        check_masked(self, plan)
        trackers = [s for s in plan if s.what.slot == "tracker"]
        if len(trackers) != 1 or trackers[0] is not plan.syncs[-1] or getattr(trackers[0].what, "match", "") != "*":
            raise RefusalError(
                "FisherMask: needs one sync of what='tracker', the last of the plan; use plans.fish_mask()"
            )
        for sync in plan:
            if sync.when.measured or sync.when.in_rounds:
                raise RefusalError(
                    f"FisherMask: needs schedules that are known in advance, got {sync.when!r} for {sync.label!r}"
                )
            if sync.what.slot == "parameters" and any(not sync.when.due(t) for t in self._choices(plan)[1:]):
                raise RefusalError(
                    f"FisherMask: selects elements in steps where {sync.label!r} is not due, so replicas would differ; use "
                    "a schedule that is due only when the parameters are"
                )

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        if not plan.syncs[-1].topology.is_mean(n):
            raise RefusalError(
                "FisherMask: all ranks must select the same elements, use topology=Complete() for the tracker"
            )
        sparse = [s for s in plan if not s.topology.is_mean(n)]
        if sparse and len(self._choices(plan)) > 1:
            raise RefusalError(
                f"FisherMask: over {sparse[0].topology!r} replicas differ when the selection changes; select once, with Until"
            )

    def _choices(self, plan: PlanLike) -> list[int]:
        return [t for t in range(1, _STEPS_CHECKED + 1) if plan.syncs[-1].when.due(t)]

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        sizes = [count(self.ratio, lane.numel) for lane in context.lanes]
        always = [
            [f for f in lane.fields if self.always is not None and fnmatchcase(f.name, self.always)]
            for lane in context.lanes
        ]
        for size, chosen in zip(sizes, always, strict=True):
            needed = sum(f.numel for f in chosen)
            if needed > size:
                raise RefusalError(
                    f"FisherMask(always={self.always!r}): has {needed} elements, must have at most the {size} selected"
                )
        return _BoundFisher(context, sizes, [[(f.offset, f.offset + f.numel) for f in fs] for fs in always])


class _BoundMask(BoundCorrection):
    def __init__(self, context: Context, positions: list[Tensor]) -> None:
        self.context, self.positions = context, positions
        self.outside = [torch.ones_like(lane.live, dtype=torch.bool) for lane in context.lanes]
        self.frozen = [lane.live.detach().clone() for lane in context.lanes]

    def freeze(self, k: int) -> None:
        """Freeze all elements of lane ``k`` that are not selected, at their current values."""
        self.outside[k].fill_(True).index_fill_(0, self.positions[k], False)
        self.frozen[k].copy_(self.context.lanes[k].live)

    def on_gradient(self, names: Collection[str]) -> None:
        for field, outside in fields(self.context.lanes, self.outside, names):
            gradient = self.context.parameters[field.name].grad
            if gradient is not None:
                gradient.masked_fill_(outside, 0.0)
        # Only the optimizer's update is undone, so what the user's code has written stays.
        for field, frozen in fields(self.context.lanes, self.frozen, names):
            frozen.copy_(real(self.context.parameters[field.name].detach()))

    def on_stepped(self) -> None:
        for lane, outside, frozen in zip(self.context.lanes, self.outside, self.frozen, strict=True):
            lane.live.copy_(torch.where(outside, frozen, lane.live))

    def state(self) -> dict[str, Tensor]:
        return numbered(positions=self.positions, outside=self.outside, frozen=self.frozen)


class _BoundFisher(_BoundMask):
    slots = frozenset({"tracker"})
    temporaries = 4  # the ranking, sorted, and its int64 positions

    def __init__(self, context: Context, sizes: list[int], always: list[list[tuple[int, int]]]) -> None:
        lanes = context.lanes
        super().__init__(
            context, [torch.arange(k, device=lane.live.device) for k, lane in zip(sizes, lanes, strict=True)]
        )
        self.always, self.scores = always, zeros(lanes)
        self.changed = False
        for k, lane in enumerate(lanes):
            if sizes[k] == lane.numel:  # all elements are selected from the start
                self.freeze(k)

    def on_gradient(self, names: Collection[str]) -> None:
        for field, score in fields(self.context.lanes, self.scores, names):
            gradient = self.context.parameters[field.name].grad
            if gradient is not None:
                score.add_(gradient.detach().to(score.dtype).square())
        super().on_gradient(names)

    def publish(self, slot: str, lane: Lane, message: Tensor) -> None:
        message.copy_(self.scores[index(self.context.lanes, lane)])

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        k = index(self.context.lanes, lane)
        self.scores[k].zero_()
        ranking = lane.live.nan_to_num()
        for start, end in self.always[k]:
            ranking[start:end] = torch.inf
        best = ranking.sort(descending=True, stable=True).indices[: self.positions[k].numel()]  # the same on all ranks
        self.positions[k].copy_(best.sort().values)
        self.freeze(k)
        self.changed = True

    def rechosen(self) -> bool:
        changed, self.changed = self.changed, False
        return changed

    def state(self) -> dict[str, Tensor]:
        return super().state() | numbered(scores=self.scores)


def count(ratio: float, d: int) -> int:
    """Return ``ratio * d`` rounded half up, and at least 1 if ``d`` is."""
    return min(d, max(1, math.floor(ratio * d + 0.5)))


def check_masked(mask: Correction, plan: PlanLike) -> None:
    """Check that the plan sends and changes selected elements only.

    Raises:
        ValueError: see :class:`NeuronMask` and :class:`FisherMask`.
    """
    name = type(mask).__name__
    for sync in plan:
        if sync.what.slot not in ("parameters", "gradients"):
            continue
        if getattr(sync.what, "match", "") != "*" or sync.apply != Blocking():
            raise RefusalError(f"{name}: needs syncs of all parameters with apply=Blocking(), got {sync!r}")
    others = [c for c in plan.corrections if not isinstance(c, (Ascend, LossWeights)) and c is not mask]
    if others:
        raise RefusalError(f"{name}: works with Ascend and LossWeights, not with {others[0]!r}")
