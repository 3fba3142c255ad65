"""Find the images in parquet files, Arrow files, tar shards, or a data set of the hub."""

from __future__ import annotations

import glob
import os
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np

from lightning_dopt.files import is_hidden

from .._common.errors import InputError
from .._common.splits import split_of_path
from .._common.wording import listed
from . import shard_index
from .folders import Folder
from .images import PackedImages, Picture, Shard
from .shard_rows import format_of

_RANGE = re.compile(r"\{(\d+)\.\.(\d+)\}")
_EMPTY = "without a class"


class Source(NamedTuple):
    """A shard, with its name among the others and the split that this name gives it."""

    file: Path
    name: str
    split: str


def named_by(path: str) -> list[Source]:
    """Return the shards of a file's name, of a pattern, or of a range such as ``train-{000..127}.tar``.

    Raises:
        InputError: a file of the range is missing.
    """
    path = os.path.expanduser(path)
    if os.path.exists(path):
        names = [path]
    elif numbers := _RANGE.search(path):
        first, last = numbers.groups()
        names = [_RANGE.sub(f"{k:0{len(first)}}", path, count=1) for k in range(int(first), int(last) + 1)]
        if missing := [name for name in names if not os.path.isfile(name)]:
            raise InputError(f"--data.path {path}: no such file: {listed(missing, 3)}")
    else:
        names = [name for name in sorted(glob.glob(path, recursive=True)) if not is_hidden(os.path.basename(name))]
    files = [Path(name) for name in names if os.path.isfile(name) and format_of(Path(name))]
    return below(Path(os.path.commonpath([file.parent for file in files])), files) if files else []


def below(root: Path, files: Sequence[Path]) -> list[Source]:
    """Return these shards of a folder. The names of a shard and of its subfolders tell its split."""
    paths = [file.relative_to(root) for file in files]
    return [Source(root / path, path.as_posix(), split_of_path(path.parts) or "train") for path in paths]


def on_hub(path: str, config: str | None, split: str | None, val_split: str | None) -> list[Source]:
    """Download the data set that a path names, and return its Arrow files; none if the path is local."""
    from ..llm.finetune import hub

    name = None if format_of(Path(path)) else hub.name_in(path)
    if name is None:
        return []
    data = hub.DataSet(name, config)
    split, val_split = data.choose(split, val_split)
    test_split = next((each for each in data.named("test") if each not in (split, val_split)), None)
    chosen = {"train": (split, "--data.split"), "val": (val_split, "--data.val_split"), "test": (test_split, "")}
    return [
        Source(file, f"{own}/{number}", kind)
        for kind, (own, option) in chosen.items()
        if own is not None
        for number, file in enumerate(data.files(own, option))
    ]


def scan(sources: Sequence[Source], options: shard_index.Options, cache: str | None) -> Folder:
    """List the images of shards, from their indexes.

    Raises:
        ValueError: a shard cannot be used, or none has an image with a class.
    """
    folder = Folder()
    shards = []
    numbers: dict[str, int] = {}
    parts: dict[str, list[np.ndarray]] = {split: [] for split in folder.splits}
    looks = []
    used: set[str] = set()
    unused: set[str] = set()
    for number, (source, entry) in enumerate(zip(sources, _prepared(sources, options, cache), strict=True)):
        index = shard_index.Index(entry)
        shards.append(Shard(source.name, str(source.file), index.copy))
        for row, cause in index.unreadable.items():
            folder.leave_out("that cannot be read", f"{source.file}, row {row} ({cause})")
        entries = index.entries
        entries["shard"] = number
        own = np.array([numbers.setdefault(label, len(numbers)) for label in index.labels], np.int32)
        entries["label"] = own[entries["label"]]
        splits = np.where(index.splits, index.splits, shard_index.SPLITS.index(source.split))
        for split, found in parts.items():
            found.append(entries[splits == shard_index.SPLITS.index(split)])
        looks.append((number, entries["row"].copy(), index.looks))
        used.update(index.used)
        unused.update(index.unused)
    folder.splits = {split: PackedImages(np.concatenate(own), shards, list(numbers)) for split, own in parts.items()}
    folder.looks = np.concatenate([own for _, _, own in looks])
    ends = np.cumsum([len(rows) for _, rows, _ in looks])

    def name_of(place: int) -> str:
        number, rows, _ = looks[int(np.searchsorted(ends, place, side="right"))]
        return f"{shards[number].file}, row {rows[place - ends[number]]}"

    folder.name_of_look = name_of
    folder.classes_from = f"{len(sources):,} file(s) ({', '.join(sorted(used))})"
    if options.needs_labels:
        folder.skip_labels([""], _EMPTY)
        if unused - used:
            folder.doubts.append(f"unused columns: {listed(map(repr, sorted(unused - used)))} (--data.columns)")
    if not any(folder.splits.values()):
        causes = "".join(f"; {len(files):,} {why}, such as {files[0]}" for why, files in folder.left_out.items())
        raise InputError(f"{listed((source.file for source in sources), 3)}: no usable image{causes}")
    return folder


def inputs(source: Source, options: shard_index.Options, cache: str | None) -> list[tuple[int, str, Picture | None]]:
    """Return the number, the key and the image of each row of a shard. A damaged row has no image."""
    index = shard_index.Index(_prepared([source], options, cache)[0])
    images = PackedImages(index.entries, [Shard(source.name, str(source.file), index.copy)], index.labels)
    by_row = dict(zip(index.entries["row"].tolist(), images, strict=True))
    return [(row, key, by_row.get(row)) for row, key in enumerate(index.keys, 1)]


def _prepared(sources: Sequence[Source], options: shard_index.Options, cache: str | None) -> list[Path]:
    from tqdm import tqdm

    default = Path(os.environ.get("XDG_CACHE_HOME") or "~/.cache", "lightning_dopt", "images")
    folder = Path(cache or default).expanduser()
    try:
        folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        # Ranks with one cache share the work: each first takes the shards that no other is at.
        for source in tqdm(sources, "indexing images", unit="shard", delay=5, file=sys.stderr, mininterval=5):
            shard_index.prepare(source.file, options, folder, wait=False)
        return [shard_index.prepare(source.file, options, folder) for source in sources]
    except OSError as error:
        raise InputError(
            f"cannot index the images in {folder}: {error}; --data.cache chooses another folder"
        ) from error
