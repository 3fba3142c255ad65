"""The weights of ranks after ``--lambda``: numbers on the command line, or in a file."""

from __future__ import annotations

import math
import os
import re

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import FileError, Grid, read_grid
from lightning_dopt.topology import Topology

FORMS = "'uniform', 'degree' (the number of neighbors), or one number per rank, 'a,b,...' or in a file"
_GROUPED = re.compile(r"[1-9]\d{0,2}(,\d{3})+")


def weights(graph: Topology, n: int, given: str) -> list[float]:
    """Return the weights that ``--lambda`` describes: counts if all are integers, fractions of one otherwise.

    Raises:
        ValueError: it does not describe weights for all ranks.
    """
    if given == "uniform":
        return [1.0] * n
    if given == "degree":
        return [float(max(1, len(graph.neighbors(n, rank)))) for rank in range(n)]
    file = os.path.expanduser(given)
    try:
        numbers = _in_grid(read_grid(file, decimal="."), n) if os.path.exists(file) else _listed(given)
    except FileError as error:
        raise RefusalError(str(error).removeprefix(file).lstrip(",: ")) from error
    if len(numbers) != n:
        raise RefusalError(f"has {len(numbers)} numbers for {n} ranks; set one for every rank")
    if not all(0 < number < math.inf for number in numbers):
        raise RefusalError("all numbers must be positive and finite")
    if abs(math.fsum(numbers) - 1) > 1e-6 and not all(number.is_integer() for number in numbers):
        raise RefusalError(f"sum to {math.fsum(numbers):g}; fractions must sum to 1, only integers (counts) need not")
    return numbers


def _listed(text: str) -> list[float]:
    try:
        return [float(word) for word in text.strip("[]").replace(",", " ").split()]
    except ValueError:
        raise RefusalError(f"must be {FORMS}; this is neither a list of numbers nor a file") from None


def _in_grid(grid: Grid, n: int) -> list[float]:
    """Return the numbers of a row, of a column, or of a column with the ranks or their names next to it."""
    rows, texts = grid.rows, grid.texts
    _check_points(grid, n)
    if len(rows) == 2 and n != 2 and rows[0] == list(range(n)) and len(rows[1]) == n:  # a header of pandas
        return rows[1]
    if len(rows) == n + 1 and rows[0] == [0]:  # the same above a column
        rows, texts = rows[1:], texts[1:]
    if len(rows) == 1:
        return rows[0]
    ranks = [row[0] for row in rows]
    numbered = sorted(ranks) in (list(range(n)), list(range(1, n + 1))) and all(len(row) == 2 for row in rows)
    grouped = [text for text in texts if _GROUPED.fullmatch(text)]
    if numbered and len(grouped) == n and len(grid.header) != 2:
        raise RefusalError(f"{grouped[0]} may be one number, or a rank and its weight; write a header, or no commas")
    if numbered:
        return [weight for _, weight in sorted(rows)]
    if len(texts) == n and len(grid.header) < 2 and any(len(row) > 1 for row in rows):
        if all(_GROUPED.fullmatch(text) or text.isdecimal() for text in texts):
            return [float(text.replace(",", "")) for text in texts]
        if all(re.fullmatch(r"0,\d+", text) for text in texts):
            return [float(text.replace(",", ".")) for text in texts]
    if grouped and len(rows) != n:
        raise RefusalError(
            f"has {len(rows)} lines for {n} ranks, if {grouped[0]} is one number; else put spaces after commas"
        )
    if len(rows) == n and any(len(row) > 1 for row in rows):
        raise RefusalError(f"has several numbers in each of {n} rows; keep one column, or the ranks and one more")
    _check_names(grid, n)
    return [number for row in rows for number in row]


def _check_points(grid: Grid, n: int) -> None:
    """Refuse counts such as ``2.000`` next to ``500``, which would be read as 2 and 500."""
    cells = re.findall(r"\d[\d.]*", " ".join(grid.texts))
    pointed = [cell for cell in cells if "." in cell]
    grouped = all(re.fullmatch(r"[1-9]\d{0,2}\.\d{3}", cell) for cell in pointed)
    if 0 < len(pointed) < n and grouped and all(number < 1000 for row in grid.rows for number in row):
        raise RefusalError(f"the point in {pointed[0]} may be decimal, or group digits; write counts without it")


def _check_names(grid: Grid, n: int) -> None:
    """Refuse ``berlin 1,200``, which has been read like ``site 1,200``, unless the names are numbered."""
    ends = [found[1] for text in grid.texts if (found := re.fullmatch(r"[^,;\t]* (\d+),\d+", text))]
    if grid.names and ends and len(grid.header) != 2 and [int(end) - int(ends[0]) for end in ends] != list(range(n)):
        raise RefusalError("commas may follow names, or stand within numbers; put a tab or a semicolon after each name")
