"""Take the classes and the splits of images from a table or a list with a row for each file."""

from __future__ import annotations

import json
import math
import unicodedata
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from itertools import chain, islice
from pathlib import Path, PurePosixPath
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import Table, lines, read_table, suffix

from .._common.account import Account
from .._common.data_sets.formats import table_rows
from .._common.errors import TOO_DEEP
from .._common.labels import label_name, single_label
from .._common.splits import split_of, split_of_path
from .._common.survey import letters
from .._common.unread import split_of_list
from .._common.wording import listed, option
from .lists import read_list
from .masks import is_mask
from .reading import is_image

_IDS = ("id", "key")
"""These may also number the rows."""
_FILES = ("file", "filename", "filepath", "path", "image", "imagepath", "imagename", "imagefile", "imageid", "img")
_LABELS = ("label", "labels", "class", "classname", "category", "target", "species", "breed", "diagnosis")
LABELS = (*_LABELS, "cls", "finelabel", "dx")
SPLITS = ("split", "set", "subset", "dataset", "datasets")
_OF_OBJECTS = (".jsonl", ".ndjson", ".parquet")
"""The tables with values of any type."""
_SAMPLE = 1000
"""The rows of a table that tell which column has the files."""


@dataclass(frozen=True)
class Row:
    """What a table says of one file."""

    place: str
    file: str
    label: str
    split: str | None


class LabelTable:
    """A table or a list with a column of files, and optionally one of classes and one of splits.

    Args:
        file: A CSV file, in any dialect of :func:`lightning_dopt.files.read_table`, a JSONL or parquet file, or a list.
        columns: The names or positions of the first two; ``None`` recognizes them.
        images: The :func:`file_names` of the images, by which a column of files is known. Without them only names count.

    Raises:
        ValueError: the file cannot be read.
    """

    def __init__(self, file: Path, columns: Sequence[str] | None, images: Collection[str] = ()) -> None:
        self.file, self._columns = file, columns
        self._unit = "row" if suffix(file) == ".parquet" else "line"
        self._table = table = self._open(images)
        self.has_header = bool(table.line)
        self.key, self.label = self._named(table.header)
        self.fitting: list[str] = []
        """The columns whose values name the images best."""
        self.entries: list[str] = []
        """The first cells in the column of the files."""
        if images:
            sample = list(islice(table.rows, _SAMPLE if self.has_header else None))
            table.rows = chain(sample, table.rows)
            self._judge([dict(zip(table.header, map(str, cells), strict=False)) for _, cells in sample], images)

    def _open(self, images: Collection[str]) -> Table:
        if suffix(self.file) in _OF_OBJECTS:
            header = list(dict.fromkeys(name for _, row in _objects(self.file) for name in row))
            rows: Any = ((number, list(map(row.get, header))) for number, row in _objects(self.file))
            return Table(header, 1, "", rows)
        if suffix(self.file) != ".mat":
            table = read_table(self.file, lambda names: all(self._named(names)))
            is_row = any(is_image(Path(cell).suffix) or _base(cell) in images for cell in table.header)
            if not images or all(self._named(table.header)) or (is_table(self.file.name) and not is_row):
                return table
        return read_list(self.file)

    def _named(self, header: list[str]) -> list[str | None]:
        """Return the columns of the files and of the classes, by their names."""
        wanted = ((*_FILES, *_IDS), LABELS) if self._columns is None else [[name] for name in self._columns]
        return [column_among(header[::-1], names) for names in wanted]

    def _judge(self, rows: list[dict[str, str]], images: Collection[str]) -> None:
        """Find the column of the files by its values."""
        ranks = {}
        for name in filter(None, self._table.header):
            if found := naming_images([row.get(name, "") for row in rows], images):
                ranks[name] = not all(map(str.isdigit, found)), len(found)
        best = [name for name in ranks if ranks[name] == max(ranks.values())]
        is_settled = (self._columns and self.key and self.label) or (self.key in best and letters(self.key) not in _IDS)
        # Two columns with the same files are one choice.
        self.fitting = (
            best[:1]
            if is_settled
            else [*{tuple(Path(row.get(name, "")).stem for row in rows): name for name in best}.values()]
        )
        if self.fitting and not is_settled:
            self.key = self.fitting[0]
        self.entries = [row.get(self.key or "", "") for row in rows]
        if self.key == "0" and self._columns is None and not all(split_of(row.get("1", "train")) for row in rows):
            self.label = "1"

    @cached_property
    def _rows(self) -> dict[str, dict[str, Any]]:
        table = self._table
        width = max(k for k, name in enumerate(table.header) if name) + 1
        rows = {}
        for line, cells in table.rows:
            place = f"{self.file}, {self._unit} {line}"
            if len(cells) < width or any(cell.strip() for cell in cells[len(table.header) :]):
                raise RefusalError(f"{place}: {len(cells)} fields, the header has {width}")
            rows[place] = dict(reversed([*zip(table.header, cells, strict=False)]))
        return rows

    def require_labels(self) -> LabelTable:
        """Refuse a table that is meant to have the classes, but lacks the columns."""
        if not (self.key and self.label):
            raise RefusalError(
                f"{self.file}, {self._unit} {self._table.line or 1}: the columns are {listed(map(repr, self._table.header))}; "
                "name those of the files and the classes with --data.columns '[FILE,LABEL]'"
            )
        return self

    def rows(self, account: Account, with_labels: bool = True) -> Iterator[Row]:
        """Read the rows. A split comes from its column, or else from the name of the table."""
        survey = account.survey(LABELS, self._rows.values())
        if len(self.fitting) > 1:
            advice = f"choose one, as with {option('columns', [self.fitting[1], self.label or 'LABEL'])}"
            raise RefusalError(f"{self.file}: both {self.fitting[0]!r} and {self.fitting[1]!r} name images; {advice}")
        used = [self.key or "", self.label or ""]
        labels = [*columns_among(survey.counts, LABELS)] if with_labels and self._columns is None else []
        is_chosen = account.split_by is None or self.file.match(account.split_by)
        marks = (replace(account, split_by=None) if is_chosen else account).judge(self.file, survey, used, labels)
        account.note("unused columns", (repr(name) for name in survey.counts if with_labels and name not in used))
        default = split_of_list(self.file) if is_chosen else None
        if marks.cells or marks.rest:
            default = default or "train"
        for place, row in self._rows.items() if with_labels or default else ():
            try:
                file, label = (self._text(row, name) for name in (self.key, self.label if with_labels else None))
            except ValueError as error:
                raise RefusalError(f"{place}: {error}") from error
            split = marks.split_in(row) or default
            yield Row(place, file.replace("\\", "/"), label, split)

    def _text(self, row: dict[str, Any], column: str | None) -> str:
        if column and suffix(self.file) in _OF_OBJECTS:
            return name_in(row[column], column)
        return unicodedata.normalize("NFC", row[column].strip()) if column else ""


