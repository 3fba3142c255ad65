"""Read a shard once, and keep the place, the class and the kind of each image in a cache.

Training then reads single images in any order. It finds them in the shard itself, unless that is compressed.
"""

from __future__ import annotations

import hashlib
import json
import os
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import islice
from pathlib import Path, PurePosixPath
from typing import Any, BinaryIO, NamedTuple

import numpy as np

from lightning_dopt.errors import RefusalError
from lightning_dopt_command import atomic

from .._common.splits import split_of, split_of_path
from .._common.wording import listed
from . import labels, reading, shard_rows
from .images import ENTRY, hash_of

SPLITS = (None, "train", "val", "test")
"""What a row says of its split, by the number in :attr:`Index.splits`."""
_VERSION = 1
"""Raise it when the same shard may give another index."""
_CHUNK = 32
"""Rows that are in memory at once. Without ``check``, only the first so many are decoded."""
_GAPS = (1 << 12, 1 << 16, 1 << 20, 1 << 24)
"""The bytes after an image within which the next one is looked for, in turn."""


@dataclass(frozen=True)
class Options:
    """The options of the data module that decide an index."""

    columns: Sequence[str] | None = None
    check: bool = True
    needs_labels: bool = True


class Index:
    """The images of a shard, from its entry in the cache."""

    def __init__(self, folder: Path) -> None:
        with np.load(folder / "index.npz") as arrays:
            self.entries = arrays["entries"]
            self.splits = arrays["splits"]
            self.looks = arrays["looks"]
            about = json.loads(arrays["about"].item())
        self.copy = str(folder / "images")
        self.labels: list[str] = about["labels"]
        self.used: list[str] = about["used"]
        self.unused: list[str] = about["unused"]
        self.unreadable: dict[str, str] = about["unreadable"]
        """The cause for each row with a damaged image, or with none."""
        self.keys: list[str] = about["keys"]
        """Without ``needs_labels``: the name of each row's image, as far as the shard has one."""


def prepare(file: Path, options: Options, cache: Path, *, wait: bool = True) -> Path:
    """Return the entry of a shard in the cache. It is written unless it exists, or without ``wait`` another process is at it.

    Raises:
        ValueError: the shard cannot be used.
    """
    from filelock import FileLock, Timeout

    state = file.stat()
    identity = [_VERSION, str(file.resolve()), state.st_size, state.st_mtime_ns, vars(options)]
    folder = cache / hashlib.sha256(json.dumps(identity).encode()).hexdigest()[:32]
    if (folder / "index.npz").exists():
        return folder
    folder.mkdir(exist_ok=True)
    try:
        with FileLock(folder / "lock", timeout=-1 if wait else 0):
            if not (folder / "index.npz").exists():
                _write(file, options, folder)
    except Timeout:
        pass
    return folder


class _Sample(NamedTuple):
    row: int
    content: bytes
    label: str
    split: str | None


def _write(file: Path, options: Options, folder: Path) -> None:
    columns = _Columns(file, options)
    numbers: dict[str, int] = {}
    unreadable = {}
    entries, looks, splits = bytearray(), bytearray(), bytearray()
    samples = columns.samples()
    with file.open("rb") as shard, (folder / "images").open("wb") as copy, ThreadPoolExecutor() as threads:
        places = _Places(shard, copy)
        while chunk := list(islice(samples, _CHUNK)):
            decodes = options.check or not entries
            results = threads.map(_look, chunk) if decodes else [reading.UNSEEN] * len(chunk)
            for sample, seen in zip(chunk, results, strict=True):
                if not sample.content or isinstance(seen, str):
                    unreadable[sample.row] = seen if sample.content else "no image"
                    continue
                label = numbers.setdefault(sample.label, len(numbers))
                place = *places.of(sample.content), len(sample.content), hash_of(sample.content)
                entries += np.array((0, sample.row, label, *place), ENTRY).tobytes()
                looks += np.array(tuple(seen), reading.LOOK).tobytes()
                splits.append(SPLITS.index(sample.split))
        copy.flush()
        os.fsync(copy.fileno())  # the index vouches for it, also after a power cut
    used, unused = sorted(columns.used), sorted(columns.seen - columns.used - {"__key__"})
    about = {"labels": list(numbers), "used": used, "unused": unused, "unreadable": unreadable, "keys": columns.keys}
    with atomic.replacing(folder / "index.npz") as temporary, open(temporary, "wb") as stream:
        np.savez(
            stream,
            entries=np.frombuffer(entries, ENTRY),
            looks=np.frombuffer(looks, reading.LOOK),
            splits=np.frombuffer(splits, np.uint8),
            about=json.dumps(about),
        )


