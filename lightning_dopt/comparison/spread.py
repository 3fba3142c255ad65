"""Means and spreads over seeds: as cells of a table, and as bands around curves."""

from __future__ import annotations

import math
import statistics
from bisect import bisect_right
from collections.abc import Sequence
from typing import NamedTuple

Points = Sequence[tuple[float, float]]


class Band(NamedTuple):
    """The mean of several curves, with their lowest and highest values. Unlike a deviation, these suit a logarithmic axis."""

    x: list[float]
    mean: list[float]
    low: list[float]
    high: list[float]


def band(curves: Sequence[Points]) -> Band:
    """Average curves with ascending ``x``. If their ``x`` differ, interpolate them within the range that all cover."""
    if not curves or not all(curves):
        return Band([], [], [], [])
    axes = [[x for x, _ in curve] for curve in curves]
    if all(axis == axes[0] for axis in axes):
        places = axes[0]
        values = [[y for _, y in points] for points in zip(*curves, strict=True)]
    else:
        first = max(axis[0] for axis in axes)
        last = min(axis[-1] for axis in axes)
        places = sorted(x for x in {first, last, *axes[0]} if first <= x <= last)
        values = [[_interpolated(curve, x) for curve in curves] for x in places]
    means = [sum(each) / len(each) for each in values]
    return Band(places, means, [min(each) for each in values], [max(each) for each in values])


def _interpolated(curve: Points, x: float) -> float:
    after = bisect_right(curve, x, key=lambda point: point[0])
    x0, y0 = curve[after - 1]
    if x0 == x:
        return y0
    x1, y1 = curve[after]
    return y0 + (y1 - y0) * (x - x0) / (x1 - x0)


def deviation(values: Sequence[float]) -> float | None:
    """Return the sample standard deviation; ``None`` for one value, or if a value is not finite."""
    if len(values) < 2 or not all(map(math.isfinite, values)):
        return None
    return statistics.stdev(values)


def cell(values: Sequence[str | float | None], digits: int = 3) -> str:
    """Return one cell from its values for each seed: mean and standard deviation, or the value that all seeds agree on."""
    numbers = [float(value) for value in values if value is not None and not isinstance(value, str)]
    if len(numbers) < len(values):
        words = [_written(value) for value in values]
        return words[0] if len(set(words)) == 1 else " / ".join(words)
    mean = _written(sum(numbers) / len(numbers), digits)
    spread = deviation(numbers)
    if not spread:
        return mean
    return f"{mean} ± {_written(spread) if spread >= 10 else format(spread, '.2g')}"


def _written(value: str | float | None, digits: int = 3) -> str:
    if value is None or isinstance(value, str):
        return value or ""
    return f"{value:,.0f}" if 100 <= abs(value) < 1e10 else f"{value:.{digits}g}"


def aligned(columns: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table as text, with the first column flush left and the others flush right."""
    widths = [max(map(len, column)) for column in zip(columns, *rows, strict=True)]
    lines = [[first.ljust(widths[0]), *map(str.rjust, others, widths[1:])] for first, *others in (columns, *rows)]
    return "\n".join("  ".join(line) for line in lines)


def about_seeds(count: int) -> str:
    """Say what the cells of a table are."""
    return "one seed" if count == 1 else f"mean and standard deviation of {count} seeds"
