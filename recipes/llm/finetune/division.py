"""Divide the rows of files by a column of splits, and keep what is held out from training by its content."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from itertools import count, takewhile
from pathlib import Path
from typing import Any

from lightning_dopt.files import walk

from ..._common.account import Account
from ..._common.errors import InputError
from ..._common.splits import split_of, split_of_path
from ..._common.survey import Marks, cells_of
from ..._common.unread import Paths, beside, unread_beside, unread_lists
from . import files, rows
from .messages import normalized
from .records import Chat, Columns, ColumnsError, Text

Placed = Iterator[tuple[str, Any]]
_MANY_IDS = 50
_FIRST_ROWS = 2000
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

    def judge(self, source: str, account: Account) -> None:
        """Read all rows for training, and find the columns of splits by their values."""
        survey = account.survey(self.columns.labels)
        self._each_row(survey.add)
        self.present = list(survey.counts)
        names = {normalized(name): name for name in (*survey.empty, *survey.counts)}
        self.columns.present = set(map(normalized, self.present))
        used = [names[name] for name in self.columns.fit(names)]
        if used and len(used) < len(self.columns.names or ()):
            raise InputError(f"{source}: {self.columns.lacking(names.values())}")
        labels = [names[name] for name in self.columns.labels if name in names and self.columns.names is None]
        self.marks = account.judge(source, survey, used, labels)
        uses = account.uses(self.marks.splits)
        self.uses = uses if self.marks.cells or self.marks.rest else {}

    def _each_row(self, look: Callable[[dict[str, Any]], None]) -> None:
        for file in self.files["train"]:
            with suppress(ColumnsError):  # it is raised again if the file is needed
                next(self.read(file, look), None)  # no row is admitted

    @cached_property
    def _sources(self) -> set[Path]:
        return set(self.files["train"])

    @cached_property
    def _ids(self) -> set[str]:
        """The names of the files for training, and the cells of their first rows."""
        ids = {file.stem for file in self.files["train"]}
        numbers = count()
        self._each_row(lambda row: ids.update(cells_of(row).values() if next(numbers) < _FIRST_ROWS else ()))
        return ids

    def unread_lists(self, paths: list[str]) -> list[Path]:
        """Return the files among the data that may list held-out rows, and those next to it that list held-out documents."""
        trained = self.files["train"]
        if self.uses or any(split_of(file.stem) == "train" for file in trained):
            return []
        roots = [root for root in map(files.root_of, paths) if root.is_dir()]
        tables = {file for file in trained if files.format_of(file) != "text"}
        found = {file for root in roots for file in walk(root, [])}
        inputs = set(self.columns.fit(self.present))

        def are_ids(words: set[str]) -> bool:
            known = [word for word in words if word in self._ids or Path(word).stem in self._ids]
            # Only the first rows are known, and prose has plain words and numbers, too.
            codes = [word for word in known if not (word.isalpha() or word.isdigit())]
            return (2 * len(known) > len(words) or len(codes) > _MANY_IDS) and inputs.isdisjoint(map(normalized, words))

        unread = unread_lists(found - tables, are_ids, by_name=False)
        for root in roots:
            documents = (file for file in trained if file not in tables and file.is_relative_to(root))
            if names := [file.relative_to(root).as_posix() for file in documents]:
                unread += unread_beside(beside(root), partial(Paths, root, names))
        return unread

    def files_for(self, use: str) -> list[Path]:
        """Return the files with rows for a use."""
        return self.files[use] + (self.files["train"] if use in {*self.uses.values()} - {"train"} else [])

    def records(self, use: str, file: Path) -> Placed:
        """Yield the records of a file that have a use."""
        if not self.uses or file not in self._sources:
            return self.read(file, None)
        return self.read(file, lambda row: self.uses.get(self.marks.split_in(row) or "train", "train") == use)

    def training(self, doubts: Counter[str]) -> Callable[[Path], Placed]:
        """Return a reader of the records for training whose input no held-out record has. It counts the others as doubts.

        A chat also goes if it begins with the question and the answer of a held-out one, unless that is a greeting: more chats
        for training begin so than are held out at all.
        If that would leave nothing, as with one prompt for all chats, only the copies of test records go.
        """
        tested = self._hashes("test", self.files_for("test"))
        others = {**self._hashes("val", self.files_for("val")), **tested}
        held = {key for keys in others.values() for key in keys}
        sources = self.files["train"]
        if any(len(keys) > 1 for keys in others.values()):
            every = (_keys(record)[1:] for file in sources for _, record in self.records("train", file))
            openings = Counter(key for keys in every for key in keys if key in held)
            held -= {key for key, chats in openings.items() if chats > len(others)}
        if not any(held.isdisjoint(_keys(record)) for file in sources for _, record in self.records("train", file)):
            held.clear()
        # The file that the splits were cut from also repeats the training split.
        named = {file for file in sources if split_of_path(file.parts[-2:]) == "train"}
        trained = self._hashes("train", list(named)) if held and len(named) < len(sources) else {}

        def read(file: Path) -> Placed:
            for place, record in self.records("train", file):
                whole = hash(repr(record)) if tested or trained else None
                is_held = held and not held.isdisjoint(_keys(record))
                if whole in tested or is_held or (whole in trained and file not in named):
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

    def _hashes(self, use: str, chosen: list[Path]) -> dict[int, tuple[int, ...]]:
        """Return the :func:`_keys` of each record by the hash of the whole record."""
        hashes: dict[int, tuple[int, ...]] = {}
        for file in chosen:
            with suppress(ValueError):  # a file that is needed is read again
                hashes.update((hash(repr(record)), _keys(record)) for _, record in self._or_inputs(use, file))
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


def _keys(record: Any) -> tuple[int, ...]:
    """Return the hash of a record's input, and for a chat also that of its beginning, up to the answer to its first question."""
    if not isinstance(record, Chat):
        return (hash(getattr(record, "texts", None) or (record.text.strip(),)),)
    turns = [(message["role"], message["content"].strip()) for message in record.messages]
    first = next((k for k, (role, _) in enumerate(turns) if role == "user"), 0)
    end = next((k + 1 for k, (role, _) in enumerate(turns) if role == "assistant" and k > first), None)
    return hash(tuple(content for role, content in turns if role != "assistant")), hash(tuple(turns[:end]))
