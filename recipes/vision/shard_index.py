"""Read a shard once, and keep the place, the class and the kind of each image. Training then reads them in any order.

* disk: Compressed shards, which most parquet files are, are copied into the cache once, wherever they lie. The size is printed
  and checked against the free disk first.
* memory: It grows with the number of images, and not with their size (measured in the stored result ``image_shards``).
* resume: The run continues at its place, with the same augmentations. Only hosted runs and pipelines load the earlier batches
  of the epoch again, and drop them.
* predictions: A row names the shard, the row in it, and the sample's key or file name.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Collection, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
from torch.utils.data import get_worker_info

from lightning_dopt.errors import RefusalError
from lightning_dopt_command import atomic

from .._common.account import Account, partitions
from .._common.data_sets import formats
from .._common.data_sets.cache import Entry, fill, key_of
from .._common.splits import split_of_path
from .._common.survey import cells_of
from .._common.wording import listed
from .._common.workers import Bar
from . import labels, reading, shard_rows
from .images import ENTRY, hash_of

_VERSION = 7
"""Raise it when the same shard may give another index."""
_CHUNK = 32
"""Rows that are in memory at once. Without ``check``, only the first so many are decoded."""


class Options(NamedTuple):
    """The options of the data module that decide an index."""

    columns: Sequence[str] | None = None
    check: bool = True
    needs_labels: bool = True
    has_table: bool = False
    split_by: str | None = None


@dataclass
class About:
    """What an index holds besides arrays. Rows count from 1."""

    rows: int = 0
    has_images: bool = False
    copy: str = ""
    labels: list[str] = field(default_factory=list)
    label_column: str | None = None
    classes: list[str] = field(default_factory=list)
    """The names of a ``ClassLabel``."""
    columns: dict[str, str] = field(default_factory=dict)
    """The role of each column."""
    splits: list[str] = field(default_factory=list)
    """The split of each number in :attr:`Index.splits`. It is empty if a row names none."""
    unreadable: dict[str, str] = field(default_factory=dict)
    """The cause for each row with a damaged image, or with none."""
    links: dict[str, str] = field(default_factory=dict)
    """The file of each row that only names its image."""
    keys: list[str] = field(default_factory=list)
    """The path of each image in the archive of a folder. Without ``needs_labels``, the key of each row of any shard."""
    others: dict[str, str] = field(default_factory=dict)
    """The other files of such an archive, with their places next to the index. Only tables and lists are written there."""


class Index:
    """The images of a shard, from its entry in the cache."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        with np.load(folder / "index.npz") as arrays:
            self.entries = arrays["entries"]
            self.splits = arrays["splits"]
            self.looks = arrays["looks"]
            self.about = About(**json.loads(arrays["about"].item()))
        self.about.labels = list(map(sys.intern, self.about.labels))  # a thousand shards repeat the same names


def write_missing(files: Sequence[Path], options: Options, cache: Path) -> None:
    """Write the indexes that the cache lacks with all cores, except those that another process is at."""
    entries = (Entry(file, cache) for file in files)
    fill([entry for entry in entries if not _exists(entry, options)], partial(_write, options), cache)


def prepare(file: Path, options: Options, cache: Path) -> Path:
    """Return the folder of a shard's index, once this process or another has written it."""
    entry = Entry(file, cache)
    if not _exists(entry, options):
        entry.work_on(partial(_write, options), wait=True)
    return _folder(entry, options)


def lacking(file: Path, what: str, columns: Collection[str]) -> RefusalError:
    """Return the error for a shard without images or classes."""
    found = f"found no {what} in the columns {listed(map(repr, sorted(columns)), 20)}"
    has_choice = any(not reading.is_image(name) for name in columns) and any(map(reading.is_image, columns))
    if formats.format_of(file) == "tar" and not has_choice:
        return RefusalError(f"{file}: {found}; unpack the images into a folder for each class")
    return RefusalError(f"{file}: {found}; name them with --data.columns '[IMAGE,LABEL]'")


def _exists(entry: Entry, options: Options) -> bool:
    return entry.note.exists() and (_folder(entry, options) / "index.npz").exists()


def _folder(entry: Entry, options: Options) -> Path:
    # Equal tables in two folders may name different image files.
    place = entry.note.name if (entry.folder() / "has_links").exists() else ""
    return entry.folder() / key_of(_VERSION, options, place, partitions(entry.file.parts))


class _Sample(NamedTuple):
    row: int
    content: bytes
    label: str
    split: str
    cells: dict[str, str]


