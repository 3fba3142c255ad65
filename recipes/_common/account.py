"""The account of an input: the role of each file, folder level and column, for images and for texts.

A reader makes a :class:`Survey` of the values in its columns. The :class:`Account` decides by them which column has the splits,
and whether that of the labels is in doubt. What it cannot decide is refused with the option that does.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from .data_sets.choice import OPTIONS, meant
from .errors import InputError
from .splits import split_in, split_of
from .wording import listed

Survey = defaultdict[str, Counter[str]]
"""The number of rows with each value, by the column."""
OTHER = "..."
"""Stands for a value that is no name: a list, a long text, or one among too many."""
_LONGEST = 60
_MOST = 2000
_OF_SPLITS = re.compile(r"(data|sub)?_?sets?|partition|fold|usage|stage|phase", re.IGNORECASE)
_DISCARDED = re.compile(r"(?i)(^|/)(_temp\w*|_?tmp|[^/]*\.tmp|[$#@]recycle(\.bin)?|recycler|#snapshot|_delta_log)/")
_LOGS = {"Delta": "_delta_log", "Hudi": ".hoodie", "Iceberg": "metadata/*.metadata.json"}


def survey_of(rows: Iterable[Mapping[str, Any]]) -> Survey:
    """Count the values of some rows."""
    survey: Survey = defaultdict(Counter)
    for row in rows:
        tally(survey, row)
    return survey


def tally(survey: Survey, row: Mapping[str, Any]) -> None:
    """Count the values of a further row."""
    for column, value in cells_of(row).items():
        survey[column][value if len(survey[column]) < _MOST else OTHER] += 1


def cells_of(row: Mapping[str, Any]) -> dict[str, str]:
    """Return the cells of a row that are not empty as texts, also inner ones such as ``meta.split``."""
    cells: dict[str, str] = {}
    for column, value in row.items():
        if isinstance(value, dict):
            cells |= {f"{column}.{key}": cell for key, cell in cells_of(value).items()}
        elif value not in (None, "") and value == value:  # pandas writes NaN into an empty cell
            is_name = isinstance(value, str | int | float) and len(str(value)) <= _LONGEST
            cells[column] = str(value).strip() if is_name else OTHER
    return cells


def partitions(folders: Iterable[str]) -> dict[str, str]:
    """Return the cells that folders such as ``label=cat`` stand for. Spark and Arrow remove those columns from the files."""
    pairs = (name.split("=", 1) for name in folders if "=" in name)
    return {column: unquote(value).replace("__HIVE_DEFAULT_PARTITION__", "") for column, value in pairs}


def emptiness(column: str) -> str:
    """Say why a table gives no example."""
    return f"the column {column!r} is empty in all rows; fill it, or name others with --data.columns"


def require_one_label(source: object, survey: Survey, fitting: list[str], inputs: object) -> None:
    """Refuse rows that may have their label in several columns, unless those agree or the first is named as a label.

    Args:
        source: Names the rows.
        survey: Of the rows.
        fitting: The columns that are named like labels, with the one in use first.
        inputs: The other columns for ``--data.columns``.
    """
    for other in fitting[1:]:
        first, second = survey[fitting[0]], survey[other]
        differs = len(second) > 1 and OTHER not in second and sorted(first.values()) != sorted(second.values())
        if differs and ("label" not in fitting[0].lower() or ("label" in other and first.total() < second.total())):
            advice = f"choose one, as with --data.columns '[{inputs},{other}]'"
            raise InputError(f"{source}: both {fitting[0]!r} and {other!r} may have the labels; {advice}")


@dataclass
class Account:
    """The options that divide an input, and the roles that its parts have got."""

    judges: bool = True
    """False for a run that began before 0.8.0, in which only the names of files and columns count."""
    split_by: str | None = None
    """The option ``--data.split_by``."""
    split: str | None = None
    """The option ``--data.split``."""
    inner: Mapping[str, str] = field(default_factory=dict)
    """The split that an option asks for, by its use, if no file has that name."""
    roles: dict[str, str] = field(default_factory=dict)
    """The role of each file, folder or column."""

    def note(self, role: str, things: Iterable[object]) -> None:
        """Give a role to those of some files, folders or columns that have none yet."""
        self.roles |= {str(thing): self.roles.get(str(thing), role) for thing in things if thing}

    def having(self, role: str) -> str:
        """Name the parts with a role."""
        return listed(thing for thing, own in self.roles.items() if own == role)

    def __str__(self) -> str:
        return "; ".join(f"{role}: {self.having(role)}" for role in dict.fromkeys(self.roles.values()))

    def keeps(self, name: str) -> bool:
        """Check that a path within the data leads through no temporary folder or recycle bin, and note such a folder."""
        if found := self.judges and _DISCARDED.search(name):
            self.note("discarded", [name[: found.end()]])
        return not found

    def refuse_logged_tables(self, files: Iterable[Path]) -> None:
        """Refuse the parquet files of a table whose log says which of them still count."""
        for folder in {above for file in files if self.judges and file.suffix == ".parquet" for above in file.parents}:
            for kind in (kind for kind, log in _LOGS.items() if any(folder.glob(log))):
                advice = f"read it with a library for {kind}, and save the rows in another folder"
                raise InputError(f"{folder}: is a {kind} table, whose files also have deleted rows; {advice}")

    def split_column(self, source: object, survey: Survey, used: Collection[str | None], is_whole: bool = True) -> str:
        """Return the column that has the splits, or the empty name.

        Args:
            source: Names the rows.
            survey: Of the rows.
            used: The columns with the inputs and the labels.
            is_whole: There are no further rows, as those of other shards.

        Raises:
            InputError: several columns divide the rows differently.
        """
        unused = [name for name in survey if name not in used]
        found = [name for name in unused if _has_splits(name, survey[name], has_gaps(survey, name) or not is_whole)]
        if self.split_by is not None:
            found = [name for name in survey if name.lower() == self.split_by.lower()]
        if len({_count(name, survey[name], "train") for name in found}) > 1:
            raise InputError(f"{source}: {listed(map(repr, found))} have different splits; choose with --data.split_by")
        self.note("splits", map(repr, found))
        return max(found, key=lambda name: len(survey[name]), default="")

    def uses(self, splits: Collection[str]) -> dict[str, str | None]:
        """Return ``train``, ``val``, ``test`` or ``None`` for each split, by the options or else by its name.

        Raises:
            InputError: a name tells no use, or an option names what the input does not have.
        """
        if self.split_by not in (None, "none") and "splits" not in self.roles.values():
            raise InputError(f"--data.split_by={self.split_by}: is no column, and matches no list of images")
        uses = {name: split_of(name) or ("train" if len(splits) == 1 else None) for name in sorted(splits)}
        if self.split is None and not all(uses.values()):
            advice = "name those to train on, as in --data.split A+B, or pass --data.split_by none to use all rows"
            raise InputError(f"{self.having('splits')} has the splits {listed(map(repr, uses))}; {advice}")
        for use, given in {"train": self.split or "", **self.inner}.items():
            terms = [meant(splits, term) for term in given.split("+")]
            if use in self.inner and ("[" in given or not all(terms)):
                raise InputError(f"{OPTIONS[use]}={given}: must be among the whole splits {listed(uses)}")
            if chosen := [name for term in terms for name in term]:
                uses |= {name: None for name in splits if uses[name] == use} | dict.fromkeys(chosen, use)
        self.note("unused splits", (name for name in uses if uses[name] is None))
        return uses


def has_gaps(survey: Survey, column: str) -> bool:
    """Check whether a column is empty in some rows."""
    return survey[column].total() < max(counts.total() for counts in survey.values())


def _count(column: str, counts: Counter[str], split: str) -> int:
    return sum(counts[value] for value in counts if split_of(split_in(column, value)) == split)


def _has_splits(column: str, counts: Counter[str], has_other_rows: bool) -> bool:
    """Check for values that mark rows as held out, or for a column ``split``, which may do so with any values."""
    if all(split_in(column, value) != value for value in counts):  # if most rows are "valid", that is their quality
        return 2 * _count(column, counts, "val") <= counts.total()
    kinds = set(map(split_of, counts))
    plain = {split_of(value, alone=True) for value in counts}
    has_training = (
        "train" in plain or ("train" in kinds and None not in kinds) or (has_other_rows and None not in plain)
    )
    holds_out = bool(kinds & {"val", "test"}) and bool(has_training or _OF_SPLITS.fullmatch(column))
    return OTHER not in counts and (holds_out or column.lower().endswith("split"))
