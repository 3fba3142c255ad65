"""Rows of large tables: ``FULL=1 make test-all`` tries every combination, other runs each value, or each pair of values."""

from __future__ import annotations

import itertools
import os
from collections import Counter
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any

FULL = os.environ.get("FULL", "0") != "0"
SLICES = 10
TURN = int((Path(__file__).parents[2] / ".ci" / "slice").read_text()) // SLICES
"""How often CI has been through all slices. Samples of large tables move with it, so that all their cells get a turn."""


def combinations(*axes: Iterable[Any], together: int = 2) -> list[tuple[Any, ...]]:
    """Rows of the product of all axes; with ``FULL=1`` the whole product.

    Args:
        axes: The values of each option.
        together: How many values of different options must occur together in some row: 1 tries each value once, 2 each pair.
    """
    values = [list(axis) for axis in axes]
    rows = list(itertools.product(*(range(len(axis)) for axis in values)))
    if not FULL:
        rows = _covering(rows, together)
    return [tuple(axis[k] for axis, k in zip(values, row, strict=True)) for row in rows]


def _covering(rows: list[tuple[int, ...]], together: int) -> list[tuple[int, ...]]:
    """Few rows with all groups of ``together`` positions: next is the row with most of those left, of values used least."""
    groups = {row: set(itertools.combinations(enumerate(row), together)) for row in rows}
    left: set[Any] = set().union(*groups.values())
    used: Counter[tuple[int, int]] = Counter()
    chosen = []
    while left:
        row = max(rows, key=lambda row: (len(groups[row] & left), -sum(used[place] for place in enumerate(row))))
        left -= groups[row]
        used.update(enumerate(row))
        chosen.append(row)
    return sorted(chosen)


def strided(cases: Sequence[Any], stride: int) -> Sequence[Any]:
    """Return one case in ``stride``, beginning at another in each :data:`TURN`; with ``FULL=1`` all."""
    if FULL:
        return cases
    return cases[TURN % min(stride, len(cases)) :: stride]


def drawn_seeds(few: int, total: int = 200) -> Sequence[int]:
    """Return a few seeds, and others in each :data:`TURN`; with ``DRAWS=N`` the first N, and with ``FULL=1`` all."""
    count = int(os.environ.get("DRAWS", total * FULL))
    return range(count) or [(TURN * few + k) % total for k in range(few)]
