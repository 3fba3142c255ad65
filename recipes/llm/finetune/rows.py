"""Read the rows of JSON, CSV, parquet, Arrow and text files, each with its place for error messages.

The loaders of ``datasets`` name no line in their errors, take neither UTF-16 nor semicolons by themselves, and turn an answer
such as ``NA`` or ``007`` into something else. So text formats are parsed here.
"""

from __future__ import annotations

import json
import re
import warnings
from collections.abc import Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

from lightning_dopt.files import EncodingError, first_line, lines, read_table, read_text, suffix

from ...sites import InputError
from . import files
from .messages import Number, is_chat, normalized
from .records import Columns, Record, Text

Rows = Iterator[tuple[str, Any]]
"""Rows, each after its place in the file."""

_PIECE = 100_000
"""Characters of a text file that are tokenized at once."""
_SPACE = re.compile(r"\s*")
_BLANK_LINES = re.compile(r"\A\s*\n")
_LOOKED_AT = 20
"""Lines of a text file that decide whether it holds rows."""


def records(file: Path, columns: Columns, encoding: str | None) -> Iterator[tuple[str, Record]]:
    """Yield the texts and chats of a file, each after its place; empty rows are skipped.

    Raises:
        ValueError: with the file, the place and the cause.
    """
    try:
        yield from _records(file, columns, encoding)
    except EncodingError as error:
        raise InputError(f"{error}, or name its encoding, such as --data.encoding cp1252") from error


def _records(file: Path, columns: Columns, encoding: str | None) -> Iterator[tuple[str, Record]]:
    kind = files.format_of(file)
    if kind == "text" and suffix(file) != ".md":
        kind = _format_of_text(file, columns, encoding)
    if kind == "text":
        yield from _pieces(file, encoding)
        return
    if kind in ("parquet", "arrow"):
        rows = _columnar(file, kind)
    elif kind == "json":
        rows = _json(file, encoding)
    else:
        rows = _table(file, columns, encoding)
    for place, row in rows:
        try:
            record = columns.record(row)
        except ValueError as error:
            raise InputError(f"{file}, {place}: {error}") from error
        if record is not None:
            yield f"{file}, {place}", record


def _format_of_text(file: Path, columns: Columns, encoding: str | None) -> str:
    """Recognize rows in a text file: spreadsheets save their tables as ``.txt``."""
    head = list(islice(filter(str.strip, lines(file, encoding)), _LOOKED_AT))
    if not head:
        return "text"
    try:
        row = json.loads(head[0])
    except json.JSONDecodeError:
        row = None
    if is_chat(row) or (isinstance(row, dict) and columns.fit(row)):
        return "json"
    table = read_table(file, columns.fit, encoding)
    if chosen := columns.fit(table.header):
        # A line of prose may be the word "Text", or have it between commas.
        in_columns = len(table.header) > 1 and (table.line == 1 or table.delimiter == "\t")
        if columns.names is not None or len(chosen) == 2 or in_columns:
            return "table"
    tabs = {line.strip().count("\t") for line in head}
    looks_like_table = len(head) > 1 and len(tabs) == 1 and tabs != {0}
    if looks_like_table and columns.names is not None:
        return "table"  # which is refused with its columns
    if looks_like_table:
        warnings.warn(f"{file} is read as one document; if it is a table, set --data.columns", stacklevel=1)
    elif columns.names is not None:
        warnings.warn(f"{file} is read as one document: it has no header with --data.columns", stacklevel=1)
    return "text"


def _pieces(file: Path, encoding: str | None) -> Iterator[tuple[str, Text]]:
    """Cut a text file, which is one document, into pieces of whole lines."""
    piece: list[str] = []
    size, starts = 0, True
    for line in lines(file, encoding):
        if size > _PIECE and line.strip():
            text = "".join(piece)
            yield str(file), Text(_BLANK_LINES.sub("", text) if starts else text, starts, ends=False)
            piece, size, starts = [], 0, False
        piece.append(line)
        size += len(line)
    if rest := "".join(piece).rstrip():
        yield str(file), Text(_BLANK_LINES.sub("", rest) if starts else rest, starts, ends=True)


def _columnar(file: Path, kind: str) -> Rows:
    import pyarrow

    try:
        rows = chain.from_iterable(batch.to_pylist() for batch in _batches(file, kind))
        yield from ((f"row {number}", _without_filling(row)) for number, row in enumerate(rows, 1))
    except (OSError, pyarrow.ArrowException) as error:
        raise InputError(f"{file}: cannot be read as {kind}: {first_line(error)}") from error


