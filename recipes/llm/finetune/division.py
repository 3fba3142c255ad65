"""Divide the rows of files by a column of splits, and keep what is held out from training by its content."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from ..._common.account import Account, cells_of, emptiness, has_gaps, survey_of, tally
from ..._common.splits import split_in, split_of_path
from .messages import normalized
from .records import Chat, Columns, ColumnsError

Placed = Iterator[tuple[str, Any]]


@dataclass
class Division:
    """The records for ``train``, ``val`` and ``test``.

    Attributes:
        files: Those of each use. The ones for training may also have rows for the others.
        read: Yields the records of a file after their places, for the rows that a function admits.
        columns: All that have values.
        column: The column of splits, if there is one.
        uses: The use of a row by its value there.
        faults: Names the needed columns that are empty, for the case that nothing is left to train on.
    """

    files: dict[str, list[Path]]
    read: Callable[[Path, Any], Placed]
    columns: list[str] = field(default_factory=list)
    column: str = ""
    uses: dict[str, str | None] = field(default_factory=dict)
    faults: list[str] = field(default_factory=list)

    def judge(self, source: str, columns: Columns, account: Account) -> None:
        """Read all rows for training, and find the column of splits by its values."""
        survey = survey_of(())
        header: set[str] = set()

        def note(row: dict[str, Any]) -> None:
            header.update(row)
            tally(survey, row)

        for file in self.files["train"] if account.judges else ():
            with suppress(ColumnsError):  # it is raised again if the file is needed
                next(self.read(file, note), None)  # no row is admitted
        self.columns = list(survey)
        filled = {normalized(part) for name in survey for part in (name, name.partition(".")[0])}
        self.faults = [emptiness(name) for name in columns.fit(header) if name not in filled]
        self.column = account.split_column(source, survey, columns.judge(source, survey))
        splits = {value: split_in(self.column, value) for value in survey[self.column] if self.column}
        unmarked = ["train"] if not splits or has_gaps(survey, self.column) else []
        uses = account.uses({*splits.values(), *unmarked})
        self.uses = {value: uses[split] for value, split in splits.items()}

    def files_for(self, use: str) -> list[Path]:
        """Return the files with rows for a use."""
        return self.files[use] + (self.files["train"] if use in {*self.uses.values()} - {"train"} else [])

    def records(self, use: str, file: Path) -> Placed:
        """Yield the records of a file that have a use."""
        if not self.column or file not in self.files["train"]:
            return self.read(file, None)
        return self.read(file, lambda row: self.uses.get(cells_of(row).get(self.column, ""), "train") == use)

    def training(self, doubts: Counter[str]) -> Callable[[Path], Placed]:
        """Return a reader of the records for training whose input no held-out record has. It counts the others as doubts.

        If that would leave nothing, as with one prompt for all chats, only the copies of test records go.
        """
        tested = self._hashes("test", self.files_for("test"))
        held = {*self._hashes("val", self.files_for("val")).values(), *tested.values()}
        files = self.files["train"]
        if all(_input(record) in held for file in files for _, record in self.records("train", file)):
            held.clear()
        # The file that the splits were cut from also repeats the training split.
        named = {file for file in files if split_of_path(file.parts[-2:]) == "train"}
        trained = self._hashes("train", list(named)) if held and len(named) < len(files) else {}

        def read(file: Path) -> Placed:
            for place, record in self.records("train", file):
                whole = hash(repr(record)) if tested or trained else None
                if whole in tested or _input(record) in held or (whole in trained and file not in named):
                    doubts[f"of {file.name} are left out, since another split has their text or prompt"] += 1
                else:
                    yield place, record

        return read

    def _hashes(self, use: str, files: list[Path]) -> dict[int, int]:
        """Return the hash of each record's input by that of the whole record."""
        hashes: dict[int, int] = {}
        for file in files:
            with suppress(ValueError):  # a test file may lack its labels, and any other is read again
                hashes.update((hash(repr(record)), _input(record)) for _, record in self.records(use, file))
        return hashes


def _input(record: Any) -> int:
    if isinstance(record, Chat):
        return hash(tuple(message["content"].strip() for message in record.messages if message["role"] != "assistant"))
    return hash(getattr(record, "texts", None) or record.text.strip())
