"""The codecs among which ``adaptive_ddp`` moves, and the rule that chooses one from measured steps.

The *cost* of a rung is the time of its step, times the steps that it is assumed to need. A rung that has not been measured gets
the shortest time that the other measurements allow. So the run tries each rung that might be clearly better, and no other.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.comm.link import Link
from lightning_dopt.compress import Int4, Int8, LowRank, rounded_sum
from lightning_dopt.compress.base import Compressor, Shape

_RANKS = (128, 96, 64, 48, 32, 24, 16, 12, 8, 6, 4, 3, 2, 1)
CODECS: tuple[Compressor, ...] = (Int8(), Int4(), *(LowRank(rank, 1.0, bits=4) for rank in _RANKS))
"""A rung is an index of these, also in checkpoints."""
FOUR_BITS = 1
_SMALLER = 0.85
"""A model uses a rank only if that has at most this share of the bytes of the rung above."""
_STEPS_EXPONENT = 0.05
"""A low rank ``r`` takes about ``1 + 1 / r`` times the steps of small models. This power of the bytes allows for wide ones."""
_TIE = 1.04
"""A better codec may have so many times the lowest cost."""
_LAST_BUCKET = 1 / 8
"""The share of the bytes that no backward pass is assumed to hide, on a rung that has not been measured."""
_BACKWARD = 2 / 3
_CLEAR_GAIN = 1.25
"""One measurement is enough for a move that promises this factor. Others wait for a second."""
_LONGEST_CLIMB, _LONGEST_FALL = 4, 32
"""Factors on the bytes in one move. A climb sends much of the residual at once."""
_OTHER_LINK, _OTHER_STEP = 1.5, 1.3
"""Factors on the travel and on the step that count as a change, if they show twice in a row."""
_NOISE = 0.1
"""Differences of travel below this share of a step do not count."""
_LIFETIME, _FIRST_PROBES = 256, (16, 32, 64, 128)
"""Ages at which the other rungs are forgotten. The early ones are for links that pass small messages in a burst."""


def hops_of(rung: int, machines: int) -> int:
    """Return the transfers of a bucket, which follow each other."""
    return CODECS[rung].sums_per_message * rounded_sum.hops(machines)


def launches_of(travel: float, latency: float, buckets: int) -> float:
    """Return in how many parts a step's messages leave, if buckets travel together until their bytes outlast the latency."""
    return min(buckets, max(1.0, travel / latency)) if latency else buckets


class StepTimes(NamedTuple):
    """The seconds of a whole step, and those in which its bytes occupy the link."""

    step: float
    travel: float

    def travels_longer_than(self, seconds: float) -> bool:
        """Return whether noise cannot explain the difference."""
        return self.travel > max(_OTHER_LINK * seconds, seconds + _NOISE * self.step)

    def is_slower_than(self, other: StepTimes) -> bool:
        """Return whether the link or the computing has clearly slowed down."""
        return self.travels_longer_than(other.travel) or self.step > _OTHER_STEP * other.step


