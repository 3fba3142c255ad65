"""Tables with a header, as programs and spreadsheets write them."""

from __future__ import annotations

import csv
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, islice

from lightning_dopt.files.text import CutOffError, File, FileError, lines

_DELIMITERS = ",;\t|"
_OFTEN_UNQUOTED = "\t|"
"""Many programs write these delimiters without any quoting, as for the data sets of GLUE."""
_IF_ROWS = "if these lines are rows, put that text in quotes and double its own, else save the table as JSONL"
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
    table.rows = _rows(
        file, table, _quoted(file, encoding, table, chain(head[number:], rest)), keep_spaces and not padded
    )
    if keep_spaces and padded:
        table.rows = ((line, [cell.strip(" ") for cell in cells]) for line, cells in table.rows)
    return table


def read_without_header(file: File, encoding: str | None = None) -> Table:
    """Open a table that begins with a row. Its columns are named by their positions, from ``"0"``.

    Raises:
        FileError: as :func:`read_table`.
    """
    csv.field_size_limit(2**31 - 1)
    rest = lines(file, encoding)
    head = list(islice(rest, 5 * _TITLE_LINES))
    filled = [line for line in head if line.strip()]
    if not filled:
        return Table([], 0, ",", iter(()))

    def regularity(delimiter: str) -> tuple[float, int]:
        """Return the share of rows that are as wide as the first, and that width."""
        readings = [[len(cells) for cells in csv.reader(filled, delimiter=delimiter, skipinitialspace=True)]]
        if delimiter in _OFTEN_UNQUOTED:
            readings.append([line.count(delimiter) + 1 for line in filled])
        shares = [(widths.count(widths[0]) / len(widths), widths[0]) for widths in readings if widths[0] > 1]
        return max(shares, key=lambda share: share[0], default=(0.0, 1))

    delimiter = max("\t|;,", key=lambda each: regularity(each)[0])  # of equals, the one that is rarest in prose
    table = Table([str(k) for k in range(regularity(delimiter)[1])], 0, delimiter, iter(()))
    table.rows = _rows(file, table, _quoted(file, encoding, table, chain(head, rest)), keep_spaces=True)
    return table


def _quoted(file: File, encoding: str | None, table: Table, rest: Iterable[str]) -> Iterator[str]:
    """Yield the lines of a table with the quoting of CSV, also if the file has none."""
    delimiter = table.delimiter
    if delimiter not in _OFTEN_UNQUOTED or not os.path.isfile(os.path.expanduser(file)):  # a pipe is read only once
        yield from rest
        return
    is_unquoted = None
    for line in rest:
        if is_unquoted is None and '"' in line:
            is_unquoted = _is_unquoted(file, encoding, table)
        if is_unquoted and '"' in line:
            content, end, _ = line.replace('"', '""').partition("\n")
            yield delimiter.join(f'"{cell}"' for cell in content.split(delimiter)) + end
        else:
            yield line


def _is_unquoted(file: File, encoding: str | None, table: Table) -> bool:
    """Check that each line is a whole row, and that the quotes of some cell are not those of CSV.

    Raises:
        FileError: each line is a whole row, but the quotes may also join lines.
    """
    opened = None
    is_certain = False
    with suppress(FileError):  # it is raised when the rows before it have been read
        for number, line in islice(enumerate(lines(file, encoding), 1), table.line, None):
            if not line.strip():
                continue
            cells = [cell.strip() for cell in line.split(table.delimiter)]
            is_indented = opened == number - 1 and not cells[0]  # code within quotes
            if len(cells) != len(table.header) or (is_indented and not is_certain):
                return False
            for cell in (cell for cell in cells if cell.startswith('"')):
                inner = cell[1:].replace('""', "")
                if '"' not in inner:
                    opened = opened or number
                is_certain |= '"' in inner[:-1]
    if opened and not is_certain and _is_csv(islice(lines(file, encoding), table.line, None), table.delimiter):
        raise FileError(f"{file}, line {opened}: a quote is closed only in a later line; {_IF_ROWS}")
    return is_certain or opened is not None


def _is_csv(rest: Iterable[str], delimiter: str) -> bool:
    with suppress(csv.Error):
        deque(csv.reader(rest, delimiter=delimiter, strict=True, skipinitialspace=True), maxlen=0)
        return True
    return False


def _look_like_rows(joined: list[str], table: Table) -> bool:
    """Check that each of the lines within quotes could be a row. A few lines of prose may have equally many commas."""
    fewest = 2 if table.delimiter in _OFTEN_UNQUOTED else 4
    if len(joined) < fewest or len(table.header) < 2:
        return False
    return all(line.lstrip().count(table.delimiter) == len(table.header) - 1 for line in joined)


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
    doubt, needs_quotes = "", False
    try:
        for cells in reader:
            if _look_like_rows(row, table):
                doubt = doubt or f"{file}, line {number}: quotes join {len(row)} lines that look like rows into one"
            elif not needs_quotes and '"' in row[0]:
                # Such a cell shows that the file's writer has put the quotes there.
                needs_quotes = len(row) > 1 or table.delimiter in "".join(cells)
            repeats = (
                table.line
                and cells
                and cells[0].strip() == table.header[0]
                and [c.strip() for c in cells] == table.header
            )
            if any(map(str.strip, cells)) and not repeats:
                yield number, _with_spaces(cells, row, table.delimiter) if keep_spaces else cells
            row.clear()
            number = table.line + reader.line_num + 1
    except csv.Error as error:
        kind = CutOffError if not table.ends_line and number == table.line + reader.line_num else FileError
        raise kind(f"{file}, line {number}: a quote is not closed, or not doubled in a text ({error})") from error
    if doubt and not needs_quotes:
        raise FileError(f"{doubt}; {_IF_ROWS}")


def _with_spaces(cells: list[str], row: list[str], delimiter: str) -> list[str]:
    """Read the lines of a row again with the spaces that its cells begin with, unless they stand before quotes."""
    if not row[0].startswith(" ") and not any(f"{delimiter} " in line for line in row):
        return cells
    typed = next(csv.reader(row, delimiter=delimiter))
    return typed if [cell.lstrip(" ") for cell in typed] == [cell.lstrip(" ") for cell in cells] else cells
