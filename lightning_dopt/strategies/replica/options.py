"""Read and check those options of :class:`ReplicaStrategy` that depend on each other, or on the number of ranks."""

from __future__ import annotations

from typing import TYPE_CHECKING

from lightning_dopt import plans
from lightning_dopt._utils.part import as_part
from lightning_dopt.comm.leave_out import make_leave_out
from lightning_dopt.comm.links import make_links
from lightning_dopt.engine.late import check_late
from lightning_dopt.engine.lost_peers import check_links
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.strategies.replica.pacer import check_pace
from lightning_dopt.sync.two_levels import check_fixed_ranks

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy


def given_plan(owner: str, syncs: tuple[Sync | Plan, ...], plan: Plan | str | None) -> Plan:
    """Return the plan that the user has given: as syncs, as one positional argument, or by keyword."""
    if syncs and plan is not None:
        raise RefusalError(f"{owner}(plan=...): give the syncs either one by one or as a plan, not both")
    if len(syncs) == 1 and not isinstance(syncs[0], Sync):
        plan = syncs[0]
        syncs = ()
    if plan is None:
        return Plan(syncs)  # type: ignore[arg-type]
    return as_part(owner, "plan", plan, Plan, plans.published())


def check_tolerance(strategy: ReplicaStrategy) -> None:
    """Refuse options for slow and lost ranks that cannot work with any number of ranks."""
    name = type(strategy).__name__
    check_fixed_ranks(strategy.plan, strategy.may_miss_ranks)
    # These two are called only for their checks.
    make_links(0, 1, strategy.on_lost_peer, _patience_of_links(strategy), strategy.rest, name)
    make_leave_out(name, strategy.leave_out, strategy.patience, 1, strategy.on_lost_peer)
    if strategy.leave_out and strategy.pace is not None:
        raise RefusalError(
            f"{name}(leave_out={strategy.leave_out}, pace={strategy.pace!r}): both let slow ranks skip steps; use one of them"
        )


def check_ranks(strategy: ReplicaStrategy) -> None:
    """Refuse options that do not suit the ranks of the Trainer."""
    name = type(strategy).__name__
    size = strategy.num_nodes * strategy.num_processes
    strategy.plan.check(size)
    check_late(strategy.plan, strategy.leave_out)
    check_pace(name, strategy.pace, strategy.plan, size)
    make_leave_out(name, strategy.leave_out, strategy.patience, size, strategy.on_lost_peer)
    links = make_links(0, size, strategy.on_lost_peer, _patience_of_links(strategy), strategy.rest, name)
    if links is not None:
        check_links(strategy.plan, size, links)


def _patience_of_links(strategy: ReplicaStrategy) -> float | None:
    # With leave_out, the option says when a rank is late, and suspends no link.
    if strategy.leave_out:
        return None
    return strategy.patience


def as_text(strategy: ReplicaStrategy) -> str:
    """Return the options that must be equal on all ranks."""
    options = {
        "buffers": strategy.buffer_policy,
        "evaluate": strategy.evaluate,
        "clock": strategy.clock_index,
        "pace": strategy.pace,
        "leave_out": strategy.leave_out,
        "sync_dist": strategy.sync_dist,
    }
    return ", ".join([repr(strategy.plan), *(f"{name}={value!r}" for name, value in options.items())])
