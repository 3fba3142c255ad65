"""Take the classes of images from a table with a row for each file."""

from __future__ import annotations

import json
import math
import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path, PurePosixPath
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import Table, lines, read_table, suffix

from .._common.data_sets.formats import table_rows
from .._common.labels import label_name, single_label
from .._common.splits import split_of, split_of_path
from .._common.wording import listed

_FILES = (
    "file",
    "filename",
    "filepath",
    "path",
    "image",
    "imagepath",
    "imagename",
    "imagefile",
    "imageid",
    "img",
    "id",
    "key",
)
_LABELS = ("label", "labels", "class", "classname", "category", "target", "species", "breed", "diagnosis")
LABELS = (*_LABELS, "cls", "finelabel")
SPLITS = ("split", "set", "subset", "dataset", "datasets")
_OF_OBJECTS = (".jsonl", ".ndjson", ".parquet")
"""The tables with values of any type."""


@dataclass(frozen=True)
class Row:
    """What a table says of one file."""

    place: str
    file: str
    label: str
    split: str | None


class LabelTable:
    """A table with a column of files, a column of classes, and optionally one of splits.

    Args:
        file: A CSV file, in any dialect of :func:`lightning_dopt.files.read_table`, or a JSONL or parquet file.
        columns: The names of the first two; ``None`` recognizes the usual ones.

    Raises:
        ValueError: the file cannot be read, or lacks these columns.
    """

    def __init__(self, file: Path, columns: Sequence[str] | None) -> None:
        self.file, self._columns = file, columns
        self._unit = "row" if suffix(file) == ".parquet" else "line"
        self._table = self._of_objects() if suffix(file) in _OF_OBJECTS else read_table(file, self._find)
        header = self._table.header
        self._places = self._find(header)
        if not self._places:
            raise RefusalError(
                f"{file}, {self._unit} {self._table.line}: the columns are {listed(map(repr, header))}; "
                "name those of the files and the classes with --data.columns '[FILE,LABEL]'"
            )
        self.used = [header[k] for k in self._places]
        self.unused = [name for name in header if name and name not in self.used]

    def _of_objects(self) -> Table:
        """Open a table whose rows may lack columns. Only the columns in use are turned into text."""
        header = list(dict.fromkeys(name for _, row in _objects(self.file) for name in row))

        def cells() -> Iterator[tuple[int, list[str]]]:
            for number, row in _objects(self.file):
                try:
                    yield number, [name_in(row.get(name), name) if name in self.used else "" for name in header]
                except ValueError as error:
                    raise RefusalError(f"{self.file}, {self._unit} {number}: {error}") from error

        return Table(header, 1, "", cells())

    def _find(self, header: list[str]) -> list[int]:
        """Return the places of the columns, or none."""
        names = [_key(name) for name in header]
        wanted = (_FILES, LABELS) if self._columns is None else [[_key(name)] for name in self._columns]
        files, labels, splits = ([names.index(n) for n in known if n in names][:1] for known in (*wanted, SPLITS))
        return files + labels + splits if files and labels else []

    def rows(self) -> Iterator[Row]:
        """Read the rows, once. A split comes from its column, or else from the name of the table."""
        table = self._table
        width = max(k for k, name in enumerate(table.header) if name) + 1
        for line, cells in table.rows:
            place = f"{self.file}, {self._unit} {line}"
            if len(cells) < width or any(cell.strip() for cell in cells[len(table.header) :]):
                raise RefusalError(f"{place}: {len(cells)} fields, the header has {width}")
            file, label, *split = (unicodedata.normalize("NFC", cells[k].strip()) for k in self._places)
            if any(split) and split_of(split[0]) is None:
                raise RefusalError(
                    f"{place}: {split[0]!r} in {self.used[2]!r} is not one of the splits train, val and test"
                )
            yield Row(place, file.replace("\\", "/"), label, split_of(split[0] if any(split) else self.file.name))


