"""Runs one sync: the rounds of all of its lanes."""

from __future__ import annotations

from typing import Any

from lightning_dopt.comm.world import Comm, SyncError
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.engine.packed import Packed
from lightning_dopt.plan import Sync


class SyncRunner:
    """Sends and applies the rounds of a sync.

    Args:
        sync: What to do.
        label: Its name in the ledger, in errors and in checkpoints.
        lanes: One runner for each stretch of tensors that is one message.
    """

    def __init__(self, sync: Sync, label: str, lanes: list[LaneRunner]) -> None:
        self.sync, self.label, self.lanes = sync, label, lanes
        self.rounds = 0
        """Number of rounds that have been sent."""
        self.packed: list[Packed] = []
        """If the lanes hold chosen elements of others: copies those there and back."""
        self.stale = False
        """Whether the anchors are out of date, so that the next round is a plain average."""

    @property
    def refers(self) -> bool:
        """Whether the result of a round depends on the anchor: an exact mean of changes is a plain average."""
        anchored = any(lane.anchor is not None for lane in self.lanes)
        return anchored and (self.sync.outer is not None or self.sync.isotropic or not self.sync.codec.exact)

    @property
    def remembers(self) -> bool:
        """Whether a round mixes the parameters with earlier values: by an anchor, or by a message in flight."""
        return self.sync.what.slot == "parameters" and (self.refers or self.sync.apply.overlaps)

    def send(self, step: int) -> None:
        """Start one round on every lane."""
        for packed in self.packed:
            packed.gather()
        for lane in self.lanes:
            lane.send(step, self.rounds)
        self.rounds += 1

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
        """Reset all lanes: they hold other elements from now on."""
        for packed in self.packed:
            packed.gather()
        for lane in self.lanes:
            lane.renew()

    def apply_due(self, step: int) -> Comm[None]:
        """Apply the pending rounds that are due."""
        due = [lane for lane in self.lanes if lane.due(step)]
        for lane in self.lanes:
            if lane not in due:
                yield from lane.advance(step)
        yield from self._wait_checked(due)
        for lane in due:
            yield from lane.apply(step)

    def _wait_checked(self, lanes: list[LaneRunner]) -> Comm[None]:
        """With checksums: wait for the messages of all lanes, so that none is applied unless all are whole.

        Raises:
            SyncError: one is not; memories are as before it was sent.
        """
        try:
            for flight in [f for lane in lanes if lane.channel.checksum for f in lane.coming]:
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
        self.rounds, self.stale = int(state["rounds"]), bool(state["stale"])
        for lane, saved in zip(self.lanes, state["lanes"], strict=False):  # lanes of optimizer states come later
            lane.load_state_dict(saved)
