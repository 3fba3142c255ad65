"""Choose the files of a data module for texts, and turn their rows into stored examples."""

from __future__ import annotations

import codecs
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from lightning_dopt.files.terminal import printable
from lightning_dopt.lightning import rank_zero_info

from ..._common.account import Account, partitions, refuse_doubts
from ..._common.data_sets.choice import Wanted
from ..._common.data_weights import DataWeights, Reader
from ..._common.errors import InputError
from ..._common.history import DividedData
from ..._common.splits import split_of_path
from ..._common.wording import listed, warn
from . import cache, files, parallel, private_data, rows, sources
from .division import Division
from .examples import CausalMaker, Maker
from .pretrained import Tokenization
from .records import REFUSED, Columns, ColumnsError, Record
from .stored import Examples

CONTEXT = 1024


class TextReader(DividedData):
    """The reading of files for ``TextData``, which explains the arguments. Creating it reads the first row of each file."""

    _kind_of_columns = Columns
    _content = "text and no chat"
    context: int | None
    cache: str | None
    weights: str | None
    private: bool

    def __init__(
        self,
        paths: list[str],
        val_path: files.Paths | None,
        test_path: files.Paths | None,
        wanted: Wanted,
        split_by: str | None,
        columns: list[str | int] | None,
        encoding: str | None,
    ) -> None:
        super().__init__()
        self._paths = paths
        self.path = ", ".join(paths)
        self.val_path = val_path
        self.test_path = test_path
        self._wanted = wanted
        self.split_by = split_by
        self.columns = self._kind_of_columns(columns)
        self.encoding = codec_name(encoding)
        self._account = Account(self.split_by, self._wanted.split)
        self._doubts: list[str] = []
        """About the paths that were searched."""
        found = sources.choose(self._paths, self.val_path, self._wanted, self._kept)
        self._account.inner = found.inner
        self._source = replace(found, doubts=self._doubts + found.doubts)
        self._files = self._without_unrelated(found.train)
        self._val_files = found.val
        if found.left_out and self.test_path is None:
            count = len(found.left_out)
            warn(f"{self.path}: {count} file(s) of other splits are left out: {listed(found.left_out, 3)}")
        for chosen in (self._files, self._val_files):
            if chosen:
                self._check_first_records(chosen)

    def _kept(self, path: str, option: str, whole: bool) -> dict[str, list[Path]]:
        """Return the files of each split without those that other tools have discarded, and note their partitions."""
        found = self._find(path, option, whole)
        root = files.root_of(path)
        names = {file: file.relative_to(root).as_posix() for own in found.values() for file in own}
        for file, name in names.items():
            # Each path of a list may be one partition.
            folders = [root.name] * (len(self._paths) > 1) + name.split("/")[:-1]
            self.columns.partitions[file] = partitions(folders)
        return {use: [file for file in own if self._account.keeps(names[file])] for use, own in found.items()}

    def _find(self, path: str, option: str, whole: bool) -> dict[str, list[Path]]:
        return self._by_names(path, files.find(path, option), whole)

    def _by_names(self, path: str, found: list[Path], whole: bool) -> dict[str, list[Path]]:
        if whole:
            return {"train": found}
        return files.splits(path, found, self._doubts if self.val_path is None else [])

    def _without_unrelated(self, chosen: list[Path]) -> list[Path]:
        """Leave out tables with other columns that merely lie next to a file that is named for training."""
        if len(chosen) == 1:
            return chosen
        errors = {}
        for file in chosen:
            try:
                next(self._records(file), None)
            except ColumnsError as error:
                errors[file] = error
        if not errors:
            return chosen
        root = os.path.commonpath([file.absolute().parent for file in chosen])
        named = [file for file in chosen if split_of_path(file.absolute().relative_to(root).parts) == "train"]
        typed = [Path(path).expanduser() for path in self._paths]
        needed = [file for file in (*named, *typed) if file in errors]
        usable = [file for file in chosen if file not in errors]
        if named and not needed:
            warn(f"skipped {listed(errors, 3)}: the columns differ from those of {named[0]}")
            return usable
        first = (needed or list(errors))[0]
        if not usable or first in named:
            raise errors[first]
        cause = str(errors[first]).partition("; ")[0]
        raise InputError(
            f"{cause}, unlike in {usable[0]}; rename them, or pass only the files to train on as --data.path"
        )

    def _check_first_records(self, chosen: list[Path]) -> None:
        """Read the first record of each file: most mistakes show there, before other ranks wait for this one."""
        empty = [file for file in chosen if next(self._records(file), None) is None]
        if len(empty) == len(chosen):
            raise InputError(f"{empty[0]}: has no {self._content}")
        if empty:
            warn(f"{len(empty)} file(s) have no {self._content}, such as {listed(empty[:1])}")

    def _records(self, file: Path, admits: rows.Admits | None = None) -> Iterator[tuple[str, Record]]:
        return rows.records(file, self.columns, self.encoding, admits)

    def _choose_context(self, model: Tokenization) -> None:
        limit = model.max_context
        if self.context is not None and limit is not None and self.context > limit:
            raise InputError(f"--data.context={self.context}: {model.name} takes at most {limit} tokens")
        self.row_length = self.context or min(CONTEXT, limit or CONTEXT)
        """The largest number of tokens in a row of a batch."""

    def _division(self) -> Division:
        self._account.refuse_logged_tables(file.absolute() for file in self._files + self._val_files)
        tested = set(self._source.left_out)
        for path in files.as_list(self.test_path) if self.test_path else ():
            with suppress(InputError):  # it may be on the hub, or on another machine
                found = self._kept(path, "--data.test_path", whole=False)
                tested |= set(found.get("test") or found.get("val") or found["train"]) - {*self._files}
        refuse_doubts(self._source.doubts)
        self._refuse_missing(self._source.missing, ["train", "val"])
        return self._divided(self._files, self._val_files, sorted(tested))

    def _divided(self, train: list[Path], val: list[Path], test: list[Path]) -> Division:
        return Division({"train": train, "val": val, "test": test}, self._records, self.columns, self.encoding)

    def _training(self, division: Division, doubts: Counter[str]) -> Reader:
        """Judge the columns, and return a reader of the records that are not held out. It counts their copies as doubts."""
        division.judge(self.path, self._account)
        advice = "give each split a file or a folder of its own, or name it in a column 'split'"
        self._account.refuse_unread(division.unread_lists(self._paths), advice)
        read: Reader = division.training(doubts)
        holds_out = division.uses or division.files["test"]
        if holds_out and not self._account.faults and not any(any(read(file)) for file in self._files):
            raise InputError(f"{self.path}: all rows are held out; to train on them, pass --data.split all")
        if self.private:
            private_data.refuse_copies(self._files, partial(division.records, "train"), read)
        doubts.clear()
        return read

    def _note_columns(self, examples: Examples, present: list[str]) -> None:
        """Take the use of columns from the stored examples, since cached files were not read."""
        used = examples.about["used"]
        unused = [name for name in present if name.partition(".")[0].strip().lower() not in used]
        self._account.note("labels", (repr(name) for name in used if name in self.columns.labels))
        self._account.note("inputs", map(repr, used))
        self._account.note("unused columns", map(repr, unused))

    def _reading(self, chosen: list[Path]) -> list[Any]:
        """Return what decides the examples of files besides their content and the model, as JSON values."""
        cells = [self.columns.partitions.get(file) for file in chosen]
        return [self.row_length, self.private, self.columns.names, self.encoding, cells]

    def _maker(self, model: Tokenization) -> Maker:
        return CausalMaker(model, self.row_length, self.private)

    def _examples(self, chosen: list[Path], model: Tokenization, source: str, division: Division, use: str) -> Examples:
        """Tokenize the rows of files that have a use, or find them in the cache."""
        trains = chosen is self._files
        weights = DataWeights(self.weights) if trains and self.weights is not None else None
        maker = self._maker(model)
        before = _sizes_and_times(chosen)

        def about() -> dict[str, Any]:
            for file, state in _sizes_and_times(chosen).items():
                if state != before[file]:
                    raise InputError(f"{file}: changed while it was being read; try again when it is complete")
            divided = [division.present, division.marks, division.uses, self._account.roles]
            counts = {"used": self.columns.used, "doubts": self.columns.all_doubts() if trains else self.columns.doubts}
            return {"files": list(map(str, chosen)), "division": divided, **counts}

        def write(folder: Path) -> None:
            read: Any = self._training(division, self.columns.doubts) if trains else partial(division.records, use)
            read = read if weights is None else weights.reader(chosen, read)
            self.columns.reset()
            maker.write(parallel.with_progress(chosen, read), folder, source, about, self._account.faults)

        folder = self._cache_folder(chosen)
        if folder is None:
            examples = cache.temporary(write)
        else:
            compared = [file for own in division.files.values() for file in own] if trains else chosen
            options = [model.identity(), *self._reading(compared), use, self.split_by, self._wanted]
            options.append([[split_of_path(file.parts[-2:]) for file in own] for own in division.files.values()])
            if weights is not None:
                options.append(weights.fingerprint)
            key = cache.key(compared, [*options, division.uses], [type(maker), Account])
            examples = cache.cached(folder / key, write)
            rank_zero_info(printable(f"the tokens of {source} are kept in {folder}"))
        notes = examples.about["notes"]
        for then, now in zip(examples.about["files"], chosen, strict=True):  # the files may have moved since
            notes[:] = [note.replace(f" at {then}", f" at {now}") for note in notes]
        for note in notes:
            warn(note)  # on every rank, since each may have its own files
        for doubt, count in examples.about["doubts"].items():
            if doubt.startswith(REFUSED):
                raise InputError(f"{source}: {count:,} row(s) {doubt}")
            warn(f"{self.path}: {count:,} row(s) {doubt}")
        return examples

    def _cache_folder(self, chosen: list[Path]) -> Path | None:
        if self.cache is not None:
            return cache.created(self.cache)
        small = sum(file.stat().st_size for file in chosen) < cache.SMALL
        if small or self.private:
            return None
        return cache.default_folder()


def _sizes_and_times(chosen: list[Path]) -> dict[Path, tuple[int, int]]:
    return {file: (file.stat().st_size, file.stat().st_mtime_ns) for file in chosen}


def codec_name(encoding: str | None) -> str | None:
    """Check the option ``encoding``, and return Python's name for it."""
    if encoding is None:
        return None
    try:
        return codecs.lookup(encoding).name
    except LookupError as error:
        raise InputError(f"--data.encoding={encoding}: unknown; such as utf-8, cp1252 or gb18030") from error
