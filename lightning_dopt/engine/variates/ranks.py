"""Control variates on fixed ranks. What ranks must agree on travels behind a message, and is read a round later."""

from __future__ import annotations

from typing import Any

from torch import Tensor

from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.engine.variates.evidence import THRESHOLD, opposes, places_in
from lightning_dopt.engine.variates.replica import REPORT_EVERY, ControlVariates, report
from lightning_dopt.flat.slots import Lane
from lightning_dopt.outer.pooled import LONGEST_ROUND

LABEL = "control variates"
"""Name of the evidence and the reports in the ledger."""


class LaneVariates:
    """Follows the messages of a lane, which has at most one in flight.

    Args:
        variates: Those of the replica.
        lane: The layout of the messages.
        world: The ranks.
        turn: The lanes share the evidence in turns; this is the lane's place among them.
        parts: The ranks of a replica, if each sends a part of the tensors times their number.
    """

    def __init__(self, variates: ControlVariates, lane: Lane, world: World, turn: int, parts: int) -> None:
        self.variates = variates
        self.world = world
        self.turn = turn
        self.parts = parts
        self.fields = variates.fields_in(lane.fields)
        self._classifier = variates.classifier_in(lane.fields)
        self._device = lane.live.device
        self._places = places_in(variates.watched_in(lane.fields)).to(self._device)
        self._name = lane.fields[0].name
        self._sample: Tensor | None = None
        """The sample of the message in flight, if it left before the variates were switched on."""
        self._to_share: Tensor | None = None
        self._shared: Pending | Tensor | None = None
        """The largest evidence, which is one number, or the sum of the reports."""
        self._has_arrived = False
        """Whether a round has passed since that left."""
        self._common: Tensor | None = None
        self._reports = 0

    def before_send(self, message: Tensor, round_: int) -> bool:
        """Look at a message, and return whether :meth:`received` needs it as the other ranks decode it."""
        variates = self.variates
        if variates.is_forced:
            variates.switch_on()
        self._sample = None if variates.is_on else message[self._places]
        self._has_arrived = self._shared is not None
        if round_ == 0 and self._classifier is not None and not variates.is_on:
            return True
        if variates.is_on and not self.fields:
            return False
        if self._has_arrived:
            return variates.is_on
        is_turn = round_ % REPORT_EVERY == self.turn % REPORT_EVERY
        # The first report may have seen no gradient.
        if variates.is_on and (is_turn or self._reports < 2):
            self._to_share = report(self.fields, variates.summaries(self.fields), message)
            self._to_share[-len(self.fields) :] /= self.parts
            self._reports += 1
            self._has_arrived = self._common is None  # the variates cannot begin without it, so this round waits
        elif is_turn and round_ >= REPORT_EVERY:
            self._to_share = message.new_zeros(1).float() + variates.evidence.cosine
        return variates.is_on

    def after_send(self) -> None:
        """Send the evidence or a report, if one is due."""
        values, self._to_share = self._to_share, None
        if values is None:
            return
        if self.variates.is_on:
            self._shared = self.world.all_reduce(values, LABEL, overhead=True)
        else:
            self._shared = self.world.all_reduce_max(values, LABEL)

    def received(self, own: Tensor | None, mean: Tensor, steps: int) -> Comm[None]:
        """Follow the result of a round of so many steps."""
        variates = self.variates
        if self._has_arrived:
            yield from self._take_shared()
        if own is not None and self._common is not None:
            variates.update(self.fields, own, mean, self._common)
        elif self._sample is not None and not variates.is_on:
            variates.evidence.add(self._name, self._sample, mean[self._places], steps)
            if own is not None and self._classifier is not None:
                yield from self._decide_at_once(opposes(self._classifier, own, mean, 1 / self.world.size))
                variates.suits_pooled = variates.is_on and steps <= LONGEST_ROUND
        self._sample = None

    def _decide_at_once(self, classes_differ: Tensor) -> Comm[None]:
        self._shared = self.world.all_reduce_max(classes_differ.float().view(1), LABEL)
        yield from self._take_shared()

    def _take_shared(self) -> Comm[None]:
        yield from self.wait_pending()
        shared, self._shared = self._shared, None
        self._has_arrived = False
        assert isinstance(shared, Tensor)
        if len(shared) > 1:
            self._common = shared.float() / self.world.size
        elif float(shared) > THRESHOLD:
            self.variates.switch_on()

    def wait_pending(self) -> Comm[None]:
        """Wait for what has left with the last message, without acting on it."""
        if isinstance(self._shared, Pending):
            self._shared = yield self._shared

    def clear(self) -> None:
        """Forget the variates, as all ranks do at this step."""
        self.variates.clear(field.name for field in self.fields)

    def state_dict(self) -> dict[str, Any]:
        """Return the state (call :meth:`wait_pending` first)."""
        shared = self._shared if isinstance(self._shared, Tensor) else None
        return {
            "sample": self._sample,
            "shared": shared,
            "common": self._common,
            "arrived": self._has_arrived,
            "reports": self._reports,
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue from saved state."""
        self._sample = None if state["sample"] is None else state["sample"].to(self._device)
        self._shared = state["shared"]
        self._common = state["common"]
        self._has_arrived = state["arrived"]
        self._reports = state["reports"]
