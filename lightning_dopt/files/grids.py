"""Small tables of numbers, such as a matrix or a list of weights, with or without names for rows and columns."""

from __future__ import annotations

import io
import json
import re
from dataclasses import dataclass, field
from itertools import takewhile
from typing import Any

import numpy as np

from lightning_dopt.files.numbers import NumberStyle, is_number
from lightning_dopt.files.tables import split
from lightning_dopt.files.text import File, FileError, first_line, lines, read_bytes, read_text, suffix

_COMMENT = re.compile(r"^\s*(\"?#(?!N/A|[A-Z/0]+[!?])|%|//|```|sep=.\s*$).*|\s#\s.*|\s\{\}\s*$")
"""Comments, but not a spreadsheet's errors; fences of Markdown; the ``{}`` that networkx writes after each edge."""
_WORD = re.compile(r'"[^"]*"|[^ \t\n]+')


@dataclass(frozen=True)
class Grid:
    """Rows of numbers; they may differ in length."""

    rows: list[list[float]]
    places: list[str]
    """Where each row is, such as ``line 3``."""
    header: list[str] = field(default_factory=list)
    """The cells of the last line of text above the rows."""
    names: list[str] = field(default_factory=list)
    """The first column of text, if there is one; others are left out."""
    texts: list[str] = field(default_factory=list)
    """Each row as it is written, if the file has lines."""


def read_grid(file: File, decimal: str | None = None) -> Grid:
    """Read a ``.npy`` array, ``.json`` lists, or text with commas, semicolons, tabs, bars or spaces between numbers.

    Args:
        file: See :func:`lines`. In text, titles, a header, empty rows and comments after ``#`` are left out.
        decimal: The decimal mark by which ``1,200`` is read, if neither other numbers nor semicolons show it.

    Raises:
        FileError: as :func:`lines`, or a cell is no number.
    """
    if suffix(file) == ".npy":
        return _of_lists(file, _array(file))
    if suffix(file) == ".json":
        return _of_lists(file, _json(file))
    return _of_text(file, decimal)


def _array(file: File) -> Any:
    content = read_bytes(file)
    if not content.startswith(b"\x93NUMPY"):
        raise FileError(f"{file}: must contain rows of numbers; this is no file of numpy.save")
    try:
        return np.load(io.BytesIO(content), allow_pickle=False).tolist()  # a pickle could run code
    except (ValueError, EOFError, MemoryError) as error:
        raise FileError(f"{file}: must contain rows of numbers; {first_line(error)}") from error


def _json(file: File) -> Any:
    try:
        return json.loads(read_text(file))
    except (json.JSONDecodeError, RecursionError) as error:
        raise FileError(f"{file}: must contain rows of numbers; {first_line(error)}") from error


def _of_lists(file: File, value: Any) -> Grid:
    header = []
    if isinstance(value, dict) and isinstance(edges := value.get("edges", value.get("links")), list):  # of networkx
        if value.get("directed"):
            raise FileError(f"{file}: the graph is directed; use Directed for one-way links")
        header = ["source", "target"]
        value = [[edge.get(end) for end in header] if isinstance(edge, dict) else edge for edge in edges]
    if not isinstance(value, list):
        raise FileError(f"{file}: must contain rows of numbers; this is no list")
    rows = []
    for number, row in enumerate(value, 1):
        try:
            rows.append([float(cell) for cell in (row if isinstance(row, list) else [row])])
        except (TypeError, ValueError, OverflowError):
            raise FileError(f"{file}, entry {number}: must contain numbers, not {str(row)[:60]}") from None
    return Grid(rows, [f"entry {number}" for number in range(1, len(rows) + 1)], header)


