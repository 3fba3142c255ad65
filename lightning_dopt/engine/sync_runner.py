"""Runs one sync: the rounds of all of its lanes."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from torch import Tensor

from lightning_dopt.comm.world import Comm, SyncError
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.packed import Packed
from lightning_dopt.plan import Sync


class SyncRunner:
    """Sends and applies the rounds of a sync.

    Args:
        sync: What to do.
        label: Its name in the ledger, in errors and in checkpoints.
        lanes: One runner for each message of a round.
    """

    def __init__(self, sync: Sync, label: str, lanes: list[LaneRunner]) -> None:
        self.sync = sync
        self.label = label
        self.lanes = lanes
        self.rounds = 0
        """Number of rounds that have been sent."""
        self.packed: list[Packed] = []
        """If only some elements are trained, these copy them between the parameters and the lanes."""
        self.stale = False
        """Whether the anchors are out of date, so that the next round is a plain average."""

    @property
    def depends_on_anchor(self) -> bool:
        """Whether the result of a round depends on the anchor. In an exact mean of plain changes, the anchor cancels out."""
        if all(lane.anchor is None for lane in self.lanes):
            return False
        return self.sync.outer is not None or self.sync.isotropic or not self.sync.codec.exact

    @property
    def uses_earlier_weights(self) -> bool:
        """Whether a round mixes the parameters with earlier values: by an anchor, a message in flight or a correction."""
        anchored = [lane for lane in self.lanes if lane.anchor is not None]
        is_corrected = any(correction.restarts for lane in anchored for correction in lane.corrections)
        mixes = self.depends_on_anchor or self.sync.apply.overlaps or is_corrected
        return self.sync.what.slot == "parameters" and mixes

    def send(self, step: int) -> None:
        """Start one round on every lane."""
        for packed in self.packed:
            packed.gather()
        for lane in self.lanes:
            lane.send(step, self.rounds)
        self.rounds += 1

    def has_sent_at(self, step: int) -> bool:
        """Return whether the newest round was sent at ``step``."""
        if any(lane.flights and lane.flights[-1].step == step for lane in self.lanes):
            return True
        # A round without a delay has left no flight, but was applied in the step of its send.
        return self.sync.apply.delay == 0 and all(lane.last_step == step for lane in self.lanes)

    def apply(self, step: int) -> Comm[None]:
        """Apply the oldest round on every lane."""
        yield from self._wait_checked(self.lanes)
        for lane in self.lanes:
            yield from lane.apply(step)
        for packed in self.packed:
            packed.scatter()

    @property
    def message_bytes(self) -> int:
        """Length of the next messages of all lanes."""
        return sum(lane.channel.at(self.rounds).encoder.nbytes for lane in self.lanes)

    def renew(self) -> None:
        """Take the live tensors as the anchors, and reset the outer optimizers and memories."""
        for packed in self.packed:
            packed.gather()
        for lane in self.lanes:
            lane.renew()

    def restart(self) -> Comm[None]:
        """Forget the earlier weights after they were overwritten; see :meth:`Engine.restart`."""
        if not (self.depends_on_anchor or self.uses_earlier_weights):
            return
        # A collective cannot be cancelled. Only its result can be dropped.
        yield from self.wait_pending()
        for lane in self.lanes:
            lane.abandon()
            lane.overwritten = False
        self.stale = any(lane.anchor is not None for lane in self.lanes)

    def apply_due(self, step: int) -> Comm[None]:
        """Apply the messages that are due, and let the others take their next hop."""
        due = [lane for lane in self.lanes if lane.due(step)]
        for lane in self.lanes:
            if lane not in due:
                yield from lane.advance(step)
        yield from self._wait_checked(due)
        for lane in due:
            yield from lane.apply(step)

    def drain(self) -> Comm[None]:
        """Apply all messages in flight, whether they are due or not."""
        for lane in self.lanes:
            yield from lane.drain()

    def _wait_checked(self, lanes: list[LaneRunner]) -> Comm[None]:
        """Wait for all messages that have checksums, so that none is applied unless all are intact.

        Raises:
            SyncError: a message is damaged. The codecs' memories are as before the send.
        """
        try:
            for lane in lanes:
                if lane.channel.checksum:
                    for flight in lane.awaited:
                        yield from flight.finish()
        except SyncError:
            self._undo()
            raise

    def _undo(self) -> None:
        for lane in self.lanes:
            if lane.channel.checksum and lane.flights:
                lane.channel.undo()

    def wait_pending(self) -> Comm[None]:
        """Wait for everything in flight, without applying it."""
        try:
            for lane in self.lanes:
                yield from lane.wait_pending()
        except SyncError:
            self._undo()
            raise

    def state_dict(self) -> dict[str, Any]:
        """State of all lanes."""
        return {
            "label": self.label,
            "rounds": self.rounds,
            "stale": self.stale,
            "lanes": [lane.state_dict() for lane in self.lanes],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from saved state."""
        self.rounds = int(state["rounds"])
        self.stale = bool(state["stale"])
        # A sync of optimizer states has no lanes before its first round, so the lengths may differ.
        for lane, saved in zip(self.lanes, state["lanes"], strict=False):
            lane.load_state_dict(saved)


def of_parameters(runners: Iterable[SyncRunner]) -> list[SyncRunner]:
    """Return the runners that sync parameters."""
    return [runner for runner in runners if runner.sync.what.slot == "parameters"]


def lanes_of(runners: Iterable[SyncRunner]) -> list[LaneRunner]:
    """Return the lanes of several runners, in order."""
    return [lane for runner in runners for lane in runner.lanes]


def anchors_by_name(runners: Iterable[SyncRunner]) -> dict[str, Tensor]:
    """Return views of the runners' anchors, by the name of their parameter."""
    anchors = {}
    for lane in lanes_of(runners):
        if lane.anchor is not None:
            for field in lane.lane.fields:
                anchors[field.name] = field.of(lane.anchor)
    return anchors
