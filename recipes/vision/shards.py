"""Find the images in parquet files, Arrow files, tar shards and archives of folders, from their indexes."""

from __future__ import annotations

import os
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from itertools import count
from pathlib import Path

import numpy as np

from lightning_dopt.errors import RefusalError

from .._common.account import Account, emptiness, refuse_doubts
from .._common.data_sets import layouts
from .._common.data_sets.choice import Selection, Source, rows_in_slices
from .._common.data_sets.names import may_be_classes
from .._common.errors import InputError
from .._common.labels import common_order
from .._common.splits import split_of
from .._common.wording import listed, option
from . import folders, shard_index
from .folders import Folder
from .images import PackedImages, Picture, Shard
from .labels import is_table, tables_among
from .shard_index import Index, Options

Indexed = list[tuple[Source, Index]]
Input = tuple[dict[str, object], Picture | str]
"""The columns of a prediction's row, and its image, or else the place of a damaged one."""


def scan(found: Selection, options: Options, cache: str | None, rules: folders.Rules, account: Account) -> Folder:
    """List the images of shards. The ``rules`` are for archives of folders.

    Raises:
        ValueError: a shard cannot be used, or none has an image with a class.
    """
    account.refuse_logged_tables(source.file.absolute() for source in found.sources)
    folder = Folder(account, warnings=list(found.notes))
    indexed = _indexed(folder, found.sources, options, cache)
    for split in folder.splits:
        if archives := [(source, index) for source, index in indexed if index.about.keys and source.split == split]:
            _read_as_folder(folder, archives, rules)
    if rules.table is not None and not folder.tables:
        raise InputError(f"--data.labels: is for folders of image files, and {indexed[0][0].file} is a shard")
    labeled = [index.about for _, index in indexed if not index.about.keys]
    for about in labeled:
        if not about.classes and about.label_column in found.classes:
            about.classes = found.classes[about.label_column]
            names = {"-1": ""} | {str(number): name for number, name in enumerate(about.classes)}
            about.labels = [names.get(label, label) for label in about.labels]
    folder.declared = common_order(about.classes for about in labeled)
    if not folder.declared and not rules.classes and any(about.classes for about in labeled):
        folder.warnings.append("the shards number their classes differently; --data.classes sets the model's order")
    for role in ("inputs", "labels", "splits", "unused columns"):
        account.note(role, (repr(name) for about in labeled for name in about.columns if about.columns[name] == role))
    if labeled:
        folder.classes_from = f"{len(labeled):,} file(s)"
    _join(folder, indexed)
    if labeled and labeled[0].label_column and folder.labels() == {""}:
        account.faults.append(emptiness(labeled[0].label_column))
    if account.split is None:
        refuse_doubts(_doubts_about_training(found, folder.labels()))
    folder.skip_labels([""], "without a class")
    advice = "" if labeled or folder.tables else " in a folder of a class, or in a table (--data.labels)"
    folder.refuse_empty(f"{listed((source.file for source in found.sources), 3)}: no usable image{advice}")
    return folder


def _doubts_about_training(found: Selection, labels: Collection[str]) -> list[str]:
    """Name the shards that would be joined for training, although their names may be those of splits."""
    names = [source.name for source in found.sources if source.split == "train"]
    joined = found.chosen.get("train", "")
    if may_be_classes(names) and "train" not in map(split_of, labels):
        return [f"{listed(names)} may be different splits; name one in --data.path, or pass --data.split all"]
    if "+" in joined and not split_of(joined):
        return [f"the shards have several splits; name those to train on, as in {option('split', joined)}"]
    return []


def _read_as_folder(folder: Folder, archives: Indexed, rules: folders.Rules) -> None:
    """Give the images of archives the classes and splits that they have when all are unpacked into one folder."""
    depth = layouts.depth_of_root([index.about.keys for _, index in archives], rules.classes)
    names = [name for _, index in archives for name in index.about.keys]
    others = {index.folder / place: name for _, index in archives for name, place in index.about.others.items()}
    # A table of labels lies within the data's folder, although the images may all lie deeper.
    tables = tables_among((file for file in others if is_table(file.name)), rules.columns)
    depth = min([depth, *(others[table.file].count("/") for table in tables)])
    with _naming_tables(folder, archives):
        places = folders.places_of(folder, archives[0][0].file, names, others, rules, depth)
    distinct: dict[layouts.Place, int] = defaultdict(count().__next__)
    numbers = np.fromiter(map(distinct.__getitem__, places), np.int32)
    labels = [label or "" for _, label in distinct]
    splits = [split for split, _ in distinct]
    if set(splits) == {"train"}:  # the name of the archive decides
        splits = [""] * len(splits)
    for _, index in archives:
        own, numbers = np.split(numbers, [index.about.rows])
        index.entries["label"] = own[index.entries["row"] - 1]
        index.about.labels = labels
        index.about.splits = splits
        index.splits = index.entries["label"].copy()