def _look(sample: _Sample) -> reading.Look | str:
    try:
        return reading.look("", content=sample.content)
    except ValueError as error:
        return str(error).strip(" ()")


class _Places:
    """Finds the bytes of each image in its shard. From the first one that is not there as it is, all are copied."""

    def __init__(self, shard: BinaryIO, copy: BinaryIO) -> None:
        self._shard = shard
        self._copy = copy
        self._position = 0

    def of(self, content: bytes) -> tuple[bool, int]:
        """Return whether the next image was copied, and where it starts."""
        for gap in () if self._copy.tell() else _GAPS:
            self._shard.seek(self._position)
            offset = self._shard.read(len(content) + gap).find(content)
            if offset >= 0:
                start = self._position + offset
                self._position = start + len(content)
                return False, start
        start = self._copy.tell()
        self._copy.write(content)
        return True, start


class _Columns:
    """Takes the image, the class and the split from each row of a shard."""

    def __init__(self, file: Path, options: Options) -> None:
        self._file = file
        self._options = options
        self._has_label_column = False
        self.seen: set[str] = set()
        self.used: set[str] = set()
        self.keys: list[str] = []

    def samples(self) -> Iterator[_Sample]:
        has_image = has_label = False
        for number, row in enumerate(shard_rows.rows(self._file), 1):
            self.seen.update(row)
            image = self._image_column(row)
            label = self._label_column(row)
            # A tar file of a folder has the split and the class in its paths.
            above = PurePosixPath(row.get("__key__", "")).parent.parts
            has_image |= image is not None
            has_label |= label is not None or (bool(above) and self._options.columns is None)
            try:
                yield self._sample(number, row, image, label, above)
            except (ValueError, OSError) as error:
                raise RefusalError(f"{self._file}, row {number}: {error}") from error
            if number == _CHUNK:
                self._require(has_image, has_label)
        if self.seen:
            self._require(has_image, has_label)

    def _sample(
        self, number: int, row: dict[str, Any], image: str | None, label: str | None, above: Sequence[str]
    ) -> _Sample:
        content = row[image] if image else None
        key = row.get("__key__")
        if isinstance(content, dict):
            key = content.get("path")
            is_linked = not content["bytes"] and content.get("path")
            content = (self._file.parent / content["path"]).read_bytes() if is_linked else content["bytes"]
        self.used.update(filter(None, (image, label)))
        if not self._options.needs_labels:
            self.keys.append(key or "")
            return _Sample(number, content or b"", "", None)
        name = labels.name_in(row[label], label) if label else ""
        self._has_label_column |= label is not None
        if above and not self._has_label_column and not self._options.columns:
            *above, name = above
            self.used.add("the folders")
        split = split_of_path(above, alone=True)
        if column := labels.column_among(row, labels.SPLITS):
            self.used.add(column)
            split = split_of(str(row[column]), alone=True) or split
        return _Sample(number, content or b"", name, split)

    def _image_column(self, row: dict[str, Any]) -> str | None:
        found = [name for name, value in row.items() if _may_be_image(name, value, "__key__" in row)]
        if self._options.columns:
            return labels.column_among(found, self._options.columns[:1])
        return labels.column_among(found, ("image", "img", "jpg", "jpeg", "png")) or next(iter(found), None)

    def _label_column(self, row: dict[str, Any]) -> str | None:
        return labels.column_among(row, self._options.columns[1:] if self._options.columns else labels.LABELS)

    def _require(self, has_image: bool, has_label: bool) -> None:
        if has_image and (has_label or not self._options.needs_labels):
            return
        raise RefusalError(
            f"{self._file}: found no {'classes' if has_image else 'images'} in the columns "
            f"{listed(map(repr, sorted(self.seen - {'__key__'})), 12)}; name them with --data.columns '[IMAGE,LABEL]'"
        )


def _may_be_image(column: str, value: Any, is_of_tar: bool) -> bool:
    if is_of_tar:
        return isinstance(value, bytes) and f".{column.rpartition('.')[2].lower()}" in reading.SUFFIXES
    return isinstance(value, bytes) or (isinstance(value, dict) and "bytes" in value)