def _of_text(file: File, decimal: str | None) -> Grid:
    texts = {number: _COMMENT.sub("", line).rstrip("\n") for number, line in enumerate(lines(file), 1)}
    found = {number: cells for number, text in texts.items() if (cells := _cells(text))}
    margin = min((next(k for k, cell in enumerate(cells) if cell) for cells in found.values()), default=0)
    found = {number: cells[margin:] for number, cells in found.items()}
    last = list(found.values())[-2:]
    width = len(last[-1]) if last else 0
    of_text = [k for k in range(width) if all(k < len(cells) and not _is_value(cells[k]) for cells in last)]
    of_text = [k for k in of_text if len(of_text) < width and (k == 0 or last[-1][k])]
    above = list(takewhile(lambda number: not _is_row(found[number], of_text), list(found)[:-1]))
    start = max((number for number in above if _is_title(found[number], width, of_text)), default=0)
    header = found.get(start, [])
    found = {number: cells for number, cells in found.items() if number > start}
    names = ["".join(cells[of_text[0] : of_text[0] + 1]) for cells in found.values()] if of_text else []
    found = {number: [cell for k, cell in enumerate(cells) if k not in of_text] for number, cells in found.items()}
    delimiter = ";" if any(";" in texts[number] for number in found) else ""
    style = NumberStyle.of((cell for cells in found.values() for cell in cells), delimiter)
    if style.decimal is None and any("," in cell for cells in found.values() for cell in cells):
        style = NumberStyle(decimal)
    rows = [[_number(cell, style, f"{file}, line {number}") for cell in cells] for number, cells in found.items()]
    return Grid(rows, [f"line {number}" for number in found], header, names, [texts[k].strip() for k in found])


def _cells(line: str) -> list[str]:
    """Split a line at its strongest delimiter; a comma is a decimal mark where there is another one."""
    bare = re.sub(r'"[^"]*"', "x", line).strip()
    delimiter = next((each for each in ";|" if each in bare), None)
    if delimiter is None and "," in bare and (re.search(r"(^|\D),|,(\D|$)", bare) or not _has_spaces(bare)):
        delimiter = ","
    if delimiter is None:
        # Tabs may align numbers, so empty cells between them mean nothing, but for the corner above names of rows.
        words = [word.strip('"') for word in _WORD.findall(line)]
        if "\t" in bare and not all(map(is_number, words)):
            words = [cell for cell in split(line, "\t") if cell]
        cells = words
    else:
        cells = split(line, delimiter)
    while cells and not cells[-1]:
        cells.pop()
    return cells


def _has_spaces(line: str) -> bool:
    """Check for spaces or tabs between numbers, unlike those within a name such as ``site 1,300``."""
    words = line.split()
    if "\t" in line:
        return True
    return len(words) > 1 and all(map(is_number, words[1:])) and (len(words) > 2 or is_number(words[0]))


def _is_value(cell: str) -> bool:
    return is_number(cell) or cell.lower() in ("true", "false")


def _is_row(cells: list[str], of_text: list[int]) -> bool:
    """Check for a row with numbers in all columns but those of text, and with a name if others have one."""
    values = [cell for k, cell in enumerate(cells) if k not in of_text]
    return bool(values) and all(map(_is_value, values)) and not (0 in of_text and _has_ranks(cells))


def _has_ranks(cells: list[str]) -> bool:
    """Check for a header with numbered columns, such as ``,0,1,2`` or ``rank,1,2,3``."""
    if cells == ["", "0"]:
        return True
    labels = cells if cells[0].isdecimal() else cells[1:]
    numbered = [{str(k) for k in range(first, first + len(labels))} for first in (0, 1)]
    return set(labels) in numbered and len(labels) > (2 if cells[0] else 1)


def _is_title(cells: list[str], width: int, of_text: list[int]) -> bool:
    """Check for a title or header above rows of ``width`` cells. A row with a mistyped number is none."""
    words = [re.search(r"[^\W\d]{2}", cell) is not None for cell in cells]
    numbers = sum(map(_is_value, cells))
    if _has_ranks(cells) or (not numbers and not cells[0][:1].isdecimal()):
        return True
    return any(words) and (len(cells) != width or 2 * numbers < width - len(of_text))


def _number(cell: str, style: NumberStyle, place: str) -> float:
    try:
        number = style.read(cell)
    except ValueError as error:
        raise FileError(f"{place}: {error}") from None
    if number is not None:
        return number
    if cell.lower() in ("true", "false"):
        return float(cell.lower() == "true")
    raise FileError(f"{place}: {cell[:40]!r} is no number" if cell else f"{place}: a cell is empty; write 0")