@contextmanager
def _naming_tables(folder: Folder, archives: Indexed) -> Iterator[None]:
    """Let messages name a table by its place in the archive, and not by its copy in the cache."""

    def renamed(message: str) -> str:
        for source, index in archives:
            for name, place in index.about.others.items() if str(index.folder) in message else ():
                message = message.replace(str(index.folder / place), str(source.file / name))
        return message

    try:
        yield
    except RefusalError as error:
        error.args = (renamed(str(error)),)
        raise
    folder.classes_from = folder.classes_from and renamed(folder.classes_from)


def _join(folder: Folder, indexed: Indexed) -> None:
    numbers: dict[str, int] = defaultdict(count().__next__)
    slices = rows_in_slices([(source, index.about.rows) for source, index in indexed])
    trained = [index for source, index in indexed if source.split == "train" and not source.is_asked_for]
    uses = folder.account.uses({split or "train" for index in trained for split in index.about.splits})
    codes = {None: 0, "train": 1, "val": 2, "test": 3}
    for number, ((source, index), rows) in enumerate(zip(indexed, slices, strict=True)):
        for row, cause in index.about.unreadable.items():
            folder.leave_out("that cannot be read", f"{source.file}, row {row} ({cause})")
        own = np.fromiter(map(numbers.__getitem__, index.about.labels), np.int32)
        index.entries["shard"] = number
        index.entries["label"] = own[index.entries["label"]]
        own_uses = [split_of(split) or source.split for split in index.about.splits]
        if source.is_asked_for or source.split == "train":
            own_uses = [source.split if source.is_asked_for else uses[split or "train"] for split in index.about.splits]
        index.splits = np.array([codes[use] for use in own_uses], np.uint8)[index.splits]
        index.splits[(index.entries["row"] <= rows.start) | (index.entries["row"] > rows.stop)] = codes[None]
    entries = np.concatenate([index.entries for _, index in indexed])
    images = PackedImages(entries, [_shard(*each) for each in indexed], list(numbers))
    splits = np.concatenate([index.splits for _, index in indexed])
    folder.splits = {split: images[splits == codes[split]] for split in folder.splits}
    folder.looks = np.concatenate([index.looks for _, index in indexed])
    folder.looked_at = images


def inputs(sources: Sequence[Source], options: Options, cache: str | None) -> Iterator[Input]:
    """Yield the shard, the number and the key of each row, with its image."""
    for source, index in _indexed(Folder(), sources, options, cache):
        images = PackedImages(index.entries, [_shard(source, index)], index.about.labels)
        by_row = dict(zip(index.entries["row"].tolist(), images, strict=True))
        for row, key in enumerate(index.about.keys, 1):
            columns = {"file": str(source.file), "row": row} | ({"key": key} if key else {})
            yield columns, by_row.get(row, f"{source.file}, row {row}")


def _shard(source: Source, index: Index) -> Shard:
    plain = index.folder.with_name(index.about.copy) if index.about.copy else source.file
    return Shard(source.name, str(source.file), str(plain), index.about.links)


def _indexed(folder: Folder, sources: Sequence[Source], options: Options, cache: str | None) -> Indexed:
    """Leave out the shards without images, such as the table that img2dataset writes next to each tar file."""
    indexed = list(zip(sources, map(Index, _prepared(sources, options, cache)), strict=True))
    if not any(index.about.has_images for _, index in indexed):
        raise shard_index.lacking(sources[0].file, "images", {name for _, own in indexed for name in own.about.columns})
    for source in (source for source, index in indexed if not index.about.has_images):
        folder.leave_out("without images", source.file)
    return [(source, index) for source, index in indexed if index.about.has_images]


def _prepared(sources: Sequence[Source], options: Options, cache: str | None) -> list[Path]:
    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "lightning_dopt", "images")
    folder = Path(cache or default).expanduser()
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        shard_index.write_missing([source.file for source in sources], options, folder)
        return [shard_index.prepare(source.file, options, folder) for source in sources]
    except OSError as error:
        raise InputError(f"cannot index the images in {folder}: {error}; --data.cache chooses another") from error