def _objects(file: Path) -> Iterator[tuple[int, dict[str, Any]]]:
    """Yield the numbered rows of a table. ``datasets`` would name no line of JSON in its errors, and change its values."""
    if suffix(file) == ".parquet":
        yield from enumerate(table_rows(file), 1)
        return
    for number, line in enumerate(lines(file), 1):
        if not line.strip():
            continue
        try:
            row = json.loads(line, parse_float=label_name)
        except json.JSONDecodeError as error:
            raise RefusalError(f"{file}, line {number}: is not one object of JSON ({error.msg})") from error
        if not isinstance(row, dict):
            raise RefusalError(f"{file}, line {number}: must be an object with a 'file_name' and a 'label'")
        yield number, row


def name_in(value: Any, column: str) -> str:
    """Return the name or the number in a cell of any type; it is empty if the cell is.

    Raises:
        ValueError: the cell has several labels, or something else than a label.
    """
    value = single_label(value, column)
    if value is None or value == [] or (isinstance(value, float) and math.isnan(value)):
        return ""
    if isinstance(value, str):
        return unicodedata.normalize("NFC", value.strip())
    if not isinstance(value, int | float):
        raise RefusalError(
            f"{column!r} must be the name or the number of a class, not {str(value)[:40]}; for masks or boxes, train your own "
            "LightningModule with any strategy"
        )
    return label_name(str(value))


def column_among(columns: Iterable[str], wanted: Sequence[str]) -> str | None:
    """Return the column with the first of the wanted names, in any letter case and with any gaps."""
    return next(columns_among(columns, wanted), None)


def columns_among(columns: Iterable[str], wanted: Sequence[str]) -> Iterator[str]:
    """Yield all such columns."""
    by_key = {_key(column): column for column in columns}
    by_key = {key.rpartition(".")[2]: by_key[key] for key in by_key if key.endswith(".cls")} | by_key
    return (by_key[key] for key in map(_key, wanted) if key in by_key)


def is_table(name: str) -> bool:
    """Check whether a file may have labels. A competition's sample submission has made-up ones."""
    return suffix(name) in (".csv", ".tsv", *_OF_OBJECTS) and "submission" not in Path(name).name.lower()


def tables_among(files: Sequence[Path], columns: Sequence[str] | None) -> list[LabelTable]:
    """Open those of some files that are tables of labels."""
    found = []
    for file in files:
        if is_table(file.name):
            try:
                found.append(LabelTable(file, columns))
            except ValueError:  # it is named among the files that are left out
                continue
    return found


class Finder:
    """Finds the image that a row means: by the end of its path, with or without the extension, in any letter case.

    Args:
        names: The paths of the images below the folder of the data.
    """

    def __init__(self, names: Sequence[str]) -> None:
        self._by_path: dict[tuple[str, ...], list[str]] = defaultdict(list)
        self._by_end: dict[tuple[str, ...], list[str]] = defaultdict(list)
        for name in names:
            path = PurePosixPath(name.casefold())
            for file in {path.name, path.stem}:
                parts = (*path.parts[:-1], file)
                self._by_path[parts].append(name)
                for start in range(len(parts)):
                    self._by_end[parts[start:]].append(name)

    def find(self, row: Row, folder: str) -> str | None:
        """Return the path of a row's image, or ``None``.

        Args:
            row: Row of a table.
            folder: The table's folder below that of the data.

        Raises:
            ValueError: several images fit equally well.
        """
        parts = PurePosixPath(row.file.casefold()).parts or ("",)
        own = PurePosixPath(folder.casefold()).parts
        # The path from the table's folder fits best, then one that ends like the row's, then the longest that the row's ends with.
        shorter = (self._by_path.get(parts[start:]) for start in range(1, len(parts)))
        candidates = self._by_path.get(own + parts) or self._by_end.get(parts) or next(filter(None, shorter), None)
        if not candidates:
            return None

        def fit(candidate: str) -> tuple[bool, bool]:
            *above, _ = candidate.casefold().split("/")
            in_split = split_of_path(above) == (row.split or split_of_path(own) or "train")
            return in_split, candidate.endswith(row.file)

        ranked = sorted(((fit(candidate), candidate) for candidate in candidates), reverse=True)
        if len(ranked) > 1 and ranked[0][0] == ranked[1][0]:
            raise RefusalError(f"{row.place}: {row.file!r} may be {ranked[1][1]} or {ranked[0][1]}: write its path")
        return ranked[0][1]


@lru_cache(maxsize=1024)
def _key(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).lower()
