"""Read the rows of a JSON file of any size: a value on each line, values that span lines, or lists of rows."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import Any

from lightning_dopt.files import lines

from ..._common.errors import TOO_DEEP, InputError
from ..._common.splits import split_of
from .messages import Number, is_chat, normalized
from .records import Columns

Rows = Iterator[tuple[str, Any]]
"""Rows, each after its place in the file."""

_WINDOW = 1 << 20
"""Characters that are read at once. A longer list is read entry by entry."""
_AHEAD = 1 << 14
"""Characters of short lines that are read at once."""
_SPACE = re.compile(r"\s*")
_TABLES = ("data", "rows", "records", "examples", "items")
_LONG = object()
_LOOK_AHEAD = 16
"""An error this near to the end of what is read may be a word or an escape that continues."""


def rows(file: Path, columns: Columns, encoding: str | None) -> Rows:
    """Yield the rows; the extension does not decide how they are laid out.

    Raises:
        InputError: with the line and the column of what is not JSON.
    """
    text = _JsonWindow(file, encoding)
    while first := text.peek():
        line = text.line()
        limit = _WINDOW if first in "[{" else None
        value = text.value(at_most=limit)
        if isinstance(value, dict) and list not in map(type, value.values()):
            yield f"line {line}", value
        elif value is not _LONG:
            yield from _rows_in(value, line, columns)
        elif first == "[":
            yield from _long_list(text, line)
        else:
            yield from _long_object(text, line, columns)


def _rows_in(value: Any, line: int, columns: Columns) -> Rows:
    """Yield the rows in a list, or under a key such as ``data``, or else the value itself."""
    table = None
    if isinstance(value, list) and not is_chat(value):
        table = value
    elif isinstance(value, dict) and _has_splits(value):
        table = [{"split": split} | row for split, own in value.items() for row in own]
    elif isinstance(value, dict):
        inner = [v for key, v in value.items() if normalized(key) in _TABLES]
        if len(inner) == 1 and isinstance(inner[0], list) and not columns.fit(value):
            table = inner[0]
    if table is None:
        yield f"line {line}", value
    else:
        yield from zip(_entries(line), table, strict=False)


def _has_splits(value: dict[str, Any]) -> bool:
    """Check for an object such as ``{"train": [...], "test": [...]}`` with a list of rows for each split."""
    are_lists = all(split_of(key, alone=True) and isinstance(own, list) for key, own in value.items())
    return len(value) > 1 and are_lists and all(isinstance(row, dict) for own in value.values() for row in own)


def _entries(line: int) -> Iterator[str]:
    return (f"entry {number} of the list at line {line}" for number in count(1))


def _long_list(text: _JsonWindow, line: int) -> Rows:
    entries = (text.next_value() for _ in text.members("]"))
    for place, entry in zip(_entries(line), entries, strict=False):
        if is_chat([entry]):
            # The list is one long chat, so the remaining entries are its other messages.
            yield f"line {line}", [entry, *entries]
        else:
            yield place, entry


def _long_object(text: _JsonWindow, line: int, columns: Columns) -> Rows:
    value = {}
    has_rows = False
    for _ in text.members("}"):
        if text.peek() != '"':
            raise text.error("Expecting property name enclosed in double quotes")
        key = text.value()
        text.expect(":")
        if normalized(key) in _TABLES and text.peek() == "[" and not columns.fit(value):
            has_rows = True
            yield from _long_list(text, line)
        else:
            value[key] = text.next_value()
    if not has_rows:
        yield from _rows_in(value, line, columns)


class _JsonWindow:
    """A window that moves through a file."""

    def __init__(self, file: Path, encoding: str | None) -> None:
        self._file = file
        self._pieces = lines(file, encoding, longest=_WINDOW)
        self._decoder = json.JSONDecoder(parse_float=Number)
        self._text = ""
        self._position = 0
        self._line = 1
        self._counted = 0
        """The position up to which ``_line`` has counted the line breaks."""
        self._column = 0
        """Characters of the window's first line that lie before it."""

    def line(self) -> int:
        self._line += self._text.count("\n", self._counted, self._position)
        self._counted = self._position
        return self._line

    def _read(self, size: int) -> bool:
        """Drop what is parsed, and add ``size`` characters or more, or one line for 0. Return whether there were any."""
        more = []
        read = 0
        for piece in self._pieces:
            more.append(piece)
            read += len(piece)
            if read >= size:
                break
        if not more:
            return False
        # Lines and columns must be counted before their text is dropped.
        self.line()
        self._column = self._column_at(self._position) - 1
        self._text = "".join([self._text[self._position :], *more])
        self._position = self._counted = 0
        return True

    def _column_at(self, position: int) -> int:
        start = self._text.rfind("\n", 0, position)
        if start < 0:
            return self._column + position + 1
        return position - start

    def peek(self) -> str:
        """Skip spaces, and return the next character; nothing at the end."""
        while True:
            self._position = _SPACE.match(self._text, self._position).end()  # type: ignore[union-attr]
            if self._position < len(self._text) or not self._read(_AHEAD):
                return self._text[self._position : self._position + 1]

    def next_value(self) -> Any:
        """Skip spaces, and parse a value."""
        self.peek()
        return self.value()

    def value(self, at_most: int | None = None) -> Any:
        """Parse the value at this position; :data:`_LONG`, without moving, if it has more characters than ``at_most``."""
        while True:
            buffered = len(self._text) - self._position
            try:
                value, end = self._decoder.raw_decode(self._text, self._position)
            except RecursionError as error:
                raise InputError(f"{self._file}, line {self.line()}: {TOO_DEEP}") from error
            except json.JSONDecodeError as error:
                open_text = error.msg.startswith("Unterminated")
                is_near_end = len(self._text) - error.pos < _LOOK_AHEAD
                # A word does not continue after the end of a line.
                open_word = is_near_end and "\n" not in self._text[error.pos :]
                if open_text or open_word:
                    if at_most is not None and buffered >= at_most:
                        return _LONG
                    if self._read(buffered + _WINDOW // 16):
                        continue
                self._position = error.pos
                raise self.error(error.msg.removesuffix(" at"), open_text) from error
            may_continue = isinstance(value, (int, float)) and len(self._text) - end < 3  # as 1e+ does
            if not (may_continue and self._read(0)):
                self._position = end
                return value

    def members(self, closing: str) -> Iterator[None]:
        """Step into a list or an object, and stop before each of its members."""
        self._position += 1
        first = True
        while self.peek() != closing:
            if not first:
                self.expect(",")
            first = False
            yield
        self._position += 1

    def expect(self, sign: str) -> None:
        if self.peek() != sign:
            raise self.error(f"Expecting {sign!r} delimiter")
        self._position += 1

    def error(self, cause: str, cut: bool = False) -> InputError:
        """Return the refusal of the present position."""
        rest = self._text[self._position :]
        if not rest.strip() or (cause.startswith("Invalid control") and rest.startswith("\n")):
            cut = True
            self._position = min(self._position, len(self._text.rstrip()))
            self._line -= self._text.count("\n", self._position, self._counted)
            self._counted = min(self._counted, self._position)
        if cut:
            cause = "it ends too early; is the file cut off?"
        return InputError(
            f"{self._file}, line {self.line()}, column {self._column_at(self._position)}: not JSON: {cause}"
        )
