"""Moves buckets of gradients from hop to hop, so that a second phase travels while backward still computes.

A hop is one transfer: the mean within a machine, or a phase between machines. Each wait follows from the sizes and the order of
the buckets, and never from a rank's own clock. So all ranks launch in one order across all communicators, as NCCL demands.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from lightning_dopt.comm.world import Comm
from lightning_dopt.engine.convoy import Convoy, HeldExchange
from lightning_dopt.engine.lane_runner import LaneRunner


@dataclass
class _Travelling:
    lane: LaneRunner
    behind: int = 0
    """The gradients that have been sent since its present hop began."""

    launched: int | None = None
    """The gradients of all buckets in the launch of that hop; ``None`` while the convoy holds it."""

    def note_launch(self) -> None:
        """Look whether the present hop has begun."""
        pending = self.lane.flights[-1].pending
        if isinstance(pending, HeldExchange):
            self.launched = None if pending.joined is None else pending.numel
        else:
            self.launched = self.lane.lane.numel

    def is_due(self, lag: float) -> bool:
        """Return whether the hop has had its time. If it takes longer, the link is slower than backward, and busy meanwhile."""
        is_inside = self.lane.channel.begins_inside and self.lane.flights[-1].is_on_first_hop
        return is_inside or (self.launched is not None and self.behind >= max(self.launched / 2, lag))


class Hops:
    """The buckets of one step that have not yet begun their last hop between machines.

    Args:
        convoy: Holds small exchanges back.
        lag: The gradients that backward computes during a round trip, the same on all ranks.
    """

    def __init__(self, convoy: Convoy, lag: float = 0.0) -> None:
        self._convoy = convoy
        self._lag = lag
        self._travelling: list[_Travelling] = []

    def before_send(self, lane: LaneRunner) -> Comm[None]:
        """Advance the earlier buckets now if they take short sums within the machine, which would queue behind this bucket."""
        if lane.channel.transfers.sums_in is not None:
            yield from self._advance_earlier(lane)

    def after_send(self, lane: LaneRunner) -> Comm[None]:
        """Advance the earlier buckets, unless :meth:`before_send` has, and begin to follow this one."""
        if lane.channel.transfers.sums_in is None:
            yield from self._advance_earlier(lane)
        self._travelling.append(_Travelling(lane))
        self._travelling = [each for each in self._travelling if _has_more_to_send(each.lane)]
        for each in self._travelling:
            each.note_launch()

    def _advance_earlier(self, lane: LaneRunner) -> Comm[None]:
        """Start the next hop of those that are due."""
        # The newest has the shortest wait, and then keeps the link busy during the longer ones.
        for earlier in reversed(self._travelling):
            if earlier.launched is not None:
                earlier.behind += lane.lane.numel
            if earlier.is_due(self._lag):
                earlier.behind = 0
                yield from earlier.lane.flights[-1].advance()
                yield from earlier.lane.leave_site()
                self._convoy.depart_if_full()


def complete(lanes: Sequence[LaneRunner], convoy: Convoy) -> Comm[None]:
    """After backward, start all remaining hops, and decode each bucket while later ones still travel."""
    for lane in lanes:
        yield from lane.leave_site()
        convoy.depart_if_full()
    convoy.depart()
    while sending := [lane for lane in lanes if _has_more_to_send(lane)]:
        for lane in sending:
            yield from lane.flights[-1].advance()
            yield from lane.leave_site()
            convoy.depart_if_full()
        convoy.depart()
    flights = [lane.flights[-1] for lane in lanes if _may_advance(lane)]
    for k, flight in enumerate(flights):
        yield from flight.advance()
        # A gather within the machine needs memory for a whole bucket, so at most two are pending.
        if k > 0:
            yield from flights[k - 1].finish()


def _may_advance(lane: LaneRunner) -> bool:
    # Messages with checksums are left to the sync's runner, which undoes the memories if one is damaged.
    return bool(lane.flights) and not (lane.channel.checksum or lane.channel.sends_serially)


def _has_more_to_send(lane: LaneRunner) -> bool:
    """Return whether a bucket starts another transfer between machines after its present hop."""
    if not lane.flights or lane.flights[-1].is_complete:
        return False
    flight = lane.flights[-1]
    channel = lane.channel
    if channel.begins_inside and flight.is_on_first_hop:
        return True
    slow_hops_begun = flight.done + 1 - channel.begins_inside
    return _may_advance(lane) and slow_hops_begun < flight.hops - 2 * channel.fast_hops