class CodecLadder:
    """Chooses among the rungs that suit tensors of these shapes in so many buckets. Equal times give equal choices."""

    def __init__(self, shapes: Iterable[Shape], buckets: int = 1) -> None:
        self._buckets = buckets
        counts = Counter(map(tuple, shapes))
        self.nbytes: dict[int, int] = {}
        for rung, codec in enumerate(CODECS):
            nbytes = max(1, sum(count * codec.payload_bytes(shape) for shape, count in counts.items()))
            if rung <= FOUR_BITS or nbytes <= _SMALLER * min(self.nbytes.values()):
                self.nbytes[rung] = nbytes
        self.rung = 0
        self.visits = 0
        """Measurements since the last move, or the last change of the link."""
        self._seen: dict[int, StepTimes] = {}
        self._has_deviated = False
        self._age = 0

    def begin_on(self, rung: int) -> None:
        """Take this rung, or the next better one that the model has."""
        self.rung = max(each for each in self.nbytes if each <= rung)

    def keep_zeros(self) -> None:
        """Give up the low ranks, which would fill masked gradients."""
        self.nbytes = {rung: nbytes for rung, nbytes in self.nbytes.items() if rung <= FOUR_BITS}
        self._seen = {rung: times for rung, times in self._seen.items() if rung <= FOUR_BITS}
        self.begin_on(self.rung)

    def more_steps(self, rung: int) -> float:
        """Return the assumed factor on the steps of DDP."""
        codec = CODECS[rung]
        if not isinstance(codec, LowRank):
            return 1.0
        share = self.nbytes[rung] / self.nbytes[FOUR_BITS]
        return (1 + (1 - share) / codec.rank) / share**_STEPS_EXPONENT

    def _best(self, seconds: Mapping[int, float]) -> int:
        costs = {rung: each * self.more_steps(rung) for rung, each in seconds.items()}
        return min(rung for rung, cost in costs.items() if cost <= _TIE * min(costs.values()))

    def expected(self, link: Link, machines: int, step_seconds: float) -> int:
        """Return the best rung for a known link, if gradients travel during the backward pass and encoding takes no time."""
        seconds = {}
        for rung, nbytes in self.nbytes.items():
            travel = link.transfer(all_reduce_bytes(nbytes, machines))
            latency = hops_of(rung, machines) * link.latency
            parts = launches_of(travel, latency, self._buckets)
            busy = travel + parts * latency
            seconds[rung] = step_seconds + max(busy - _BACKWARD * (1 - 1 / parts) * step_seconds, busy / parts)
        return self._best(seconds) if step_seconds else 0

    def observe(self, times: StepTimes) -> None:
        """Take a measurement of the present rung, and move if another promises more."""
        self._remember(times)
        seconds = {rung: self._least_seconds(rung) for rung in self.nbytes}
        target = self._best(seconds)
        if target in self._seen:
            target = self._best({rung: each for rung, each in seconds.items() if rung <= max(self._seen)})
        is_sure = self.visits > 1 or seconds[self.rung] > _CLEAR_GAIN * seconds[target]
        if target != self.rung and is_sure and not self._has_deviated:
            self.rung = target if target in self._seen else self._towards(target)
            self.visits = 0

    def _remember(self, times: StepTimes) -> None:
        """Only the first two measurements of a visit count, so that noise cannot make the run swing."""
        known = self._seen.get(self.rung)
        deviates = known is not None and (times.is_slower_than(known) or known.is_slower_than(times))
        self.visits += 1
        self._age += 1
        if deviates and self._has_deviated:
            self._seen = {self.rung: times}
            self.visits = self._age = 1
        elif known is None:
            self._seen[self.rung] = times
        elif self.visits == 2:
            self._seen[self.rung] = StepTimes(min(known.step, times.step), min(known.travel, times.travel))
        elif self._age % _LIFETIME == 0:
            self._seen = {self.rung: known}
        elif self._age in _FIRST_PROBES and _OTHER_LINK * times.travel < self._travel(self.rung):
            self._seen = {self.rung: times}
        self._has_deviated = deviates and not self._has_deviated

    def _travel(self, rung: int) -> float:
        # The largest message shows the bandwidth best.
        largest = min(self._seen)
        return self._seen[largest].travel * self.nbytes[rung] / self.nbytes[largest]

    def _least_seconds(self, rung: int) -> float:
        if rung in self._seen:
            return self._seen[rung].step
        # Low ranks take other encoding and more hops than dense rungs.
        similar = [each for each in self._seen if (each > FOUR_BITS) == (rung > FOUR_BITS)]
        bounds = [self._travel(rung)]
        for each in similar or self._seen:
            more = self._travel(rung) - self._travel(each)
            change = min(more, _LAST_BUCKET * more)
            if FOUR_BITS < each < rung:
                # Finding the factors takes less time at a lower rank, too.
                computing = max(0.0, min(times.step - times.travel for times in self._seen.values()))
                change = min(change, (self._seen[each].step - computing) * (self.nbytes[rung] / self.nbytes[each] - 1))
            bounds.append(self._seen[each].step + change)
        above = sorted(each for each in similar if each < rung)[-2:]
        if len(above) == 2:
            # Each further byte saves at most as much time as those before it.
            upper, lower = above
            slope = (self._seen[upper].step - self._seen[lower].step) / (self.nbytes[upper] - self.nbytes[lower])
            bounds.append(self._seen[lower].step - max(slope, 0.0) * (self.nbytes[lower] - self.nbytes[rung]))
        return max(bounds)

    def _towards(self, target: int) -> int:
        """Return the farthest rung in that direction that one move may take."""
        travel = self._travel(self.rung)
        computing = self._seen[self.rung].step - travel
        # Messages that travel no longer than a step computes may be hidden already, so the next fall is short.
        least = min(travel / 2, max(computing, travel / _LONGEST_FALL))
        between = [rung for rung in self.nbytes if self.rung < rung <= target or target <= rung < self.rung]
        between.sort(reverse=target < self.rung)
        most = _LONGEST_CLIMB * self.nbytes[self.rung]
        in_reach = [rung for rung in between if self._travel(rung) >= least and self.nbytes[rung] <= most]
        return in_reach[-1] if in_reach else between[0]

    def state_dict(self) -> dict[str, Any]:
        """Return the state as plain values."""
        seen = [[rung, *times] for rung, times in self._seen.items()]
        return {"rung": self.rung, "visits": self.visits, "seen": seen}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        """Continue from saved state."""
        self.rung = state["rung"]
        self.visits = state["visits"]
        self._seen = {rung: StepTimes(step, travel) for rung, step, travel in state["seen"]}
