"""Numbers as people read them, also in one unit for a whole axis."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass


@dataclass(frozen=True)
class Unit:
    """A unit, how much it is of the basic one, and from how many of it on it is used."""

    name: str
    size: float = 1.0
    least: float = 1.0

    def written(self, value: float, digits: int = 3) -> str:
        """A value in this unit, with so many digits."""
        return f"{number(value / self.size, digits)} {self.name}"


STEPS = (Unit("steps"),)
BYTES = (Unit("B"), Unit("kB", 1e3), Unit("MB", 1e6), Unit("GB", 1e9), Unit("TB", 1e12))
SECONDS = (Unit("s"), Unit("min", 60.0, 2.0), Unit("h", 3600.0, 2.0))


def fitting(units: tuple[Unit, ...], largest: float) -> Unit:
    """The unit for numbers up to ``largest``."""
    return max(
        (unit for unit in units if largest >= unit.least * unit.size), key=lambda unit: unit.size, default=units[0]
    )


def number(value: float, digits: int = 4) -> str:
    """``1234567.8`` as ``1,234,568`` and ``0.123456`` as ``0.1235``."""
    return f"{value:,.0f}" if abs(value) >= 10 ** (digits - 1) else f"{value:.{digits}g}"


def as_bytes(count: float, digits: int = 4) -> str:
    """Format bytes: ``19040000`` as ``"19.04 MB"``."""
    return fitting(BYTES, count).written(count, digits)


def as_seconds(seconds: float) -> str:
    """Format seconds: ``7865`` as ``"2.185 h"``."""
    return fitting(SECONDS, seconds).written(seconds, 4)


def as_clock(seconds: float) -> str:
    """Format a duration: ``200`` as ``"3:20"``, ``7865`` as ``"2:11:05"``, and ``300000`` as ``"3.5 days"``."""
    if seconds >= 2 * 86400:
        return f"{seconds / 86400:,.1f} days"
    minutes, rest = divmod(round(seconds), 60)
    return f"{minutes // 60}:{minutes % 60:02}:{rest:02}" if minutes >= 60 else f"{minutes}:{rest:02}"


def model_size(shapes: Mapping[str, Sequence[int]]) -> str:
    """Format the parameters, tensors and float32 bytes of a model."""
    count = sum(math.prod(shape) for shape in shapes.values())
    return f"{count:,} parameters in {len(shapes)} tensor{'s' * (len(shapes) > 1)} ({as_bytes(4 * count)})"
