"""Take the classes of images from a table with a row for each file."""

from __future__ import annotations

import re
import unicodedata
from collections import defaultdict
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path, PurePosixPath

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import read_table, suffix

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
)
_LABELS = ("label", "labels", "class", "classname", "category", "target", "species", "breed", "diagnosis")
_SPLITS = ("split", "set", "subset", "dataset", "datasets")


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
        file: A CSV file, in any dialect of :func:`lightning_dopt.files.read_table`.
        columns: The names of the first two; ``None`` recognizes the usual ones.

    Raises:
        ValueError: the file cannot be read, or lacks these columns.
    """

    def __init__(self, file: Path, columns: Sequence[str] | None) -> None:
        self.file, self._columns = file, columns
        self._table = read_table(file, self._find)
        header = self._table.header
        self._places = self._find(header)
        if not self._places:
            raise RefusalError(
                f"{file}, line {self._table.line}: the columns are {listed(map(repr, header))}; name those of the files and the "
                "classes with --data.columns '[FILE,LABEL]'"
            )
        self.used = [header[k] for k in self._places]
        self.unused = [name for name in header if name and name not in self.used]

    def _find(self, header: list[str]) -> list[int]:
        """Return the places of the columns, or none."""
        names = [_key(name) for name in header]
        wanted = (_FILES, _LABELS) if self._columns is None else [[_key(name)] for name in self._columns]
        files, labels, splits = ([names.index(n) for n in known if n in names][:1] for known in (*wanted, _SPLITS))
        return files + labels + splits if files and labels else []

    def rows(self) -> Iterator[Row]:
        """Read the rows, once. A split comes from its column, or else from the name of the table."""
        table = self._table
        width = max(k for k, name in enumerate(table.header) if name) + 1
        for line, cells in table.rows:
            place = f"{self.file}, line {line}"
            if len(cells) < width or any(cell.strip() for cell in cells[len(table.header) :]):
                raise RefusalError(f"{place}: {len(cells)} fields, the header has {width}")
            file, label, *split = (unicodedata.normalize("NFC", cells[k].strip()) for k in self._places)
            if any(split) and split_of(split[0]) is None:
                raise RefusalError(
                    f"{place}: {split[0]!r} in {self.used[2]!r} is not one of the splits train, val and test"
                )
            yield Row(place, file.replace("\\", "/"), label, split_of(split[0] if any(split) else self.file.name))


def tables_among(files: Sequence[Path], columns: Sequence[str] | None) -> list[LabelTable]:
    """Open those of some files that are tables of labels. A competition's sample submission has made-up ones."""
    found = []
    for file in files:
        if suffix(file) in (".csv", ".tsv") and "submission" not in file.name.lower():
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
        self._by_name: dict[str, list[str]] = defaultdict(list)
        for name in names:
            path = PurePosixPath(name.casefold())
            for key in {path.name, path.stem}:
                self._by_name[key].append(name)

    def find(self, row: Row, folder: str) -> str | None:
        """Return the path of a row's image, or ``None``.

        Args:
            row: Row of a table.
            folder: The table's folder below that of the data.

        Raises:
            ValueError: several images fit equally well.
        """
        *parents, name = PurePosixPath(row.file.casefold()).parts or ("",)
        own = list(PurePosixPath(folder.casefold()).parts)

        def fit(candidate: str) -> tuple[int, ...]:
            *above, _ = candidate.casefold().split("/")
            shared = next((k for k, (a, b) in enumerate(zip(above[::-1], parents[::-1], strict=False)) if a != b), None)
            if shared is not None:
                return (0,)  # it lies in another folder than the row says
            beside = above == own + parents
            in_split = split_of_path(above) == (row.split or split_of_path(own) or "train")
            return 1, min(len(above), len(parents)), beside, in_split, candidate.endswith(row.file)

        ranked = sorted(((fit(candidate), candidate) for candidate in self._by_name.get(name, ())), reverse=True)
        if not ranked or ranked[0][0] == (0,):
            return None
        if len(ranked) > 1 and ranked[0][0] == ranked[1][0]:
            raise RefusalError(f"{row.place}: {row.file!r} may be {ranked[1][1]} or {ranked[0][1]}: write its path")
        return ranked[0][1]


def _key(name: str) -> str:
    return re.sub(r"[\s_-]", "", name).lower()
