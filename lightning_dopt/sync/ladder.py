"""The settings among which a plan with ``fit_link`` moves, and the rule that chooses one from measured times.

The model has :data:`FRAGMENTS` fragments, which take turns on the link: one travels while the ranks take the steps of a *turn*.
A *rung* is a length of the turn, a number of bits, and how soon a fragment is applied. Rungs are ordered by their loss: a later
apply costs less than fewer bits, and fewer bits less than longer rounds.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from statistics import median
from typing import Any, NamedTuple

from lightning_dopt.compress import DRIVE, E3M0, ErrorFeedback, Sign

FRAGMENTS = 4
TURNS = (2, 3, 4, 5, 6, 8, 12, 16, 24, 32, 64)
BITS = (4, 1)

WAITING = 0.02
"""Share of a turn that ranks may wait for the link."""
ENCODING = 0.035
"""Share of a turn that forming, packing and applying a message may take."""
LONGEST_FOR_DEVICE = 4
"""Longest turn that is taken for the sake of :data:`ENCODING`; beyond it the loss rises faster than the time falls."""
NOISE = 0.003
"""Seconds of a turn that are ignored: the scheduling of threads, which toy models would take for a slow link."""
LOST = 0.5
"""Seconds that a rung must have lost before it is left. So short runs on fast links stay on the first, and are reproducible."""
DOWN, UP = 1.1, 1.3
"""Factors on measured times in the choice of a lower and of a higher rung. Their gap prevents flapping."""
BURST = 2.0
"""Further factor on the travel in one bit before four are taken: shaped links let short messages through faster than their rate."""
MOST_PATIENCE = 64
"""Most turns that a higher rung must have fitted before it is taken."""


class Rung(NamedTuple):
    """A setting."""

    turn: int
    """Optimizer steps from one fragment to the next."""
    bits: int
    """Bits per parameter in a message."""
    early: bool = False
    """Whether the turn is long for the device's sake alone, so that the link needs only the shortest turn's steps of it."""

    @property
    def overlap(self) -> int:
        """Optimizer steps from the send of a fragment to its apply."""
        return TURNS[0] if self.early else self.turn

    @property
    def options(self) -> dict[str, int]:
        """The arguments of ``slow_link`` that pin it."""
        return {"sync_every": FRAGMENTS * self.turn, "fragments": FRAGMENTS, "overlap": self.overlap, "bits": self.bits}

    def __str__(self) -> str:
        return f"rounds of {FRAGMENTS * self.turn} steps in {self.bits} bit{'s' * (self.bits > 1)}"


RUNGS = tuple(
    Rung(turn, bits, early)
    for turn in TURNS
    for bits in BITS
    for early in ((True, False) if TURNS[0] < turn <= LONGEST_FOR_DEVICE else (False,))
)
"""Best first."""


def codec_of(bits: int) -> ErrorFeedback:
    """Return the codec for 4 bits or 1.

    Signs leave out a third of the energy. Sent in full a round later, that much old change costs more than it brings.
    """
    return ErrorFeedback(E3M0()) if bits == 4 else ErrorFeedback(Sign(512), decay=0.5)


def rotating_codec() -> ErrorFeedback:
    """Return the codec of one bit for weights of 16 bits, and for embedding tables.

    At a fine-tuning rate, most steps of the former are rounded away, and most rows of a table are in no batch. Signs carry
    little of so sparse a change, unless it is rotated first.
    """
    return ErrorFeedback(DRIVE(), decay=0.5)


class Sample(NamedTuple):
    """The times of one turn, in seconds."""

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


def excess(rung: Rung, sample: Sample, hops: int = 1, margin: float = 1.0, latency: float = 0.0) -> float:
    """Return the seconds that a turn would lose beyond what is tolerated; the rung fits if that is not positive.

    ``latency`` is the time that a message takes besides ``sample.travel``, whatever its bits.
    """
    seconds = rung.turn * sample.step
    travel = margin * sample.travel * rung.bits + margin * latency
    link = waiting(travel, hops, rung.overlap, sample.step) - WAITING * seconds - NOISE
    if rung.turn >= LONGEST_FOR_DEVICE:
        return link
    device = margin * sample.encoding - ENCODING * seconds - NOISE
    return max(link, device, link + device)


def first_fit(
    sample: Sample, hops: int = 1, margin: float = 1.0, rungs: Sequence[Rung] = RUNGS, latency: float = 0.0
) -> Rung:
    """Return the best rung that fits, or the last."""
    return next((rung for rung in rungs if excess(rung, sample, hops, margin, latency) <= 0.0), rungs[-1])


@dataclass
class Ladder:
    """Chooses the rung. Equal samples give equal choices, so ranks that share their samples need not share the choice.

    It goes down once a rung has lost :data:`LOST` seconds in at least two turns, or in the first. It goes up after a round in
    which a better rung would have fitted every turn. Each time that it had to come down again soon, that wait doubles.

    Attributes:
        index: Index of the present rung in :data:`RUNGS`.
        recent: The samples of the last round.
        lost: Seconds of :func:`excess`, less what later turns had to spare.
        wanted: Indices of the rungs that the last two turns with an excess called for.
        better: Indices of the better rungs that the last turns would have allowed, without a gap.
        patience: Turns that a better rung must fit.
        since_up: Turns since the last move, if it went up.
    """

    index: int = 0
    recent: list[Sample] = field(default_factory=list)
    lost: float = 0.0
    wanted: list[int] = field(default_factory=list)
    better: list[int] = field(default_factory=list)
    patience: int = FRAGMENTS
    since_up: int | None = None

    @property
    def rung(self) -> Rung:
        """The present rung."""
        return RUNGS[self.index]

    def observe(self, sample: Sample, hops: int = 1, keep_zeros: bool = False, latency: float = 0.0) -> None:
        """Take the sample of a turn, and move if it is time.

        Args:
            sample: The same on all ranks.
            hops: Transfers of a message, one after the other.
            keep_zeros: Whether signs are ruled out, because they would move masked elements.
            latency: Seconds of a message that fewer bits would not shorten.
        """
        first = not self.recent
        self.recent = [*self.recent, sample][-FRAGMENTS:]
        # A validation lengthens one step, and a compilation one encoding.
        sample = Sample(sample.travel, min(s.step for s in self.recent), median(s.encoding for s in self.recent))
        rungs = [rung for rung in RUNGS if rung.bits > 1 or not keep_zeros]
        down = RUNGS.index(first_fit(sample, hops, DOWN, rungs, latency))
        longer = sample._replace(travel=BURST * sample.travel)
        fitting = [
            rung
            for rung in rungs
            if excess(rung, longer if rung.bits > self.rung.bits else sample, hops, UP, latency) <= 0.0
        ]
        up = RUNGS.index(fitting[0] if fitting else rungs[-1])
        over = excess(self.rung, sample, hops, latency=latency)
        self.lost = max(0.0, self.lost + over)
        if over > 0.0:
            self.wanted = [*self.wanted, down][-2:]
        elif not self.lost:
            self.wanted = []
        self.better = [*self.better, up] if up < self.index else []
        if self.since_up is not None:
            self.since_up += 1
        if self.rung not in rungs:
            self._move(down)
        elif self.lost > LOST and (first or len(self.wanted) == 2) and min(self.wanted) > self.index:
            self._move(min(self.wanted))
        elif len(self.better) >= self.patience:
            self._move(max(self.better))

    def _move(self, index: int) -> None:
        if index > self.index and self.since_up is not None and self.since_up <= 4 * self.patience:
            self.patience = min(2 * self.patience, MOST_PATIENCE)
        self.since_up = 0 if index < self.index else None
        self.index, self.lost, self.wanted, self.better = index, 0.0, [], []

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain values."""
        return vars(self) | {"recent": [list(sample) for sample in self.recent]}

    @classmethod
    def from_state_dict(cls, state: dict[str, Any]) -> Ladder:
        """Continue from saved state."""
        return cls(**state | {"recent": [Sample(*values) for values in state["recent"]]})
