"""Tell a matrix from a list of edges, and remove the ranks that pandas, R and people write along rows and columns."""

from __future__ import annotations

import math
import warnings
from collections.abc import Sequence
from fractions import Fraction

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import Grid

Rows = list[list[float]]

_ENDS = {"source", "src", "from", "u", "target", "dst", "to", "v"}
_EXACT = 1e-6


def matrix_in(grid: Grid) -> Rows | None:
    """Return the square matrix of weights in a file, in the order of the ranks; ``None`` if it has another layout."""
    if len(_ENDS & {name.lower() for name in grid.header}) >= 2:
        return None
    rows = grid.rows
    top: Sequence[object] = [_label(name) for name in grid.header]
    side: Sequence[object] = [_label(name) for name in grid.names]
    if not top and len(rows) > 1 and _are_ranks(rows[0]) and len(rows[0]) == len(rows) - 1:
        top, rows = rows[0], rows[1:]
    if not side and all(len(row) == len(rows) + 1 for row in rows) and _are_ranks([row[0] for row in rows]):
        side, rows = [row[0] for row in rows], [row[1:] for row in rows]
    n = len(rows)
    if any(len(row) != n for row in rows) or (n <= 3 and any(value >= 2 for row in rows for value in row)):
        return None
    top = top[-n:]
    if not _are_ranks(top) or len(top) != n:
        top = top if len(set(top)) == n and set(top) == set(side) else side
    side = side or top
    order = sorted(side, key=float) if _are_ranks(side) else side  # type: ignore[arg-type]
    if len(set(order)) != n or set(top) != set(side):
        return rows
    row_of, column_of = ({label: k for k, label in enumerate(labels)} for labels in (side, top))
    return [[rows[row_of[i]][column_of[j]] for j in order] for i in order]


def _label(name: str) -> object:
    return float(name) if name.isdecimal() else name


def _are_ranks(labels: Sequence[object]) -> bool:
    """Check for the numbers from 0, or from 1, in any order."""
    return set(labels) in (set(range(len(labels))), set(range(1, len(labels) + 1)))


def links_in(grid: Grid) -> list[list[int]]:
    """Return the neighbors of each rank from a list of edges. Ranks count from 0, or from 1 if there is no 0.

    Raises:
        ValueError: it is no such list, or could be something else.
    """
    edges = _edges(grid)
    ranks = sorted({rank for edge in edges for rank in edge})
    first = min(ranks[0], 1)
    missing = next((k for k, rank in enumerate(ranks, first) if rank != k), None)
    if missing is not None:
        raise RefusalError(f"as a list of edges it has rank {ranks[-1]}, but no edge of rank {missing}")
    links: list[set[int]] = [set() for _ in ranks]
    for i, j in edges:
        if i != j:
            links[i - first].add(j - first)
            links[j - first].add(i - first)
    rows = [set(edge) for edge in edges]
    lists_neighbors = len(rows) == len(ranks) and all(
        j != i and j < len(rows) and i in rows[j] for i, row in enumerate(rows) for j in row
    )
    if lists_neighbors and rows != links and not grid.header:
        raise RefusalError(
            "its rows may be edges, or the neighbors of each rank; write the header source,target above edges, "
            "or give neighbors to FromAdjacency"
        )
    return [sorted(row) for row in links]


def _edges(grid: Grid) -> list[tuple[int, int]]:
    rows, width = grid.rows, len(grid.rows[0])
    odd = next((k for k, row in enumerate(rows) if len(row) != width), None)
    if odd is not None:
        lengths = f"{grid.places[odd]} has {len(rows[odd])} numbers, {grid.places[0]} has {width}"
        raise RefusalError(f"must be a square matrix or a list of edges, but {lengths}")
    if grid.header[:1] == [""] and width > 2:  # the index of pandas
        rows, width = [row[1:] for row in rows], width - 1
    if width not in (2, 3):
        raise RefusalError(
            f"must be a square matrix, or a list of edges with two ranks in each row, but has {len(rows)} rows of {width} numbers"
        )
    for place, row in zip(grid.places, rows, strict=True):
        if not all(rank >= 0 and rank.is_integer() for rank in row[:2]):
            raise RefusalError(
                f"is no square matrix, and no list of edges either: {place} does not begin with two ranks"
            )
        if width == 3 and (row[2] != rows[0][2] or not row[2] > 0):
            raise RefusalError(
                f"is no square matrix, and in a list of edges all weigh the same, unlike in {place}; leave out the third "
                "column, or write the mixing matrix"
            )
    return [(int(row[0]), int(row[1])) for row in rows]


def unrounded(rows: Rows, owner: str) -> Rows:
    """Replace rounded weights such as 0.333 by simple fractions, with a warning, if only then all rows sum to one."""
    values = {value for row in rows for value in row}
    if all(abs(sum(row) - 1) <= _EXACT for row in rows) or not all(0 <= value <= 1 for value in values):
        return rows
    digits = next((k for k in range(2, 7) if all(round(value, k) == value for value in values)), 6)
    exact = {value: _simplest(value, 0.5 * 10**-digits) for value in values}
    found = [[exact[value] for value in row] for row in rows]
    if any(abs(math.fsum(row) - 1) > 1e-12 for row in found):
        return rows
    value = max(values, key=lambda value: abs(exact[value] - value))
    fraction = Fraction(exact[value]).limit_denominator(100)
    warnings.warn(f"{owner}: rows sum to 1 only with {value:g} read as {fraction}, and so on", stacklevel=3)
    return found


def _simplest(value: float, error: float) -> float:
    near = (round(value * q) / q for q in range(1, 101))
    return next((each for each in near if abs(each - value) <= error + 1e-12), value)
