"""Read the rows of JSON, CSV, parquet, Arrow and text files, each with its place for error messages.

The loaders of ``datasets`` name no line in their errors, take neither UTF-16 nor semicolons by themselves, and turn an answer
such as ``NA`` or ``007`` into something else. So text formats are parsed here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from itertools import islice, takewhile
from pathlib import Path
from typing import Any

from lightning_dopt.files import EncodingError, lines, read_table, read_text, suffix
from lightning_dopt.files.tables import Table, read_without_header, split

from ..._common.data_sets.formats import stored_rows
from ..._common.errors import TOO_DEEP, InputError
from ..._common.wording import warn
from . import files, json_rows
from .filling import without_filling
from .json_rows import Rows
from .messages import is_chat, normalized
from .records import Columns, ColumnsError, Record, Text

_PIECE = 100_000
"""Characters of a text file that are tokenized at once."""
_LINE = 200_000
"""Characters above which a line, or a text in a row, is tokenized in pieces."""
_BEFORE = 200
_WORD_END = re.compile(r".*\S(?= \S)", re.DOTALL)
_BLANK_LINES = re.compile(r"\A\s*\n")
_ROWS = 128
"""Rows of a parquet or Arrow file that are converted at once."""
_LOOKED_AT = 20
"""Lines of a text file that decide whether it holds rows."""
Admits = Callable[[dict[str, Any]], object]
"""Takes the cells of a row, and tells whether to convert it. A document has only those of its partitions."""


def records(
    file: Path, columns: Columns, encoding: str | None, admits: Admits | None = None
) -> Iterator[tuple[str, Record]]:
    """Yield the texts and chats of a file, each after its place; empty rows are skipped.

    Raises:
        ValueError: with the file, the place and the cause.
    """
    with advising_encoding():
        yield from _records(file, columns, encoding, admits or (lambda row: True))


@contextmanager
def advising_encoding() -> Iterator[None]:
    """Add the option that helps to an error of the block about an encoding."""
    try:
        yield
    except EncodingError as error:
        raise InputError(f"{error}, or name its encoding, such as --data.encoding cp1252") from error


def _records(file: Path, columns: Columns, encoding: str | None, admits: Admits) -> Iterator[tuple[str, Record]]:
    shared = columns.partitions.get(file, {})
    kind = _format(file, columns, encoding)
    columns.describe(file)
    if kind == "text":
        for piece in _pieces(lines(file, encoding, longest=_LINE), trims=True) if admits(shared) else ():
            yield str(file), piece
        return
    if kind in ("parquet", "arrow"):
        rows: Rows = ((f"row {k}", row) for k, row in enumerate(stored_rows(file, _ROWS), 1))
    elif kind == "json":
        rows = json_rows.rows(file, columns, encoding)
    else:
        rows = _table(file, columns, encoding)
    for place, own in rows:
        row = shared | own if shared and isinstance(own, dict) and own else own
        try:
            is_admitted = admits(row if isinstance(row, dict) else shared)
            record = columns.record(row if kind == "table" else without_filling(row)) if is_admitted else None
        except ColumnsError as error:
            raise ColumnsError(f"{file}, {place}: {error}") from error
        except ValueError as error:
            raise InputError(f"{file}, {place}: {error}") from error
        except RecursionError as error:
            raise InputError(f"{file}, {place}: {TOO_DEEP}") from error
        if isinstance(record, Text) and len(record.text) > _LINE:
            text = record.text
            parts = (text[start : start + _LINE] for start in range(0, len(text), _LINE))
            for piece in _pieces(parts, trims=False):
                yield f"{file}, {place}", piece
        elif record is not None:
            yield f"{file}, {place}", record


def _format(file: Path, columns: Columns, encoding: str | None) -> str:
    """Return the format of a file by its name, or for a text file by its content."""
    kind = files.format_of(file) or "text"
    if kind != "text":
        return kind
    if not columns.reads_documents:
        if read_text(file, encoding, 100).lstrip().startswith("{"):
            return "json"
        return "table"
    if suffix(file) == ".md":
        return "text"
    return _format_of_text(file, columns, encoding)


def _format_of_text(file: Path, columns: Columns, encoding: str | None) -> str:
    """Recognize rows in a text file: spreadsheets save their tables as ``.txt``."""
    head = list(islice(filter(str.strip, lines(file, encoding, longest=_LINE)), _LOOKED_AT))
    short = list(takewhile(lambda line: len(line) < _LINE, head))
    if not short:
        if head and head[0].lstrip().startswith('{"'):
            return "json"
        return "text"
    try:
        row = json.loads(head[0])
    except (json.JSONDecodeError, RecursionError):
        row = None
    if is_chat(row) or (isinstance(row, dict) and columns.fit(row)):
        return "json"
    if columns.positions:
        return "table"
    if len(short) < len(head) and not any(columns.fit(re.split(r'[,;\t|"]', line)) for line in short):
        return "text"  # looking further for a header would read a line of any length
    table = read_table(file, columns.fit, encoding)
    if chosen := columns.fit(table.header):
        # A line of prose may be the word "Text", or have it between commas.
        in_columns = len(table.header) > 1 and (table.line == 1 or table.delimiter == "\t")
        if columns.names is not None or len(chosen) > 1 or in_columns:
            return "table"
    if columns.names is not None:
        if _is_regular({len(split(line, table.delimiter)) - 1 for line in head}, len(head)):
            return "table"  # which is refused with its columns
        warn(f"{file} is read as one document: it has no header with --data.columns")
    elif _is_regular({line.strip().count("\t") for line in head}, len(head)):
        raise InputError(
            f"{file}: looks like a table; set --data.columns, or let its name end in .md if it is one document"
        )
    return "text"


def _is_regular(delimiters: set[int], lines: int) -> bool:
    return lines > 1 and len(delimiters) == 1 and delimiters != {0}


def _pieces(parts: Iterable[str], trims: bool) -> Iterator[Text]:
    """Cut one document into pieces of whole lines, or of whole words where a line is too long.

    Args:
        parts: Its lines; a part of :data:`_LINE` characters continues in the next.
        trims: Leave out blank lines at the start, and spaces at the end.
    """
    piece: list[str] = []
    size = 0
    starts = True
    before = ""
    for part in parts:
        if size > _PIECE and part.strip():
            text = "".join(piece)
            ends_within_line = len(piece[-1]) == _LINE or not text.endswith("\n")
            cut = len(text)
            if ends_within_line:
                cut = _last_word_end(text)
            head = text[:cut]
            if starts and trims:
                head = _BLANK_LINES.sub("", head)
            yield Text(head, starts, ends=False, before=before)

            piece = [text[cut:]]
            size = len(text) - cut
            starts = False
            before = ""
            if ends_within_line:
                before = text[max(0, cut - _BEFORE) : cut]
        piece.append(part)
        size += len(part)

    rest = "".join(piece)
    if not rest.strip():
        return
    if starts and trims:
        rest = _BLANK_LINES.sub("", rest)
    if trims:
        rest = rest.rstrip()
    yield Text(rest, starts, ends=True, before=before)


def _last_word_end(text: str) -> int:
    """Return the end of the last word that another follows, or the end of the text if there is none near it."""
    word = _WORD_END.match(text, len(text) - _PIECE)
    if word is None:
        return len(text)
    return word.end()


def _table(file: Path, columns: Columns, encoding: str | None) -> Rows:
    """Read a table with commas, semicolons, tabs or bars; titles may stand above its header."""
    shared = columns.partitions.get(file, {})
    table = read_table(file, lambda names: columns.fit([*names, *shared]), encoding, keep_spaces=True)
    if columns.positions and not _has_numbered_header(table, columns):
        table = _by_position(file, columns, encoding)
    header = table.header
    if not header:
        return
    if not columns.fit([*header, *shared]):
        raise ColumnsError(
            f"{file}, line {table.line}: {columns.lacking(header)}; if the table has no header, pass positions from 0, "
            "such as --data.columns '[1,0]'"
        )
    known = [normalized(name) for name in header]
    for name in columns.wanted(header):
        if known.count(name) > 1:
            raise InputError(f"{file}, line {table.line}: two columns are named {name!r}")
    needed = max(k for k, name in enumerate(header) if name) + 1
    for line, cells in table.rows:
        is_short = len(cells) < needed
        is_long = any(cell.strip() for cell in cells[len(header) :])
        if is_short or is_long:
            first = "header" if table.line else "first row"
            hint = "is the row cut off?" if is_short else f"put texts with {table.delimiter!r} in quotes"
            raise InputError(f"{file}, line {line}: {len(cells)} fields, the {first} has {needed}; {hint}")
        yield f"line {line}", dict(zip(header, cells, strict=False))


def _has_numbered_header(table: Table, columns: Columns) -> bool:
    """Check for numbers that are names: pandas numbers its columns, and a year is no position."""
    if not columns.fit(table.header):
        return False
    names = [name for name in table.header if name]
    counts_up = table.line == 1 and names == [str(k) for k in range(len(names))]
    return counts_up or max(columns.positions) >= len(table.header)


def _by_position(file: Path, columns: Columns, encoding: str | None) -> Table:
    """Open a table without a header. If it has one with the usual names after all, that is no example."""
    table = read_without_header(file, encoding)
    if table.header and max(columns.positions) >= len(table.header):
        raise InputError(
            f"{file}: --data.columns has the position {max(columns.positions)}, but the columns are 0 to "
            f"{table.header[-1]} in the first line; a table without a header must begin with a row"
        )
    usual = type(columns)(None)
    table.rows = ((line, cells) for line, cells in table.rows if line > 1 or not usual.fit(cells))
    return table