def file_names(names: Iterable[str]) -> set[str]:
    """Return what the path of each image may end with in a table."""
    return {name for file in map(_base, names) for name in (file, file.rpartition(".")[0])}


def naming_images(cells: Collection[str], images: Collection[str]) -> set[str]:
    """Return the cells that are among the :func:`file_names`. Bare numbers and words count only if most cells are."""
    found = {cell for cell in cells if _base(cell) in images}
    return found if 2 * len(found) > len(cells) or any("/" in file or is_image(file) for file in found) else set()


def _base(name: str) -> str:
    return unicodedata.normalize("NFC", name.replace("\\", "/").rpartition("/")[2].strip()).casefold()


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
        except RecursionError as error:
            raise RefusalError(f"{file}, line {number}: {TOO_DEEP}") from error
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
    by_key = {letters(column): column for column in columns}
    by_key = {key.rpartition(".")[2]: by_key[key] for key in by_key if key.endswith(".cls")} | by_key
    return (by_key[key] for key in map(letters, wanted) if key in by_key)


def is_table(name: str) -> bool:
    """Check whether a file may have labels. A competition's sample submission has made-up ones."""
    return suffix(name) in (".csv", ".tsv", *_OF_OBJECTS) and "submission" not in Path(name).name.lower()


def tables_among(
    files: Iterable[Path], columns: Sequence[str] | None, images: Collection[str] = ()
) -> list[LabelTable]:
    """Open those of some files that name images, or whose columns are named so."""
    found = []
    for file in files:
        with suppress(ValueError, OSError):  # it is named among the files that are left out
            found.append(LabelTable(file, columns, images))
    return [table for table in found if table.fitting or (table.key and table.label)]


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

    def candidates(self, file: str, folder: str = "") -> list[str] | None:
        """Return the images that a path may mean, in a table in some folder."""
        parts = PurePosixPath(file.casefold().lstrip("/")).parts or ("",)
        own = PurePosixPath(folder.casefold()).parts
        # The path from the table's folder fits best, then one that ends like the row's, then the longest that the row's ends with.
        shorter = (self._by_path.get(parts[start:]) for start in range(1, len(parts)))
        return self._by_path.get(own + parts) or self._by_end.get(parts) or next(filter(None, shorter), None)

    def find(self, row: Row, folder: str) -> str | None:
        """Return the path of a row's image, or ``None``.

        Args:
            row: Row of a table.
            folder: The table's folder below that of the data.

        Raises:
            ValueError: several images fit equally well.
        """
        candidates = self.candidates(row.file, folder)
        if not candidates or len(candidates) == 1:
            return candidates[0] if candidates else None
        default = split_of(row.split or "") or split_of_path(folder.casefold().split("/")) or "train"

        def fit(candidate: str) -> tuple[bool, ...]:
            *above, _ = candidate.casefold().split("/")
            return split_of_path(above) == default, candidate.endswith(row.file), not is_mask(candidate)

        ranked = sorted(((fit(candidate), candidate) for candidate in candidates), reverse=True)
        if ranked[0][0] == ranked[1][0] and ranked[0][1].lower() != ranked[1][1].lower():
            raise RefusalError(f"{row.place}: {row.file!r} may be {ranked[1][1]} or {ranked[0][1]}: write its path")
        return ranked[0][1]
