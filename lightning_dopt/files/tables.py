"""Tables with a header, as programs and spreadsheets write them."""

from __future__ import annotations

import csv
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from itertools import chain

from lightning_dopt.files.text import CutOffError, File, FileError, lines

_DELIMITERS = ",;\t|"
_TITLE_LINES = 20
"""Lines with content among which the header must be."""


@dataclass
class Table:
    """A table that is being read."""

    header: list[str]
    """The names of the columns, without surrounding spaces; empty if the file is."""
    line: int
    """The line of the header."""
    delimiter: str
    rows: Iterator[tuple[int, list[str]]]
    """The first line and the cells of each row; empty rows and repetitions of the header are left out."""
    ends_line: bool = True
    """Whether the last line read so far has a line end. The file of a killed program may have none."""


def read_table(
    file: File, is_header: Callable[[list[str]], object], encoding: str | None = None, *, keep_spaces: bool = False
) -> Table:
    """Open a table with commas, semicolons, tabs or bars; titles may stand above its header.

    Args:
        file: See :func:`lines`.
        is_header: Recognizes the header by its names. If no line is recognized, the first one is returned as the header.
        encoding: See :func:`lines`.
        keep_spaces: Spaces around a cell belong to it, as in code, unless the header shows that the table is padded with them.

    Raises:
        FileError: as :func:`lines`, or a quote is not closed; also while the rows are read.
    """
    csv.field_size_limit(2**31 - 1)  # cells may hold whole documents; a C long has 32 bits on Windows
    rest = lines(file, encoding)
    head: list[str] = []
    tried: list[tuple[int, str, list[str]]] = []
    for line in rest:
        head.append(line)
        if not line.strip():
            continue
        options = [(len(head), delimiter, split(line, delimiter)) for delimiter in _DELIMITERS]
        options.sort(key=lambda option: -len(option[2]))  # the delimiter that gives most columns first
        if fitting := [option for option in options if is_header(option[2])]:
            tried = fitting
            break
        tried.append(options[0])
        if len(tried) == _TITLE_LINES:
            break
    number, delimiter, header = tried[0] if tried else (len(head), ",", [])
    table = Table(header, number, delimiter, iter(()))
    padded = bool(header) and any(pad in head[number - 1] for pad in (f" {delimiter}", f"{delimiter} "))
    table.rows = _rows(file, table, chain(head[number:], rest), keep_spaces and not padded)
    if keep_spaces and padded:
        table.rows = ((line, [cell.strip(" ") for cell in cells]) for line, cells in table.rows)
    return table


def split(line: str, delimiter: str) -> list[str]:
    """Return the cells of one line, without quotes and surrounding spaces."""
    return [cell.strip() for cell in next(csv.reader([line], delimiter=delimiter, skipinitialspace=True), [])]


def _rows(file: File, table: Table, rest: Iterable[str], keep_spaces: bool) -> Iterator[tuple[int, list[str]]]:
    row: list[str] = []

    def noted(line: str) -> str:
        row.append(line)
        table.ends_line = line.endswith("\n")
        return line

    reader = csv.reader(map(noted, rest), delimiter=table.delimiter, strict=True, skipinitialspace=True)
    number = table.line + 1
    try:
        for cells in reader:
            repeats = cells and cells[0].strip() == table.header[0] and [c.strip() for c in cells] == table.header
            if "".join(cells).strip() and not repeats:
                yield number, _with_spaces(cells, row, table.delimiter) if keep_spaces else cells
            row.clear()
            number = table.line + reader.line_num + 1
    except csv.Error as error:
        kind = CutOffError if not table.ends_line and number == table.line + reader.line_num else FileError
        raise kind(f"{file}, line {number}: a quote is not closed, or not doubled in a text ({error})") from error


def _with_spaces(cells: list[str], row: list[str], delimiter: str) -> list[str]:
    """Read the lines of a row again with the spaces that its cells begin with, unless they stand before quotes."""
    typed = next(csv.reader(row, delimiter=delimiter))
    return typed if [cell.lstrip(" ") for cell in typed] == [cell.lstrip(" ") for cell in cells] else cells
