"""Runs the rounds of a plan with ``fit_link``: times each turn, shares the times, and follows the ladder."""

from __future__ import annotations

import copy
from collections.abc import Collection
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.comm.travel import Travel
from lightning_dopt.comm.world import Comm, Pending
from lightning_dopt.engine.build import Builder
from lightning_dopt.engine.side_stream import functions_of
from lightning_dopt.sync.apply import Delay
from lightning_dopt.sync.ladder import FRAGMENTS, Ladder, Rung, Sample, codec_of
from lightning_dopt.sync.schedules import Every

LABEL = "fit_link"
"""Name of the shared times in the ledger."""
_BUFFERS = 4
"""Rounds between two averages of the buffers. Ranks wait for these, and training does not depend on them."""


class _From(Every):
    """Every ``n``-th step, beginning with step ``first``."""

    def __init__(self, n: int, first: int) -> None:
        super().__init__(n)
        self.first, self.offset = first, first - n


class LinkFitter:
    """Changes the schedule, delay and codec of the runners of parameters, on all ranks at the same step.

    By the end of a turn a rank has applied the fragment that has travelled, and sends the next. Its times of that turn follow the
    fragment on the link, and are read a turn later, so no rank waits for them. A move takes effect between an apply and
    the next send, when nothing is in flight.

    Args:
        builder: Has made the runners.
        masked: Names of the parameters with masked gradients on this rank.
    """

    def __init__(self, builder: Builder, masked: Collection[str]) -> None:
        self.builder, self.world, self.masked = builder, builder.world, masked
        self.runners = [runner for runner in builder.runners if runner.sync.what.slot == "parameters"]
        self.ladder = Ladder()
        self.news: Rung | None = None
        """A rung that the user has not been told of."""
        self.turns = 0
        """Number of fragments that have been sent."""
        self.next_step = self.ladder.rung.turn
        """The step that ends the present turn."""
        self._device = builder.flat.lanes[0].live.device
        self._travel = self.world.travel = Travel({runner.label for runner in self.runners})
        self._report: Pending | list[float] | None = None
        self._mark: float | None = None
        self._times, self._applying = (0.0, 0.0), 0.0
        self._codecs = {4: self.runners[0].sync.codec, 1: codec_of(1)}
        self._rung = self.ladder.rung
        self._set_rung()

    @property
    def rung(self) -> Rung:
        """The rung of the message in flight."""
        return self._rung

    def averages_buffers(self, step: int) -> bool:
        """Whether the buffers are averaged at this step, before its send."""
        return step == self.next_step and self.turns % (_BUFFERS * FRAGMENTS) == 0

    def _set_rung(self) -> None:
        """Give the runners the ladder's rung; the next fragment leaves at :attr:`next_step`."""
        rung = self.ladder.rung
        for k, runner in enumerate(self.runners):
            sync = copy.copy(runner.sync)
            sync.when = _From(FRAGMENTS * rung.turn, self.next_step + (k - self.turns) % FRAGMENTS * rung.turn)
            sync.apply, sync.codec = Delay(rung.overlap, sync.apply.merge), self._codecs[rung.bits]
            self.builder.replace_sync(runner, sync)
        self._rung = rung

    def apply(self, step: int) -> Comm[None]:
        """Apply the fragment that has travelled, if this is its step. That is timed as encoding, also in the middle of a turn."""
        if step == self.next_step - self._rung.turn + self._rung.overlap:
            began = self._busy_seconds()
            for runner in self.runners:
                yield from runner.apply_due(step)
            self._applying = self._busy_seconds() - began

    # ------------------------------------------------------------------ the end of a turn

    def before_send(self) -> Comm[None]:
        """Move to another rung if the shared times call for it."""
        computing, rung = max(0.0, self._lap() - self._applying), self._rung
        yield from self._observe()
        self._times = (self._travel.take() / rung.bits, computing / rung.turn)
        if self.turns == 1:  # one round trip, once: on a slow link a second message in four bits would cost far more
            self._share(0.0)
            yield from self._observe()
            self._times = (0.0, 0.0)
        if self.ladder.rung != rung:
            self._set_rung()
            self.news = self._rung
        elif self.turns == 4 * FRAGMENTS and not self.ladder.index:
            self.news = rung

    def after_send(self, step: int) -> None:
        """Begin the next turn."""
        if not any(lane.flights for runner in self.runners for lane in runner.lanes):
            self._travel.take()  # a plain average after written weights says nothing about a rung
        self.turns, self.next_step = self.turns + 1, step + self._rung.turn
        self._share(self._lap() + self._applying)

    def _lap(self) -> float:
        """Return the seconds since the last call, without waiting for other ranks; 0 at the first."""
        before, self._mark = self._mark, self._busy_seconds()
        return 0.0 if before is None else self._mark - before

    def _busy_seconds(self) -> float:
        """Read a clock that stands still while this rank waits for others."""
        world = self.world
        if world.clock is not None:
            return world.clock.now - world.clock.stall_s
        if self._device.type != "cpu":
            functions_of(self._device).current_stream().synchronize()
        return world.now - world.ledger.stall_s

    def _share(self, encoding: float) -> None:
        """Start to find the shortest travel of all ranks, and the longest of their other times."""
        travel, step = self._times
        self._report = self._maximum([-travel, step, encoding, float(bool(self.masked))])

    def _maximum(self, values: list[float]) -> Pending | list[float]:
        return self.world.all_reduce_max(torch.tensor(values, dtype=torch.float32, device=self._device), LABEL)

    def wait_pending(self) -> Comm[None]:
        """Wait for the shared times, without acting on them."""
        if isinstance(self._report, Pending):
            shared: Tensor = yield self._report
            self._report = shared.tolist()

    def _observe(self) -> Comm[None]:
        yield from self.wait_pending()
        report, self._report = self._report, None
        if isinstance(report, list) and report[0] < 0.0 < report[1]:  # else a rank had no message, or has resumed
            hops = max(lane.channel.slow_hops for runner in self.runners for lane in runner.lanes)
            self.ladder.observe(Sample(-report[0], report[1], report[2]), hops, keep_zeros=bool(report[3]))

    def close(self) -> None:
        """Stop timing messages."""
        self._travel.take()
        if self.world.travel is self._travel:
            self.world.travel = None

    # ------------------------------------------------------------------ state

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain values (call :meth:`wait_pending` first)."""
        self._travel.modelled = self._travel.take()
        return {
            "ladder": self.ladder.state_dict(),
            "turns": self.turns,
            "next_step": self.next_step,
            "report": self._report if isinstance(self._report, list) else None,
            "travel": self._travel.modelled,
            "virtual_mark": self._mark if self.world.clock is not None else None,
        }

    def restart(self, step: int, index: int) -> None:
        """Continue after ``step`` on the rung with this index, with nothing in flight."""
        self.ladder = Ladder(index)
        self.next_step = step + self.ladder.rung.turn
        self._set_rung()

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Continue on the saved rung; call it before the runners are loaded."""
        self.ladder, self._report = Ladder.from_state_dict(state["ladder"]), state["report"]
        self.turns, self.next_step = int(state["turns"]), int(state["next_step"])
        self._mark = None
        if self.world.clock is not None:  # it continues, too; a real turn that was interrupted gives no sample
            self._travel.modelled, self._mark = state["travel"], state["virtual_mark"]
        self._set_rung()
        self.news = self._rung if self.ladder.index else None
