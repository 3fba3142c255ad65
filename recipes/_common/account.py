"""The account of an input: the role of each file, folder level and column, for images and for texts.

A reader makes a :class:`Survey` of the values in its columns. The :class:`Account` decides by them which column has the splits,
and whether that of the labels is in doubt. What it cannot decide is refused with the option that does.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import unquote

from .data_sets.choice import OPTIONS, meant
from .errors import InputError
from .splits import split_of
from .survey import OTHER, Marks, Survey
from .wording import listed, option

_DISCARDED = re.compile(r"(?i)(^|/)(_temp\w*|_?tmp|[^/]*\.tmp|[$#@]recycle(\.bin)?|recycler|#snapshot|_delta_log)/")
_LOGS = {"Delta": "_delta_log", "Hudi": ".hoodie", "Iceberg": "metadata/*.metadata.json"}


def partitions(folders: Iterable[str]) -> dict[str, str]:
    """Return the cells that folders such as ``label=cat`` stand for. Spark and Arrow remove those columns from the files."""
    pairs = (name.split("=", 1) for name in folders if "=" in name)
    return {column: unquote(value).replace("__HIVE_DEFAULT_PARTITION__", "") for column, value in pairs}


def refuse_doubts(doubts: Iterable[str]) -> None:
    """Stop at the first doubt about a label, a split or a shard. Each names the option that decides it."""
    for doubt in doubts:
        raise InputError(doubt)


def emptiness(column: str) -> str:
    """Say why a table gives no example."""
    return f"the column {column!r} is empty in all rows; fill it, or name others with --data.columns"


@dataclass
class Account:
    """The options that divide an input, and the roles that its parts have got."""

    split_by: str | None = None
    """The option ``--data.split_by``."""
    split: str | None = None
    """The option ``--data.split``."""
    inner: Mapping[str, str] = field(default_factory=dict)
    """The split that an option asks for, by its use, if no file has that name."""
    roles: dict[str, str] = field(default_factory=dict)
    """The role of each file, folder or column."""
    faults: list[str] = field(default_factory=list)
    """The causes to name if nothing is left to train on."""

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
        if found := _DISCARDED.search(name):
            self.note("discarded", [name[: found.end()]])
        return not found

    def refuse_logged_tables(self, files: Iterable[Path]) -> None:
        """Refuse the parquet files of a table whose log says which of them still count."""
        for folder in {above for file in files if file.suffix == ".parquet" for above in file.parents}:
            for kind in (kind for kind, log in _LOGS.items() if any(folder.glob(log))):
                advice = f"read it with a library for {kind}, and save the rows in another folder"
                raise InputError(f"{folder}: is a {kind} table, whose files also have deleted rows; {advice}")

    def refuse_unread(self, files: Sequence[object], advice: str) -> None:
        """Stop at files that may list the splits."""
        if files and self.split_by is None and self.split != "all":
            doubt = f"{listed(files, 3)} may have splits, in a form that cannot be read"
            raise InputError(f"{doubt}; {advice}, or pass --data.split_by none to train on all")

    def survey(self, labels: Iterable[str], rows: Iterable[Mapping[str, Any]] = ()) -> Survey:
        """Begin the survey that :meth:`judge` needs, for a reader whose columns of labels have such names."""
        return Survey(rows, ["label", *labels, *filter(None, [self.split_by])])

    def judge(
        self, source: object, survey: Survey, used: Sequence[str], labels: Sequence[str] = (), is_whole: bool = True
    ) -> Marks:
        """Find the cells that name splits, and check the columns in use.

        Args:
            source: Names the rows.
            survey: Of the rows.
            used: The columns with the inputs, and then that of the labels.
            labels: The columns that are named like labels, with the one in use first; none if the user has chosen.
            is_whole: There are no further rows, as those of other shards.

        Raises:
            InputError: several columns divide or label the rows differently.
        """
        self.faults += map(emptiness, survey.empty.intersection(used))
        _require_one_label(source, survey, [name for name in labels if name in survey.counts], used[:-1])
        found = [name for name in survey.counts if name not in used and survey.has_splits(name, is_whole)]
        if self.split_by is not None:
            found = [name for name in survey.counts if name.lower() == self.split_by.lower()]
        self.note("splits", map(repr, found))
        if len({survey.flagged(name) for name in found} - {None}) == len(found):  # such as is_val next to is_test
            return survey.marks(found)
        choices = [survey.marks([name]) for name in found]
        if len(set(map(survey.trained, choices))) > 1:
            raise InputError(f"{source}: {listed(map(repr, found))} have different splits; choose with --data.split_by")
        return max(choices, key=lambda marks: len(marks.cells))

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


def _require_one_label(source: object, survey: Survey, fitting: list[str], inputs: Sequence[str]) -> None:
    """Refuse rows that may have their label in several columns, unless those agree or the first is named as a label."""
    if not fitting:
        return
    used, *others = fitting
    kinds = {split_of(value, alone=True) for value in survey.counts[used]}
    if {"train"} < kinds and None not in kinds:
        advice = f"name the column of the labels with {option('columns', [*inputs, *(others[:1] or ['LABEL'])])}"
        raise InputError(f"{source}: {used!r} has the names of splits; {advice}")
    for other, counts in survey.counts.items():
        is_fuller = "label" in other.lower() and survey.counts[used].total() < counts.total()
        is_equal = other in others and len(counts) > 1 and ("label" not in used.lower() or is_fuller)
        is_rival = is_equal or any(_may_correct(other, name, survey) for name in fitting)
        if is_rival and OTHER not in counts and survey.groups(used) != survey.groups(other):
            advice = f"choose one, as with {option('columns', [*inputs, other])}"
            raise InputError(f"{source}: both {used!r} and {other!r} may have the labels; {advice}")


def _may_correct(other: str, column: str, survey: Survey) -> bool:
    """Check for a column such as ``corrected_label`` with values of ``label``, but not for ``coarse_label`` and ``fine_label``."""
    name, own = other.lower(), column.lower()
    is_named = name != own and (own in name or ("label" in name and "label" not in own))
    return is_named and not survey.counts[other].keys().isdisjoint(survey.counts[column])
