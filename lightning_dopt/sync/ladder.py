"""The settings among which a plan with ``fit_link`` moves, and the rule that chooses one from measured times.

The model has :data:`FRAGMENTS` fragments, which are sent one after the other. An *interval* is the optimizer steps from the send of
one fragment to that of the next, so a round has :data:`FRAGMENTS` intervals.

A *rung* is a length of the interval, a number of bits, and how soon a fragment is applied. Rungs are ordered by their loss: a later
apply costs less than fewer bits, and fewer bits less than longer rounds. To go *down* is to take a later rung, which sends less.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

from lightning_dopt.compress import DRIVE, E3M0, ErrorFeedback, Sign

FRAGMENTS = 4
INTERVALS = (2, 3, 4, 5, 6, 8, 12, 16, 24, 32, 64)
BITS = (4, 1)

WAITING = 0.02
"""Share of an interval that ranks may wait for the link."""
ENCODING = 0.035
"""Share of an interval that forming, packing and applying a message may take."""
LONGEST_FOR_DEVICE = 4
"""Longest interval that is taken for the sake of :data:`ENCODING`; beyond it the loss rises faster than the time falls."""
NOISE = 0.003
"""Seconds of an interval that are ignored: the scheduling of threads, which toy models would take for a slow link."""
LOST = 0.5
"""Seconds that a rung must have lost before it is left. So short runs on fast links stay on the first, and are reproducible."""
DOWN, UP = 1.1, 1.3
"""Factors on measured times in the choice of a lower and of a higher rung. Their gap prevents flapping."""
BURST = 2.0
"""Further factor on the travel in one bit before four are taken: shaped links let short messages through faster than their rate."""
MOST_PATIENCE = 64
"""Most intervals that a higher rung must have fitted before it is taken."""


class Rung(NamedTuple):
    """A setting."""

    interval: int
    """Optimizer steps from one fragment to the next."""
    bits: int
    """Bits per parameter in a message."""
    early: bool = False
    """Whether a fragment is applied after the steps of the shortest interval. That suits a slow device on a fast link."""

    @property
    def overlap(self) -> int:
        """Optimizer steps from the send of a fragment to its apply."""
        if self.early:
            return INTERVALS[0]
        return self.interval

    @property
    def options(self) -> dict[str, int]:
        """The arguments of ``slow_link`` that fix this setting."""
        return {
            "sync_every": FRAGMENTS * self.interval,
            "fragments": FRAGMENTS,
            "overlap": self.overlap,
            "bits": self.bits,
        }

    def __str__(self) -> str:
        unit = "bits" if self.bits > 1 else "bit"
        return f"rounds of {FRAGMENTS * self.interval} steps in {self.bits} {unit}"


def _all_rungs() -> Iterator[Rung]:
    for interval in INTERVALS:
        for bits in BITS:
            if INTERVALS[0] < interval <= LONGEST_FOR_DEVICE:
                yield Rung(interval, bits, early=True)
            yield Rung(interval, bits)


RUNGS = tuple(_all_rungs())
"""Best first."""


def codec_of(bits: int) -> ErrorFeedback:
    """Return the codec for 4 bits or 1.

    Signs leave out a third of the energy. Sent in full a round later, that much old change costs more than it brings.
    """
    if bits == 4:
        return ErrorFeedback(E3M0())
    return ErrorFeedback(Sign(512), decay=0.5)


def rotating_codec() -> ErrorFeedback:
    """Return the codec of one bit for weights of 16 bits, for embedding tables, and under SGD.

    At a fine-tuning rate, most steps of the former are rounded away, and most rows of a table are in no batch. Under SGD, a few
    large gradients make up most of a step. Signs carry little of so sparse a change, unless it is rotated first.
    """
    return ErrorFeedback(DRIVE(), decay=0.5)


class IntervalTimes(NamedTuple):
    """The times of one interval, in seconds."""

    travel: float
    """From the send of the message to its arrival, per bit of a parameter."""
    step: float
    """Computing in one optimizer step."""
    encoding: float
    """Forming, packing and applying a message."""


def waiting(travel: float, hops: int, overlap: int, step: float) -> float:
    """Return the seconds that ranks wait for a message. Its hops begin at whole steps, as in the engine."""
    ends = [-(-overlap * k // hops) for k in range(hops + 1)]
    return sum(max(0.0, travel / hops - (last - first) * step) for first, last in pairwise(ends))


def excess(rung: Rung, times: IntervalTimes, hops: int = 1, margin: float = 1.0, latency: float = 0.0) -> float:
    """Return the seconds that an interval would lose beyond what is tolerated; the rung fits if that is not positive.

    ``latency`` is the time that a message takes besides ``times.travel``, whatever its bits.
    """
    seconds = rung.interval * times.step
    travel = margin * times.travel * rung.bits + margin * latency
    link = waiting(travel, hops, rung.overlap, times.step) - WAITING * seconds - NOISE
    if rung.interval >= LONGEST_FOR_DEVICE:
        return link
    device = margin * times.encoding - ENCODING * seconds - NOISE
    return max(link, device, link + device)


def first_fit(
    times: IntervalTimes, hops: int = 1, margin: float = 1.0, rungs: Sequence[Rung] = RUNGS, latency: float = 0.0
) -> Rung:
    """Return the best rung that fits, or the last."""
    for rung in rungs:
        if excess(rung, times, hops, margin, latency) <= 0.0:
            return rung
    return rungs[-1]


def step_seconds(rung: Rung, times: IntervalTimes, hops: int = 1, latency: float = 0.0) -> float:
    """Return the mean seconds of a step on a rung, with encoding and waiting."""
    waited = waiting(times.travel * rung.bits + latency, hops, rung.overlap, times.step)
    return times.step + (times.encoding + waited) / rung.interval


def best_for_updates(times: IntervalTimes, hops: int, rungs: Sequence[Rung], latency: float = 0.0) -> Rung:
    """Return the rung on which a rule with one update in each round gets farthest in a given time.

    The update of ``pooled`` grows with the square root of its round. So a round that is four times as long must halve the
    time of a step.
    """
    return min(rungs, key=lambda rung: step_seconds(rung, times, hops, latency) * rung.interval**0.5)


@dataclass
class Ladder:
    """Chooses the rung. Equal times give equal choices, so ranks that share their times need not share the choice.

    It goes down once a rung has lost :data:`LOST` seconds in at least two intervals, or in the very first. It goes up after a round
    in which a better rung would have fitted every interval. Each time that it has to come down again soon, that wait doubles.

    Attributes:
        index: Index of the present rung in :data:`RUNGS`.
        recent: The times of the intervals of the last round.
        lost: Seconds of :func:`excess`, less what later intervals had to spare.
        wanted: Indices of the rungs that the last two intervals with an excess called for.
        better: Indices of the better rungs that the last intervals would have allowed, without a gap.
        patience: Number of intervals that a better rung must fit.
        since_up: Number of intervals since the last move, if it went up.
    """

    index: int = 0
    recent: list[IntervalTimes] = field(default_factory=list)
    lost: float = 0.0
    wanted: list[int] = field(default_factory=list)
    better: list[int] = field(default_factory=list)
    patience: int = FRAGMENTS
    since_up: int | None = None

    @property
    def rung(self) -> Rung:
        """The present rung."""
        return RUNGS[self.index]

    @property
    def may_move(self) -> bool:
        """Whether it is gathering evidence for another rung."""
        return bool(self.better) or any(index > self.index for index in self.wanted)

    def observe(
        self,
        times: IntervalTimes,
        hops: int = 1,
        keep_zeros: bool = False,
        latency: float = 0.0,
        *,
        pools: bool = False,
    ) -> None:
        """Take the times of an interval, and move if it is time.

        Args:
            times: The same on all ranks.
            hops: Transfers of a message, one after the other.
            keep_zeros: Whether signs are ruled out, because they would move masked elements.
            latency: Seconds of a message that fewer bits would not shorten.
            pools: Whether no rung below :func:`best_for_updates` is taken.
        """
        is_first = not self.recent
        self.recent = [*self.recent, times][-FRAGMENTS:]
        # Ignore outliers: a validation lengthens one step, and a compilation one encoding.
        step = min(each.step for each in self.recent)
        encoding = median(each.encoding for each in self.recent)
        times = IntervalTimes(times.travel, step, encoding)

        allowed = [rung for rung in RUNGS if rung.bits > 1 or not keep_zeros]
        down = RUNGS.index(first_fit(times, hops, DOWN, allowed, latency))
        up = RUNGS.index(self._first_safe_fit(times, hops, allowed, latency))
        seconds_lost = excess(self.rung, times, hops, latency=latency)
        if pools:
            down = min(down, RUNGS.index(best_for_updates(times, hops, allowed, latency)))
            with_margin = times._replace(step=step / UP)
            up = min(up, RUNGS.index(best_for_updates(with_margin, hops, allowed, latency)))
            if down <= self.index:
                seconds_lost = min(seconds_lost, -WAITING * self.rung.interval * step)
        self._record(seconds_lost, down, up)

        is_too_slow = self.lost > LOST and (is_first or len(self.wanted) == 2)
        if self.rung not in allowed:
            self._move(down)
        elif is_too_slow and min(self.wanted) > self.index:
            self._move(min(self.wanted))
        elif len(self.better) >= self.patience:
            self._move(max(self.better))

    def _first_safe_fit(self, times: IntervalTimes, hops: int, rungs: Sequence[Rung], latency: float) -> Rung:
        """Return the best rung that fits with the margins for going up, or the last."""
        for rung in rungs:
            expected = times
            if rung.bits > self.rung.bits:
                expected = times._replace(travel=BURST * times.travel)
            if excess(rung, expected, hops, UP, latency) <= 0.0:
                return rung
        return rungs[-1]

    def _record(self, seconds_lost: float, down: int, up: int) -> None:
        """Add the evidence of one interval: its excess, and the rungs that it suggests for a move down or up."""
        # The lists are replaced and not changed, because state_dict() returns them without a copy.
        self.lost = max(0.0, self.lost + seconds_lost)
        if seconds_lost > 0.0:
            self.wanted = [*self.wanted, down][-2:]
        elif self.lost == 0.0:
            self.wanted = []
        if up < self.index:
            self.better = [*self.better, up]
        else:
            self.better = []
        if self.since_up is not None:
            self.since_up += 1

    def _move(self, index: int) -> None:
        went_up_recently = self.since_up is not None and self.since_up <= 4 * self.patience
        if index > self.index and went_up_recently:
            self.patience = min(2 * self.patience, MOST_PATIENCE)
        self.since_up = None
        if index < self.index:
            self.since_up = 0
        self.index = index
        self.lost = 0.0
        self.wanted = []
        self.better = []

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain values."""
        return vars(self) | {"recent": [list(times) for times in self.recent]}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> Ladder:
        """Continue from saved state."""
        return cls(**state | {"recent": [IntervalTimes(*values) for values in state["recent"]]})
