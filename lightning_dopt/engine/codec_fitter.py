"""Runs the codec ``Adaptive``: times the steps, shares the times, and follows :mod:`lightning_dopt.engine.codec_ladder`."""

from __future__ import annotations

import copy
import math
from statistics import median_low
from typing import Any

from typing_extensions import override

from lightning_dopt.comm.world import Comm
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.build import Builder
from lightning_dopt.engine.codec_ladder import CODECS, FOUR_BITS, CodecLadder, StepTimes
from lightning_dopt.engine.gradient_exchange import GradientExchange
from lightning_dopt.engine.masked_gradients import MaskedGradients
from lightning_dopt.engine.shared_times import SharedTimes
from lightning_dopt.sync.ladder import LOST

_EVERY = 4
"""Steps of a measurement. The messages of the second are timed, times leave after the third, and are read after the fourth."""
_HURRIED = 2
"""Steps of the first measurement if all ranks have waited long in the first step. Its times are then read at once."""
_BACKWARD = 0.25
"""The share of a step that is taken to be its backward pass. It is small, since a step also waits."""
_SETTLED = 3
"""Measurements on one rung, after which the choice counts as settled."""


class CodecFitter(SharedTimes):
    """Changes the codec of the gradients, on all ranks after the same step. Residuals and warm starts stay.

    The devices of a machine hold the same shares of the residuals on all rungs.

    A virtual clock knows no overlap with the backward pass. There the run takes the rung that real ranks are expected to take.
    A mask keeps the run at four bits or more. If it begins on a low rank, ``gradient_exchange`` drops the gradients
    until the run has left that.
    """

    key = "codec_fitter"

    def __init__(self, builder: Builder, masks: MaskedGradients, gradient_exchange: GradientExchange) -> None:
        self._gradients = [group[-1] for group in builder.gradients if group]
        self.runners = [gradients.runner for gradients in self._gradients]
        super().__init__(builder, {runner.label for runner in self.runners})
        self._travel.has_begun = self._report_travel.has_begun = self._clock.reached
        self._masks = masks
        self._gradient_exchange = gradient_exchange
        lanes = [lane.lane for runner in self.runners for lane in runner.lanes]
        self.ladder = CodecLadder((field.shape for lane in lanes for field in lane.fields), len(lanes))
        self._steps = 0
        self._has_pinged = self._is_link_slow = False
        self._virtual_mark = 0.0 if self.world.link is None else self._busy_seconds()
        self._set_rung()

    @property
    def codec(self) -> Compressor:
        """That of the next step."""
        return CODECS[self.ladder.rung]

    @property
    def has_settled(self) -> bool:
        """Whether the times have spoken for the present rung for a while."""
        return self.ladder.visits >= _SETTLED

    def after_step(self) -> Comm[None]:
        """Take this step's part in a measurement."""
        self._steps += 1
        self._clock.lap()
        if self._gradient_exchange.has_seen_mask and self.ladder.rung > FOUR_BITS:
            self.ladder.keep_zeros()
            self._set_rung()
            # The factors have left their errors in the masked elements, too.
            for gradients in self._gradients:
                gradients.forget(gradients.names)
        if not self._has_pinged and self.world.link is None:
            # The round trip must be known before the first travel is judged.
            entries = self.world.ledger.entries
            self._share([-sum(entries[runner.label].stall_s for runner in self.runners if runner.label in entries)])
            yield from self.wait_pending()
            self._is_link_slow = isinstance(self._report, list) and -self._report[0] > LOST
            self._report = None
            self._has_pinged = True
            self._clock.forget()
        is_hurried = self._is_link_slow and self._steps == _HURRIED
        if is_hurried:
            self._steps = _EVERY
            self._clock.wait()
        place = self._steps % _EVERY
        self.world.travel = self._travel if place == 1 and self.world.link is None else None
        if place == _EVERY - 1 or is_hurried:
            times = self._own_times()
            # A rank's travel includes its wait for later ranks, so the shortest is the link's.
            self._share([times.step, -times.travel, float(bool(self._masks.names)), -self._round_trip])
            yield from self._copy_ahead()
        if place == 0:
            yield from self.wait_pending()
            self._choose_rung()
            self._clock.forget()

    def _own_times(self) -> StepTimes:
        if self.world.link is not None:
            return StepTimes((self._busy_seconds() - self._virtual_mark) / self._steps, 0.0)
        travel = self._travel.take_occupied(self._round_trip)
        is_sender = self.world.rank % self.builder.plan.within == 0
        # A time is zero if the run has resumed within this measurement.
        return StepTimes(median_low(self._clock.take() or [0.0]), travel if is_sender else math.inf)

    def _choose_rung(self) -> None:
        shared, self._report = self._report, None
        if not isinstance(shared, list):
            return
        step, negated_travel, is_masked, negated_round_trip = shared
        # Over NCCL, the convoy hides the round trip.
        if step > 0.0 and self.world.link is None and not self.world.sends_in_turn:
            for gradients in self._gradients:
                numel = sum(copy.lane.numel for copy in gradients.copies)
                gradients.lag = numel * -negated_round_trip / (_BACKWARD * step)
        ladder = self.ladder
        rung = ladder.rung
        if is_masked:
            ladder.keep_zeros()
        if self.world.link is not None:
            ladder.rung = ladder.expected(self.world.link, self.world.size // self.builder.plan.within, step)
            ladder.visits = ladder.visits + 1 if ladder.rung == rung else 0
        elif step > 0.0 and negated_travel < 0.0 and ladder.rung == rung:
            ladder.observe(StepTimes(step, -negated_travel))
        if ladder.rung != rung:
            self._set_rung()

    def _set_rung(self) -> None:
        self._gradient_exchange.masks = (
            self._masks if self.ladder.rung > FOUR_BITS and self._gradient_exchange.sends_requests else None
        )
        for runner in self.runners:
            sync = copy.copy(runner.sync)
            _, memory = as_compressor(sync.codec)
            assert memory is not None
            sync.codec = memory.in_phase(self.ladder.rung, self.codec)
            self.builder.replace_sync(runner, sync)

    def begin_on(self, rung: int) -> None:
        """Continue on the rung of an earlier engine, and measure again."""
        self.ladder.begin_on(rung)
        self._set_rung()

    @override
    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain values (call :meth:`wait_pending` first)."""
        return {
            "ladder": self.ladder.state_dict(),
            "steps": self._steps,
            "report": self._report if isinstance(self._report, list) else None,
            "virtual_mark": self._virtual_mark,
        }

    @override
    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue on the saved rung; call it before the runners are loaded."""
        self.ladder.load_state_dict(state["ladder"])
        self._steps = state["steps"]
        self._report = state["report"]
        self._virtual_mark = state["virtual_mark"]
        self._set_rung()
