"""Find the tables and lists that name the images of a folder, and follow what they say."""

from __future__ import annotations

import glob
import os
import re
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from pathlib import Path

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import suffix

from .._common.account import Account
from .._common.data_sets.layouts import Place
from .._common.splits import split_of, split_of_path
from .._common.unread import ABOUT_DATA, Paths, beside, unread_beside, unread_lists
from .._common.wording import option
from . import lists
from .labels import Finder, LabelTable, Row, file_names, is_table, naming_images, tables_among

_PRECEDENCE = ("train", None, "val", "test")
_ADVICE = "list their paths in train.txt and test.txt, in the folder or next to it"


class Tables:
    """The tables and lists of some images.

    Args:
        names: The paths of the images below their folder.
        others: The other files of that folder, with their paths.
        columns: The option ``--data.columns``.
        account: Of the folder.
    """

    def __init__(self, names: list[str], others: Mapping[Path, str], columns: Sequence[str] | None, account: Account):
        self._names, self._others, self._columns, self._account = names, others, columns, account
        self._beside: set[Path] = set()
        self._root = Path()
        self._by_paths: set[Path] = set()
        """The tables next to the folder that count only by their paths."""

    @cached_property
    def _images(self) -> set[str]:
        return file_names(self._names)

    @cached_property
    def _finder(self) -> Finder:
        return Finder(self._names)

    @cached_property
    def _paths(self) -> Paths:
        return Paths(self._root, self._names)

    def required(self, file: Path) -> LabelTable:
        """Open a table that is meant to have the classes."""
        return LabelTable(file, self._columns, self._images).require_labels()

    def near(self, root: Path, depth: int, more: Collection[Path], given: Sequence[LabelTable]) -> list[LabelTable]:
        """Open the tables near the top of the folder and some ``more``, its lists, and those next to it that are about it."""
        files = {
            *more,
            *(file for file, name in self._others.items() if is_table(name) and name.count("/") <= depth + 1),
        }
        self._others = {file: name for file, name in self._others.items() if self._account.keeps(name)}
        self._root = root
        near = lists.about(root) if root.is_dir() else []
        self._beside = {*near}.intersection(beside(root) if near else ())
        pattern = self._account.split_by or "none"
        near += map(Path, glob.glob(pattern) if os.path.dirname(pattern) else ())
        files.update(file for file in (*self._others, *near) if lists.is_list(file.name))
        # A file such as train.parquet may be a large set of other data.
        described = (file for file in near if suffix(file) in (".csv", ".tsv") or ABOUT_DATA.search(file.name))
        files.update(file for file in described if is_table(file.name))
        self._by_paths = {file for file in files if file not in self._others and not file.match(pattern)}
        self._by_paths -= {table.file for table in given}
        found = tables_among(sorted(files), self._columns, self._images) if files else []
        return [table for table in found if table.file in self._others or self._is_about_images(table)]

    def _is_about_images(self, table: LabelTable) -> bool:
        if not table.fitting or table.file not in self._by_paths or self._paths.are_listed_in(table.entries):
            return bool(table.fitting)
        self._account.note("lists with other paths (--data.split_by follows one)", [table.file])
        return False

    def rows(self, table: LabelTable, with_labels: bool = True) -> Iterator[tuple[str | None, Row]]:
        """Yield each row after its image, if that exists."""
        folder = self._others.get(table.file, "").rpartition("/")[0]
        needs_paths = table.file in self._by_paths
        for row in table.rows(self._account, with_labels):
            yield None if needs_paths and row.file not in self._paths else self._finder.find(row, folder), row

    def splits(self, tables: Sequence[LabelTable], of_folders: Collection[str]) -> dict[str, str]:
        """Return the split of each listed image. Of several folds the first is used, and then a held-out split goes first.

        Args:
            tables: They name images.
            of_folders: The splits that folders have. A list with such a name usually only repeats them.

        Raises:
            ValueError: nothing has splits, but files are named as if they did.
        """
        rows = {}
        for table in tables if self._account.split_by != "none" else ():
            if table.has_header or split_of(table.file.name) not in of_folders:
                rows[table.file] = [(name, str(row.split)) for name, row in self.rows(table, False) if name]
            elif split_of(table.file.name) != "train":
                with suppress(RefusalError):  # a name fits several images of that split
                    rows[table.file] = self._in_training(table)
        folds = {file: [*map(int, re.findall(r"\d+", "/".join(file.parts[-2:])))] for file in rows if rows[file]}
        pairs = {(name, split_of(split)) for own in rows.values() for name, split in own}
        if len(pairs) > len(dict(pairs)):
            first = min(filter(None, folds.values()), default=[])
            self._account.note(
                "other folds (--data.split_by)", (file for file in folds if folds[file] not in ([], first))
            )
            folds = {file: own for file, own in folds.items() if own in ([], first)}
        self._account.note("splits", folds)
        chosen = [pair for file in folds for pair in rows[file]]
        if not of_folders and len({split for _, split in chosen}) < 2:
            self._refuse_unread({*folds, *(table.file for table in tables if table.label)})
            self._account.refuse_unread([self._others[each.file] for each in tables if self._holds_out(each)], _ADVICE)
        if not of_folders and not chosen and self._account.split_by is None:
            chosen = self._by_prefixes()
        return dict(sorted(chosen, key=lambda pair: _PRECEDENCE.index(split_of(pair[1]))))

    def _in_training(self, table: LabelTable) -> list[tuple[str, str]]:
        """Return the images of a held-out list that lie in a folder for training."""
        trained = {name for name in self._names if split_of_path(name.split("/")[:-1]) in ("train", None)}
        files = file_names(row.file for row in table.rows(self._account, False))
        if files.isdisjoint(file_names(trained)):  # which spares an index of all paths
            return []
        return [(name, str(row.split)) for name, row in self.rows(table, False) if name in trained]

    def _by_prefixes(self) -> list[tuple[str, str]]:
        """Return the split of each image if all are named so, as ``train_1.jpg`` and ``test_1.jpg`` are."""
        prefixes = [re.split(r"[\W\d_]", name.rpartition("/")[2], maxsplit=1)[0] for name in self._names]
        kinds = set(map(split_of, set(prefixes)))
        if None in kinds or not {"train"} < kinds:
            return []
        self._account.note("splits", ["the names of the images"])
        return list(zip(self._names, prefixes, strict=True))

    def _refuse_unread(self, followed: Collection[Path]) -> None:
        def are_images(words: set[str]) -> object:
            stems = {word.rpartition(".")[0] for word in words}  # the images may have been converted
            return naming_images(words, self._images) or naming_images(stems, self._images)

        stems = {file.stem.casefold() for file in followed}
        inside, near = (
            {file for file in files if (stem := file.stem.casefold()) not in stems and stem not in self._images}
            for files in (self._others, self._beside)
        )
        found = [self._others[file] for file in unread_lists(inside, are_images, by_name=True)]
        self._account.refuse_unread([*found, *unread_beside(near, lambda: self._paths)], _ADVICE)

    def _holds_out(self, table: LabelTable) -> bool:
        """Check for a table such as ``test/labels.csv`` that names images outside its folder."""
        folder = self._others.get(table.file, "").rpartition("/")[0]
        if not table.fitting or split_of(folder.rpartition("/")[2], alone=True) not in ("val", "test"):
            return False
        return not any(name.startswith(f"{folder}/") for name in self._names)

    def complete(self, places: dict[str, Place], classes: Collection[str], tables: Sequence[LabelTable]) -> None:
        """Give the held-out images that lie in no folder of a class the class that a table has.

        Raises:
            ValueError: a table sorts the images into other classes than their folders do.
        """
        lacking = {name for name, (split, label) in places.items() if split != "train" and label not in classes}
        places |= {name: ("test", None) for name in lacking if places[name] == ("test", "images")}
        for table in (table for table in tables if table.has_header or lacking):
            labels = {}
            with suppress(RefusalError):  # it may have boxes or tags, and nothing depends on it
                labels = {name: row.label for name, row in self.rows(table) if name in places and row.label}
            pairs = {(places[name][1], labels[name]) for name in labels.keys() - lacking}
            if table.has_header and any(len(pairs) > len(set(side)) for side in zip(*pairs, strict=True)):
                advice = f"choose with {option('labels', str(table.file))}, or with --data.labels CLASS/"
                raise RefusalError(f"{table.file} has other classes in {table.label!r} than the folders; {advice}")
            places |= {name: (places[name][0], labels[name]) for name in lacking if labels.get(name) in classes}
            self._account.note("further labels", [table.file])