def _batches(file: Path, kind: str) -> Iterator[Any]:
    import pyarrow.ipc
    import pyarrow.parquet

    if kind == "parquet":
        with pyarrow.parquet.ParquetFile(file) as table:
            yield from table.iter_batches(1000)
        return
    with pyarrow.memory_map(str(file)) as source:
        has_footer = source.read(6) == b"ARROW1"
        source.seek(0)
        reader = pyarrow.ipc.open_file(source) if has_footer else pyarrow.ipc.open_stream(source)
        yield from reader.read_all().to_batches(1000)


def _without_filling(value: Any, of_tool: bool = False) -> Any:
    """Remove the nulls with which Arrow gives every tool and call the fields of all others."""
    if isinstance(value, list):
        return [_without_filling(entry, of_tool) for entry in value]
    if not isinstance(value, dict):
        return value
    return {
        key: _without_filling(
            inner, of_tool or normalized(key) in ("tools", "functions", "tool_calls", "function_call")
        )
        for key, inner in value.items()
        if inner is not None or not of_tool
    }


# ---------------------------------------------------------------------- JSON


def _json(file: Path, encoding: str | None) -> Rows:
    """Read a value on each line, or values that span lines; the extension does not decide which."""
    numbered = ((n, line) for n, line in enumerate(lines(file, encoding), 1) if line.strip())
    first = next(numbered, None)
    if first is None:
        return
    try:
        json.loads(first[1])
    except json.JSONDecodeError:
        yield from _values(file, read_text(file, encoding), 1)
        return
    for number, line in chain([first], numbered):
        yield from _values(file, line, number)


def _values(file: Path, text: str, line: int) -> Rows:
    """Parse the JSON values in a text that starts at ``line``; lists are tables of rows."""
    decoder = json.JSONDecoder(parse_float=Number)
    text, position, counted = text.rstrip(), 0, 0
    while position < len(text):
        start = _SPACE.match(text, position).end()  # type: ignore[union-attr]
        line, counted = line + text.count("\n", counted, start), start
        try:
            value, position = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            cut = error.pos >= len(text) or error.msg.startswith("Unterminated")
            cause = "it ends too early; is the file cut off?" if cut else error.msg.removesuffix(" at")
            place = line + text.count("\n", start, error.pos)
            raise InputError(f"{file}, line {place}, column {error.colno}: not JSON: {cause}") from error
        table = _table_in(value)
        if table is None:
            yield f"line {line}", value
        else:
            yield from ((f"entry {number} of the list at line {line}", row) for number, row in enumerate(table, 1))


def _table_in(value: Any) -> list[Any] | None:
    """Return the rows in a list, or under a key such as ``data``; ``None`` if the value is a row itself."""
    if isinstance(value, dict):
        inner = [v for key, v in value.items() if normalized(key) in ("data", "rows", "records", "examples", "items")]
        holds_rows = len(inner) == 1 and isinstance(inner[0], list) and not Columns(None).fit(value)
        return inner[0] if holds_rows else None
    return value if isinstance(value, list) and not is_chat(value) else None


# ---------------------------------------------------------------------- CSV


def _table(file: Path, columns: Columns, encoding: str | None) -> Rows:
    """Read a table with commas, semicolons, tabs or bars; titles may stand above its header."""
    table = read_table(file, columns.fit, encoding, keep_spaces=True)
    header = table.header
    if not header:
        return
    if not columns.fit(header):
        raise InputError(f"{file}, line {table.line}: {columns.lacking(header)}")
    known = [normalized(name) for name in header]
    if twice := [name for name in columns.wanted(header) if known.count(name) > 1]:
        raise InputError(f"{file}, line {table.line}: two columns are named {twice[0]!r}")
    needed = max(k for k, name in enumerate(header) if name) + 1
    for line, cells in table.rows:
        if len(cells) < needed or any(cell.strip() for cell in cells[len(header) :]):
            hint = "is the row cut off?" if len(cells) < needed else f"put texts with {table.delimiter!r} in quotes"
            raise InputError(f"{file}, line {line}: {len(cells)} fields, the header has {needed}; {hint}")
        yield f"line {line}", dict(zip(header, cells, strict=False))
