"""The form of a plan that runs between machines: a mean of the gradients within each, then its syncs over ``Hierarchical``."""

from __future__ import annotations

import copy
from collections.abc import Sequence
from typing import TYPE_CHECKING

from lightning_dopt.combine import Contribution, MajorityVote, MeanOfSenders, Mixing
from lightning_dopt.compress import Adaptive, LowRank
from lightning_dopt.compress.memory import ErrorFeedback, as_compressor
from lightning_dopt.corrections import ClipLocal
from lightning_dopt.errors import RefusalError
from lightning_dopt.sync.apply import Blocking
from lightning_dopt.sync.what import Gradients
from lightning_dopt.topology import Complete, Hierarchical, Sites, Topology

if TYPE_CHECKING:
    from lightning_dopt.plan import Plan, Sync

_BUCKETS = 8
"""The last bucket of gradients travels after backward, so it should have no more than this part of them."""
_SMALLEST_MB = 0.25
_MB_FOR_EACH_RANK = 0.1
"""A machine sends a part of a bucket to each rank of the others. Smaller ones cost more in calls than their overlap saves."""


def over(sync: Sync, topology: Topology) -> Sync:
    """Return a copy of a sync with another topology."""
    same = copy.copy(sync)
    same.topology = topology
    return same


def ranks_per_replica(syncs: Sequence[Sync]) -> int:
    """Return the ranks of a machine if the syncs have this form, and otherwise 1."""
    if not syncs or not isinstance(syncs[0].topology, Sites):
        return 1
    mean, *others = syncs
    size = syncs[0].topology.size
    averages_all = mean.what.slot == "gradients" and mean.what.match == "*" and mean.codec.exact
    are_between = all(isinstance(sync.topology, Hierarchical) and sync.topology.local == size for sync in others)
    return size if averages_all and are_between else 1


def between_machines(sync: Sync) -> Sync:
    """Return a sync over ``Hierarchical`` as the machines see it."""
    assert isinstance(sync.topology, Hierarchical)
    return over(sync, sync.topology.between)


def across(plan: Plan, within: int) -> list[Sync]:
    """Return the syncs of a plan between machines with ``within`` ranks each.

    Raises:
        ValueError: the plan cannot run so.
    """
    obstacle = _obstacle(plan)
    if obstacle:
        raise RefusalError(f"within={within}: {obstacle}; use within=1")
    one_sender = bool(plan.corrections) or not all(map(_travels_in_shares, plan))
    return [over(sync, Hierarchical(within, sync.topology, one_sender=one_sender)) for sync in plan]


def check_fixed_ranks(plan: Plan, may_miss_ranks: bool) -> None:
    """Refuse options for slow and lost ranks if the ranks of a machine act as one."""
    if plan.has_one_sender and may_miss_ranks:
        raise RefusalError(
            f"within={plan.within}: needs all ranks in every step; use within=1, or remove on_lost_peer, patience, leave_out "
            "and pace"
        )


def _obstacle(plan: Plan) -> str:
    if not plan.syncs:
        return "the plan sends nothing between machines"
    for sync in plan:
        if isinstance(sync.topology, Hierarchical | Sites):
            return f"{sync.topology!r} groups the ranks already"
        if isinstance(sync.combine, Contribution) and sync.combine.errors != "none":
            return f"{sync.combine!r} weighs each rank by the errors on its own data"
    return ""


def _travels_in_shares(sync: Sync) -> bool:
    """Return whether a sync is a round like DiLoCo's, in which each rank of a machine can compress and send a share."""
    compressor, _ = as_compressor(sync.codec)
    is_round = sync.signal == "delta" and sync.outer is not None and not sync.apply.needs_own
    is_mean = sync.topology == Complete() and sync.combine == Mixing() and sync.transport == "auto"
    return is_round and is_mean and not (compressor.layerwise or compressor.adaptive)


def divides_gradients(sync: Sync) -> bool:
    """Return whether each rank of a machine can code a share of these gradients, and the method stays the same."""
    compressor, memory = as_compressor(sync.codec)
    is_by_element = compressor.exact or compressor.every_element
    needs_whole_tensors = compressor.layerwise or compressor.adaptive or bool(compressor.codecs)
    has_shares = (is_by_element and not needs_whole_tensors) or isinstance(compressor, Adaptive) or has_factors(sync)
    has_plain_memory = memory is None or type(memory) is ErrorFeedback
    return has_shares and has_plain_memory and sync.combine == Mixing()


def has_factors(sync: Sync) -> bool:
    """Return whether a sync sends low ranks like those of ``adaptive_ddp``, which ranks can divide by rows."""
    compressor, _ = as_compressor(sync.codec)
    return type(compressor) is LowRank and compressor.rounds_sums and not compressor.transpose


def quantized_bucket_mb(nbytes: int, other_ranks: int) -> float:
    """Return the size of the buckets in which so many bytes of gradients are quantized for the ranks of other machines."""
    size = max(nbytes / _BUCKETS / 1e6, _MB_FOR_EACH_RANK * other_ranks, _SMALLEST_MB)
    return min(round(size, 2), Gradients().bucket_mb)


def keeps_replicas_equal(plan: Plan) -> bool:
    """Return whether all ranks take the same step, by a rule that does not depend on which ranks there are."""
    if not plan.syncs or not all(each.directs or isinstance(each, ClipLocal) for each in plan.corrections):
        return False
    for sync in plan:
        is_step = sync.what.slot == "gradients" or sync.signal == "delta"
        in_every_step = sync.when.period == 1 and sync.apply == Blocking()
        # A robust rule, such as the median, needs the single ranks.
        is_mean = sync.topology == Complete() and type(sync.combine) in (Mixing, MajorityVote, MeanOfSenders)
        if not (is_step and in_every_step and is_mean):
            return False
    # Parameters that no sync selects are each rank's own.
    patterns = {sync.what.match for sync in plan}
    return "*" in patterns or any(f"!{pattern}" in patterns for pattern in patterns)