def _write(options: Options, entry: Entry, plain: Path) -> None:
    if _exists(entry, options):
        return
    about = About(copy="" if plain == entry.file else plain.name)
    numbers: dict[str, int] = {}
    starts: dict[int, int] = {}
    entries, looks = bytearray(), bytearray()
    described: list[tuple[str, dict[str, str]]] = []
    is_worker = get_worker_info() is not None
    samples = iter(Bar(_samples(entry, plain, options, about), entry.file.name, delay=20, disable=is_worker))
    with (
        formats.blaming(entry.file),
        plain.open("rb") as shard,
        ThreadPoolExecutor(4 if is_worker else None) as threads,
    ):
        while chunk := list(islice(samples, _CHUNK)):
            decodes = options.check or not entries
            results = threads.map(_look, chunk) if decodes else [reading.UNSEEN] * len(chunk)
            for sample, seen in zip(chunk, results, strict=True):
                if not sample.content or isinstance(seen, str):
                    about.unreadable[str(sample.row)] = str(seen) if sample.content else "no image"
                    continue
                label = numbers.setdefault(sample.label, len(numbers))
                content_hash = hash_of(sample.content)
                is_linked = str(sample.row) in about.links
                if not is_linked and content_hash not in starts:  # parquet stores equal values once
                    starts[content_hash] = formats.start_of(sample.content, shard)
                start = 0 if is_linked else starts[content_hash]
                entries += np.array((0, sample.row, label, start, len(sample.content), content_hash), ENTRY).tobytes()
                looks += np.array(tuple(seen), reading.LOOK).tobytes()
                described.append((sample.split, sample.cells))
    _require_classes(entry.file, options, about)
    about.labels = list(numbers)
    names, splits = np.unique(_splits(entry.file, options, about, described), return_inverse=True)
    about.splits = names.tolist()
    about.classes = formats.class_names(plain).get(about.label_column or "", [])
    if about.links:
        (entry.folder() / "has_links").touch()
    _folder(entry, options).mkdir(exist_ok=True)
    with atomic.replacing(_folder(entry, options) / "index.npz") as temporary, open(temporary, "wb") as stream:
        np.savez(
            stream,
            entries=np.frombuffer(entries, ENTRY),
            looks=np.frombuffer(looks, reading.LOOK),
            splits=splits.astype(np.uint16),
            about=json.dumps(vars(about)).encode(),
        )


def _splits(file: Path, options: Options, about: About, rows: list[tuple[str, dict[str, str]]]) -> list[str]:
    """Judge the columns by the cells of all rows. Return the split of each row: by a column, or else the one that it has."""
    account = Account(split_by=options.split_by)
    survey = account.survey(labels.LABELS, (cells for _, cells in rows if options.needs_labels))
    inputs = next((name for name, role in about.columns.items() if role == "inputs"), "")
    fitting = [] if options.columns else list(labels.columns_among(survey.counts, labels.LABELS))
    marks = account.judge(file, survey, [inputs, about.label_column or ""], fitting, is_whole=False)
    about.columns |= {name: "splits" for name in survey.counts if repr(name) in account.roles}
    return [marks.split_in(cells) or split for split, cells in rows]


def _require_classes(file: Path, options: Options, about: About) -> None:
    """Refuse a shard before all others are read. A test split often has no classes."""
    is_like_folder = any("/" in key for key in about.keys) or any(map(labels.is_table, about.others))
    needs_classes = options.needs_labels and not options.has_table and split_of_path(file.parts[-2:]) != "test"
    if about.has_images and needs_classes and not (about.label_column or is_like_folder):
        raise lacking(file, "classes", about.columns)


def _look(sample: _Sample) -> reading.Look | str:
    try:
        return reading.look("", content=sample.content)
    except ValueError as error:
        return str(error).strip(" ()")


def _place_of_copy(member: Path) -> str:
    """Return where a file of an archive is copied. Its folders stay, since they may name a split or a fold."""
    inner = (part for part in member.parts if part not in ("..", member.anchor))
    return "/".join(["unpacked", *inner])


def _samples(entry: Entry, plain: Path, options: Options, about: About) -> Iterator[_Sample]:
    """Take the image, the class and the split from each row, and note the rest."""
    shared = partitions(entry.file.parts)
    for row in shard_rows.rows(plain, options.columns):
        key = row.pop("__key__", None) or ""
        path = row.pop("__path__", None)
        row = row if path else shared | row
        image = _image_column(row, None if path else options.columns, is_of_tar=bool(key))
        label = labels.column_among(row, options.columns[1:] if options.columns else labels.LABELS)
        roles = {image: "inputs", label: "labels"}
        about.columns |= {name: roles.get(name) or about.columns.get(name, "unused columns") for name in row}
        if path and not image:
            about.others[path] = _place_of_copy(Path(path))
            (table,) = row.values()
            if table is not None:
                atomic.write(_folder(entry, options) / about.others[path], table)
            continue
        about.rows += 1
        about.has_images |= image is not None
        about.label_column = about.label_column or label
        content = row[image] if image else None
        link = None
        try:
            if isinstance(content, dict):
                link, content = content.get("path"), content["bytes"]
                if link and not content:
                    about.links[str(about.rows)] = str((entry.file.parent / link).absolute())
                    content = (entry.file.parent / link).read_bytes()
            name = labels.name_in(row[label], label) if image and label and options.needs_labels else ""
        except (ValueError, OSError) as error:
            raise RefusalError(f"{entry.file}, row {about.rows}: {error}") from error
        if not options.needs_labels:
            about.keys.append(key or link or "")
        elif path:
            about.keys.append(path)
        of_key = split_of_path(key.split("/")[:-1], alone=True)
        yield _Sample(about.rows, content or b"", name, of_key or "", {} if path else cells_of(row))


def _image_column(row: dict[str, Any], columns: Sequence[str] | None, is_of_tar: bool) -> str | None:
    found = []
    for name, value in row.items():
        is_plain = isinstance(value, bytes) and (not is_of_tar or reading.is_image(name))
        if is_plain or (isinstance(value, dict) and "bytes" in value):
            found.append(name)
    if columns:
        return labels.column_among(found, columns[:1])
    return labels.column_among(found, ("image", "img", "jpg", "jpeg", "png")) or next(iter(found), None)
