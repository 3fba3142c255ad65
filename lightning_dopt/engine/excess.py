"""Warnings where a plan sends more than an uncompressed all-reduce would."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from torch import Tensor

from lightning_dopt._utils import user_code
from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.world import World
from lightning_dopt.engine.channel import Channel
from lightning_dopt.engine.sync_runner import SyncRunner
from lightning_dopt.plan import Plan

_ROUNDS = 32
"""Rounds of a changing graph over which its messages are averaged, at most."""
_HEADER = 16
"""Bytes by which the scale of a few values may exceed what their packing saves."""
_MARGIN = 1.02
"""Buckets round their bytes up, so a plain all-reduce may count a few more than DDP's."""


def warn_of_excess(runners: Iterable[SyncRunner], size: int) -> None:
    """Say which syncs send more bytes than an all-reduce of the same tensors without a codec would."""
    for runner in runners:
        costs = [lane.channel.at(0).costs() for lane in runner.lanes]
        sent = sum(compressed for compressed, _ in costs)
        plain = sum(uncompressed for _, uncompressed in costs)
        if sent > plain + _HEADER:
            user_code.warn(
                f"Sync(codec={runner.sync.codec!r}): with {size} ranks each sends {sent:,} B per round, more than {plain:,} B "
                "without a codec; use codec=ErrorFeedback(...) with transport='auto', or no codec"
            )


def warn_of_crossing(plan: Plan, runners: Iterable[SyncRunner], world: World, parameters: Mapping[str, Tensor]) -> None:
    """Warn if the ranks of the first machine send more over its link than DDP would, because each sends its own copy."""
    if not 1 < world.per_machine < world.size or plan.within > 1:
        return
    sent = 0.0
    for runner in runners:
        rate = runner.sync.when.rate or 0.0
        sent += rate * sum(_leaving(lane.channel.at(0), world) for lane in runner.lanes)
    by_ddp = all_reduce_bytes(sum(parameter.nbytes for parameter in parameters.values()), world.size)
    if sent > _MARGIN * by_ddp:
        user_code.warn(
            f"each of a machine's {world.per_machine} ranks sends over its link, together {sent / by_ddp:.2f} times as much as "
            "with DDP; within='auto' makes them one replica, which sends each message once"
        )


def _leaving(channel: Channel, world: World) -> float:
    """Return the bytes that leave the first machine in a round; 0 for channels that know of sites."""
    if channel.world is not world or channel.begins_inside:
        return 0.0
    n = world.size
    local = world.per_machine
    if channel.transport == "neighbors":
        topology = channel.sync.topology
        rounds = range(min(topology.period(n) or _ROUNDS, _ROUNDS))
        receivers = [j for round_ in rounds for rank in range(local) for j in topology.receivers(n, rank, round_)]
        messages = sum(j >= local for j in receivers) / len(rounds)
    elif channel.transport == "two_phase":
        messages = 2 * local * (n - local) / n
    elif channel.transport == "all_gather":
        messages = n - 1
    else:
        messages = 2 * (n - 1) / n
    return channel.exchanges * messages * channel.nbytes
