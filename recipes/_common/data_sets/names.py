"""What the names of shards say: their splits, and their number."""

from __future__ import annotations

import glob
import os
import posixpath
import re
from collections import defaultdict
from collections.abc import Collection, Sequence
from pathlib import Path, PurePosixPath

from ..splits import split_of, split_of_path
from .formats import format_of

COUNTED = re.compile(r"[-_](\d+)-of-(\d+)")
_NUMBERED = re.compile(r"(.*?)(\d+)(\.[a-z][^/]*)")


def shared_depth(names: Collection[str]) -> int:
    """Count the folders that all these files lie in."""
    folders = {posixpath.dirname(name) for name in names} or {""}
    return len(PurePosixPath(posixpath.commonpath(list(folders))).parts)


def may_be_classes(names: Sequence[str]) -> bool:
    """Check for ``train.tar`` next to ``bus.tar``. As among folders, "train" is then taken for a class."""
    are_archives = all(format_of(Path(name)) == "tar" and not _NUMBERED.fullmatch(name) for name in names)
    return are_archives and {split_of_path(name.split("/")) for name in names} == {"train", None}


def splits_by_names(names: Sequence[str]) -> dict[str, list[str]]:
    """Sort the paths of shards into splits, such as ``motion_blur`` for ``data/motion_blur-00000-of-00002.parquet``."""
    paths = [name.split("/") for name in names]
    shared = shared_depth(names)
    kinds = [split_of_path(path) for path in paths]
    has_train = "train" in kinds and not may_be_classes(names)
    splits = defaultdict(list)
    for name, path, kind in zip(names, paths, kinds, strict=True):
        stem, *count = COUNTED.split(path[-1])
        if count and stem != "data" and split_of(stem) == kind:  # `save_to_disk` names each file "data"
            split = stem
        elif kind or not has_train:
            split = kind or "train"
        else:
            split = path[shared].partition(".")[0].rstrip("-_0123456789") or "other"
        splits[re.sub(r"[^\w.]", "_", split)].append(name)
    return dict(splits)


def series_in(names: Sequence[str]) -> list[str]:
    """Return the paths up to a count such as ``-00000-of-00002``, or up to ``train``. Each is a split of some data set."""
    series = set()
    for name in names:
        if found := COUNTED.search(name):
            series.add(name[: found.start()])
        elif found := re.search(r"/train\b", name):
            series.add(name[: found.end()])
    return sorted(series)


def missing_shards(root: Path, names: Sequence[str], known: Sequence[str] = ()) -> list[str]:
    """Return the shards that a folder is ``known`` to lack, and those that the numbers in some names imply."""
    series = defaultdict(set)
    for name in names:
        if found := COUNTED.search(name):
            series[name[: found.start(1)], f"-of-{found[2]}", int(found[2])].add(found[1])
        elif "=" not in name and (found := _NUMBERED.fullmatch(name)):  # a partition need not have each number
            series[found[1], found[3], 0].add(found[2])
    implied = []
    for (before, after, count), written in series.items():
        numbers = set(map(int, written))
        digits = min(map(len, written))
        first = int(count in numbers) if count else min(numbers)
        expected = range(first, first + count if count else max(numbers))
        if count or (first <= 1 and len(expected) < 2 * len(numbers)):  # other numbers may be years or classes
            implied += [f"{before}{number:0{digits}}{after}" for number in expected if number not in numbers]
    # A pattern may pass over some on purpose.
    endings = {os.path.splitext(name)[1] for name in names}
    folders = {posixpath.dirname(name) for name in implied}
    files = (posixpath.join(folder, name) for folder in folders for name in glob.glob("*", root_dir=root / folder))
    present = {_up_to_count(name) for name in files if os.path.splitext(name)[1] in endings}
    present.update(map(_up_to_count, known))
    return [*known, *(name for name in implied if name not in present)]


def _up_to_count(name: str) -> str:
    found = COUNTED.search(name)
    return name[: found.end()] if found else name
