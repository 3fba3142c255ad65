"""The rounds and the speed that a run of ``slow_link`` gets on given lines, in closed form.

Machines use it to judge their own run, and ``dopt simulate`` to forecast one.
"""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import NamedTuple

from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.sync import payoff
from lightning_dopt.sync.ladder import BITS, DOWN, FRAGMENTS, RUNGS, IntervalTimes, Rung, codec_of, excess

from . import averaging
from .anchors import IN_MEMORY
from .fragments import BLOCK, SMALL_MEANS

MOST = 64
"""Machines up to which a capacity is searched."""
_MARGIN = (1 + DOWN) / 2
"""The ladder chooses a rung with a margin, and stays on it without one."""
_MESSAGE = {bits: as_compressor(codec_of(bits))[0].payload_bytes((BLOCK,)) / BLOCK for bits in BITS}
_MEAN = SMALL_MEANS.payload_bytes((BLOCK,)) / BLOCK
"""Bytes for each weight."""


@dataclass(frozen=True)
class Lines:
    """Bytes per second of the slowest machine's line, and of the line of the store. A bucket has no limit."""

    up: float
    down: float
    store_up: float = math.inf
    """The rate at which a host sends."""
    store_down: float = math.inf
    latency: float = 0.0
    """Seconds of a round's requests, besides their transfers."""
    store_trains: bool = True
    """Whether one of the machines is the host, and so needs no line."""


class Traffic(NamedTuple):
    """One machine's part in the exchange of a quarter of the model."""

    seconds: float
    """From its send to its result."""
    up: float
    down: float
    means: bool


class RunForecast(NamedTuple):
    """A run after its rounds have settled."""

    rung: Rung
    quarter: Traffic
    step_seconds: float
    """Of a step, with the wait for the link."""
    speedup: float
    """Times sooner at a loss than the fastest machine alone; see :mod:`lightning_dopt.sync.payoff`."""


def of_quarter(lines: Lines, machines: int, weights: float, bits: int, small_bytes: float = IN_MEMORY) -> Traffic:
    """Return the traffic for a quarter of so many weights."""
    message, mean = _MESSAGE[bits] * weights / FRAGMENTS, _MEAN * weights / FRAGMENTS
    everything = exchange(lines, machines, message)
    if not averaging.pays(machines, message, mean, averaging.SECOND_HOP * small_bytes):
        return everything
    by_mean = exchange(lines, machines, message, mean)
    return by_mean if lines.store_trains else min(everything, by_mean)


def exchange(lines: Lines, machines: int, message: float, mean: float = 0.0) -> Traffic:
    """Return the traffic for messages of so many bytes. Without a ``mean``, all machines read all messages."""
    guests = machines - lines.store_trains
    if machines < 2:
        return Traffic(0.0, 0.0, 0.0, means=False)

    def sending(nbytes: float) -> float:
        return max(nbytes / lines.up, guests * nbytes / lines.store_down)

    def receiving(nbytes: float) -> float:
        return max(nbytes / lines.down, guests * nbytes / lines.store_up)

    others = (machines - 1) * message
    if not mean:
        # The host's own change arrives during the upload.
        early = message if lines.store_trains else 0.0
        seconds = max(sending(message), receiving(early)) + receiving(others - early)
        return Traffic(seconds + lines.latency, message, others, means=False)
    if lines.store_trains:
        return Traffic(sending(message) + receiving(mean) + 2 * lines.latency, message, mean, means=True)
    # Each machine reads its share of all changes, and stores that share of the mean.
    up, down = message + mean / machines, others / machines + mean
    return Traffic(sending(up) + receiving(down) + 2 * lines.latency, up, down, means=True)


def forecast(
    lines: Lines,
    machines: int,
    weights: float,
    step_seconds: float,
    work: float | None = None,
    small_bytes: float = IN_MEMORY,
    signs: bool = True,
) -> RunForecast:
    """Forecast a run. Encoding takes no time.

    Args:
        lines: Those of the machines and of the store.
        machines: Their number.
        weights: The trained weights.
        step_seconds: Of the fastest machine.
        work: The speed of all machines, in units of the fastest; ``None`` means that they are equal.
        small_bytes: See :attr:`Member.small_bytes`.
        signs: Whether messages may have one bit.
    """
    quarters = {bits: of_quarter(lines, machines, weights, bits, small_bytes) for bits in BITS}
    times = IntervalTimes(0.0, step_seconds, 0.0)
    rungs = [rung for rung in RUNGS if signs or rung.bits > 1]
    fitting = (rung for rung in rungs if excess(rung, times, margin=_MARGIN, latency=quarters[rung.bits].seconds) <= 0)
    rung = next(fitting, rungs[-1])
    quarter = quarters[rung.bits]
    with_wait = max(step_seconds, quarter.seconds / rung.interval)
    speedup = payoff.speedup(work or machines, FRAGMENTS * rung.interval) * step_seconds / with_wait
    return RunForecast(rung, quarter, with_wait, speedup)


def capacity(lines: Lines, weights: float, step_seconds: float) -> int:
    """Return the number of equal machines with which a run is fastest, from 2 to :data:`MOST`."""

    def speedup(machines: int) -> float:
        return forecast(lines, machines, weights, step_seconds).speedup

    return max(range(2, MOST + 1), key=speedup)
