"""Divide the rows of files by a column of splits, and keep what is held out from training by its content."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import takewhile
from pathlib import Path
from typing import Any

from lightning_dopt.files import walk

from ..._common.account import Account
from ..._common.errors import InputError
from ..._common.splits import split_of, split_of_path
from ..._common.survey import Marks, Survey
from ..._common.unread import beside, unread_lists
from . import files, rows
from .messages import normalized
from .records import Chat, Columns, ColumnsError, Text

Placed = Iterator[tuple[str, Any]]
_MANY_IDS = 50
_FEW_LINES = 5
"""Two documents may have so many lines in common by chance."""


@dataclass
class Division:
    """The records for ``train``, ``val`` and ``test``.

    Attributes:
        files: Those of each use. The ones for training may also have rows for the others.
        read: Yields the records of a file after their places, for the rows that a function admits.
        columns: Chooses those that are trained on.
        encoding: Of the files.
        present: The columns that have values.
        marks: The cells that name splits.
        uses: The use of each such split.
    """

    files: dict[str, list[Path]]
    read: Callable[[Path, Any], Placed]
    columns: Columns
    encoding: str | None
    present: list[str] = field(default_factory=list)
    marks: Marks = field(default_factory=Marks)
    uses: dict[str, str | None] = field(default_factory=dict)

    def judge(self, source: str, account: Account) -> Survey:
        """Read all rows for training, and find the columns of splits by their values."""
        survey = Survey()
        for file in self.files["train"]:
            with suppress(ColumnsError):  # it is raised again if the file is needed
                next(self.read(file, survey.add), None)  # no row is admitted
        self.present = list(survey.counts)
        names = {normalized(name): name for name in (*survey.empty, *survey.counts)}
        used = [names[name] for name in self.columns.fit(names)]
        labels = [names[name] for name in self.columns.labels if name in names and self.columns.names is None]
        self.marks = account.judge(source, survey, used, labels)
        uses = account.uses(self.marks.splits)
        self.uses = uses if self.marks.cells or self.marks.rest else {}
        return survey

    def unread_lists(self, paths: list[str], survey: Survey) -> list[Path]:
        """Return the files in and next to the data that may list which rows or documents are held out."""
        trained = self.files["train"]
        if self.uses or any(split_of(file.stem) == "train" for file in trained):
            return []
        roots = [root for root in map(files.root_of, paths) if root.exists()]
        tables = {file for file in trained if files.format_of(file) != "text"}
        found = {file for root in roots for file in (*beside(root), *(walk(root, []) if root.is_dir() else ()))}
        inputs = set(self.columns.fit(survey.counts))
        ids = {file.stem for file in trained}.union(*survey.counts.values())

        def are_ids(words: set[str]) -> bool:
            known = [word for word in words if word in ids or Path(word).stem in ids]
            # The survey has only the first rows, and prose has plain words and numbers, too.
            codes = [word for word in known if not (word.isalpha() or word.isdigit())]
            return (2 * len(known) > len(words) or len(codes) > _MANY_IDS) and inputs.isdisjoint(map(normalized, words))

        return unread_lists((), found - tables, are_ids)

    def files_for(self, use: str) -> list[Path]:
        """Return the files with rows for a use."""
        return self.files[use] + (self.files["train"] if use in {*self.uses.values()} - {"train"} else [])

    def records(self, use: str, file: Path) -> Placed:
        """Yield the records of a file that have a use."""
        if not self.uses or file not in self.files["train"]:
            return self.read(file, None)
        return self.read(file, lambda row: self.uses.get(self.marks.split_in(row) or "train", "train") == use)

    def training(self, doubts: Counter[str]) -> Callable[[Path], Placed]:
        """Return a reader of the records for training whose input no held-out record has. It counts the others as doubts.

        If that would leave nothing, as with one prompt for all chats, only the copies of test records go.
        """
        tested = self._hashes("test", self.files_for("test"))
        held = {*self._hashes("val", self.files_for("val")).values(), *tested.values()}
        sources = self.files["train"]
        if all(_input(record) in held for file in sources for _, record in self.records("train", file)):
            held.clear()
        # The file that the splits were cut from also repeats the training split.
        named = {file for file in sources if split_of_path(file.parts[-2:]) == "train"}
        trained = self._hashes("train", list(named)) if held and len(named) < len(sources) else {}

        def read(file: Path) -> Placed:
            for place, record in self.records("train", file):
                whole = hash(repr(record)) if tested or trained else None
                if whole in tested or _input(record) in held or (whole in trained and file not in named):
                    doubts[f"of {file.name} are left out, since another split has their text or prompt"] += 1
                else:
                    yield place, record

        for use in ("val", "test") if held and len(named) < len(sources) else ():
            self._refuse_containing(self.files[use], [file for file in sources if file not in named], read)
        return read

    def _refuse_containing(self, held_out: list[Path], others: list[Path], read: Callable[[Path], Placed]) -> None:
        """Refuse the text file that held-out ones were cut from. As one document, it equals none of them."""
        held: set[int] = set()
        for file in held_out:
            with suppress(ValueError):  # see `_hashes`
                held.update(_lines(file, self.read(file, None)))
        for file in others if len(held) > _FEW_LINES else ():
            if len(held.intersection(_lines(file, read(file)))) == len(held):
                advice = "move it away, or pass only the other files as --data.path"
                raise InputError(f"{file} has every line of {held_out[0]}, which is held out; {advice}")

    def _hashes(self, use: str, chosen: list[Path]) -> dict[int, int]:
        """Return the hash of each record's input by that of the whole record."""
        hashes: dict[int, int] = {}
        for file in chosen:
            with suppress(ValueError):  # a file that is needed is read again
                hashes.update((hash(repr(record)), _input(record)) for _, record in self._or_inputs(use, file))
        return hashes

    def _or_inputs(self, use: str, file: Path) -> Placed:
        """Yield the records of a file, or only their inputs if it has no labels or answers, as in a competition."""
        try:
            yield from self.records(use, file)
        except ColumnsError:
            yield from rows.records(file, Columns(self.columns.fit(self.present)[:1] or None), self.encoding)


def _lines(file: Path, records: Placed) -> Iterator[int]:
    """Yield the hashes of the lines of a file that is one document."""
    for _, record in takewhile(lambda pair: pair[0] == str(file) and isinstance(pair[1], Text), records):
        yield from map(hash, filter(str.strip, map(str.strip, record.text.splitlines())))


def _input(record: Any) -> int:
    if isinstance(record, Chat):
        return hash(tuple(message["content"].strip() for message in record.messages if message["role"] != "assistant"))
    return hash(getattr(record, "texts", None) or (record.text.strip(),))
