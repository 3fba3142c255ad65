"""Read the rows of JSON, CSV, parquet and text files, each with its place for error messages.

The loaders of ``datasets`` name no line in their errors, take neither UTF-16 nor semicolons by themselves, and turn an answer
such as ``NA`` or ``007`` into something else. So text formats are parsed here.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import chain
from pathlib import Path
from typing import Any

from lightning_dopt.files import EncodingError, first_line, lines, read_table, read_text

from ...sites import InputError
from . import files
from .records import Columns, Record, Text, normalized

Rows = Iterator[tuple[str, Any]]
"""Rows, each after its place in the file."""

_PIECE = 100_000
"""Characters of a text file that are tokenized at once."""
_SPACE = re.compile(r"\s*")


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
    if kind == "text":
        yield from _pieces(file, encoding)
        return
    if kind == "parquet":
        rows = _parquet(file)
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


def _pieces(file: Path, encoding: str | None) -> Iterator[tuple[str, Text]]:
    """Cut a text file, which is one document, into pieces of whole lines."""
    piece: list[str] = []
    size, starts = 0, True
    for line in lines(file, encoding):
        if size > _PIECE and line.strip():
            text = "".join(piece)
            yield str(file), Text(text.lstrip() if starts else text, starts, ends=False)
            piece, size, starts = [], 0, False
        piece.append(line)
        size += len(line)
    if rest := "".join(piece).rstrip():
        yield str(file), Text(rest.lstrip() if starts else rest, starts, ends=True)


def _parquet(file: Path) -> Rows:
    import pyarrow.parquet

    try:
        with pyarrow.parquet.ParquetFile(file) as table:
            rows = chain.from_iterable(batch.to_pylist() for batch in table.iter_batches(1000))
            yield from ((f"row {number}", row) for number, row in enumerate(rows, 1))
    except (OSError, pyarrow.ArrowException) as error:
        raise InputError(f"{file}: cannot be read as parquet: {first_line(error)}") from error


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
    decoder = json.JSONDecoder()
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
    return value if isinstance(value, list) and not Columns.is_chat(value) else None


# ---------------------------------------------------------------------- CSV


def _table(file: Path, columns: Columns, encoding: str | None) -> Rows:
    """Read a table with commas, semicolons, tabs or bars; titles may stand above its header."""
    table = read_table(file, columns.fit, encoding)
    header = table.header
    if not header:
        return
    if not columns.fit(header):
        raise InputError(f"{file}, line {table.line}: {columns.lacking(header)}")
    known = [normalized(name) for name in header]
    if twice := [name for name in columns.fit(header) if known.count(name) > 1]:
        raise InputError(f"{file}, line {table.line}: two columns are named {twice[0]!r}")
    needed = max(k for k, name in enumerate(header) if name) + 1
    for line, cells in table.rows:
        if len(cells) < needed or any(cell.strip() for cell in cells[len(header) :]):
            hint = "is the row cut off?" if len(cells) < needed else f"put texts with {table.delimiter!r} in quotes"
            raise InputError(f"{file}, line {line}: {len(cells)} fields, the header has {needed}; {hint}")
        yield f"line {line}", dict(zip(header, cells, strict=False))
