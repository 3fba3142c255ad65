"""Find the images in a folder, with their classes and splits."""

from __future__ import annotations

import hashlib
import os
import unicodedata
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import suffix, walk

from .._common.labels import label_name
from .._common.splits import split_of, split_of_path
from .._common.wording import listed
from . import layouts
from .holdout import hold_out
from .images import PackedImages, Picture, hash_of, select
from .labels import Finder, LabelTable, Row, tables_among
from .reading import FULL_BITS, LOOK, SUFFIXES, Look, look, read

__all__ = ["Folder", "Picture", "examine", "fingerprint", "hold_out", "read", "scan"]

_SAMPLE = 100
"""About so many images stand for all, where reading all would take too long."""
_DARK = 16
"""An image is nearly black if it stays below white divided by this."""


@dataclass
class Folder:
    """What a folder or a set of shards holds."""

    splits: dict[str, Any] = field(default_factory=lambda: {"train": [], "val": [], "test": []})
    """The images of each split: a list, or :class:`PackedImages`."""
    gray: bool = False
    """Whether all images are known to have one channel."""
    bits: int | None = None
    """The bits that the brightest of the images with more than 8 uses, if there are any."""
    tables: list[LabelTable] = field(default_factory=list)
    """Where the classes are from; none if they are from folders."""
    classes_from: str | None = None
    """The tables or shards with their columns, in words."""
    looks: np.ndarray = field(default_factory=lambda: np.zeros(0, LOOK))
    """The kind of each image."""
    name_of_look: Callable[[int], str] = str
    """Names the image at a place of ``looks``."""
    doubts: list[str] = field(default_factory=list)
    """What may not be meant."""
    left_out: dict[str, list[str]] = field(default_factory=dict)
    """Files that are not used, by the reason."""

    def leave_out(self, reason: str, file: object) -> None:
        """Note a file that is not used."""
        self.left_out.setdefault(reason, []).append(str(file))

    def skip_labels(self, labels: Sequence[str], reason: str = "with a label of --data.ignore_labels") -> None:
        """Leave out the images with these labels."""
        skipped = set(map(label_name, labels))
        for split, images in self.splits.items() if skipped else ():
            names = {label for label in {image.label for image in images} if label_name(label) in skipped}
            chosen = np.fromiter((image.label in names for image in images), bool, len(images))
            for image in select(images, chosen):
                self.leave_out(reason, image.file)
            self.splits[split] = select(images, ~chosen)

    def unify_labels(self, given: Sequence[str]) -> None:
        """Give one name to the labels of tables that mean one class, such as ``1`` and ``1.0``, unless each is ``given``."""
        spellings = defaultdict(list)
        for label in sorted({image.label for images in self.splits.values() for image in images}.difference(given)):
            spellings[label_name(label)].append(label)
        chosen = {name: own[0] if len(own) == 1 else name for name, own in spellings.items()}
        chosen |= {label_name(label): label for label in given}
        renamed = {label: chosen[name] for name, own in spellings.items() for label in own if label != chosen[name]}
        for split, images in self.splits.items() if renamed else ():
            if isinstance(images, PackedImages):
                images.labels = [renamed.get(label, label) for label in images.labels]
            else:
                self.splits[split] = sorted(replace(each, label=renamed.get(each.label, each.label)) for each in images)

    def keep_for_testing(self) -> None:
        """Keep one split as the test split: that one, or else the validation split, or else all images."""
        tested = self.splits["test"] or self.splits["val"] or self.splits["train"]
        self.splits = {"train": [], "val": [], "test": tested}


def scan(
    root: Path, labels: str | None = None, columns: Sequence[str] | None = None, classes: Sequence[str] = ()
) -> Folder:
    """List the images of a folder.

    Their classes are those of ``labels``, else those of their folders. If these name fewer than two, tables in the folder do.

    Args:
        root: The folder.
        labels: A table with files and classes.
        columns: The names of these two columns; ``None`` recognizes the usual ones.
        classes: Names of folders that are classes, although they look like splits.

    Raises:
        ValueError: no such folder, no image with a class, or a table that cannot be used.
    """
    if not root.is_dir():
        cause = "not a folder, a parquet file or a tar shard" if root.exists() else "no such folder"
        raise RefusalError(f"--data.path {root}: {cause}")
    files, others = {}, []
    for file in walk(root):
        if file.suffix.lower() in SUFFIXES:
            files[_name(file, root)] = file
        else:
            others.append(file)
    places = layouts.places([name.split("/")[:-1] for name in files], classes)
    metadata = [file for file in others if file.stem.lower() == "metadata" and suffix(file) in (".jsonl", ".parquet")]
    tables = tables_among(sorted({*metadata, *(file for file in others if _is_near(file, root))}), columns)
    has_classes = len({label for split, label in places if split == "train"} - {None}) > 1
    folder = Folder()
    if labels is not None:
        folder.tables = [LabelTable(Path(labels).expanduser(), columns)]
    elif columns is not None and not tables:
        raise RefusalError(f"--data.columns={list(columns)}: no table in {root} has them; name one with --data.labels")
    elif columns is not None or not has_classes:
        folder.tables = tables
        # These files are meant to have the labels, so their faults are reported.
        for file in sorted(set(metadata).difference(table.file for table in tables)):
            if not tables or split_of_path(file.relative_to(root).parts[:-1]) != "test":
                LabelTable(file, columns)
    if folder.tables:
        _by_tables(folder, root, files)
        folder.classes_from = listed(f"{table.file} ({', '.join(table.used)})" for table in folder.tables)
    else:
        _by_folders(folder, files, places, classes)
    used = {table.file.resolve() for table in folder.tables}
    with_labels = {table.file for table in tables}
    for file in (file for file in others if file.resolve() not in used):
        folder.leave_out("with labels (--data.labels)" if file in with_labels else "without an image extension", file)
    for pictures in folder.splits.values():
        pictures.sort()
    _refuse_empty(folder, root)
    return folder


def _is_near(file: Path, root: Path) -> bool:
    return len(file.relative_to(root).parts) <= 2


def _name(path: Path, root: Path) -> str:
    return unicodedata.normalize("NFC", path.relative_to(root).as_posix())  # macOS stores accents apart


def _by_folders(
    folder: Folder, files: Mapping[str, Path], places: Sequence[layouts.Place], classes: Sequence[str]
) -> None:
    for (name, file), (split, label) in zip(files.items(), places, strict=True):
        if label is None:
            folder.leave_out("outside the folders of the classes", file)
        else:
            folder.splits[split].append(Picture(label, name, str(file)))
    tops = {picture.label for picture in folder.splits["train"] if picture.name.startswith(f"{picture.label}/")}
    for top in sorted(tops.difference(classes)):
        if split_of(top, alone=True) and not any(name.startswith(f"{top}/{top}/") for name in files):
            folder.doubts.append(
                f"the folder {top!r} is treated as a class, not a split; if that is intended, set --data.classes"
            )


def _by_tables(folder: Folder, root: Path, files: Mapping[str, Path]) -> None:
    finder = Finder(list(files))
    found: dict[str, Row] = {}
    for table in folder.tables:
        place = _name(table.file.parent, root) if table.file.is_relative_to(root) else ""
        for row in table.rows():
            name = finder.find(row, place)
            if name is None:
                folder.leave_out("that are listed in a table but do not exist", f"{row.file} ({row.place})")
            elif row.label:
                first = found.setdefault(name, row)
                if label_name(first.label) != label_name(row.label) or len({first.split, row.split} - {None}) > 1:
                    raise RefusalError(f"{row.place}: {name} has a different class or split in {first.place}")
                found[name] = row if row.split else first
        if table.unused:
            folder.doubts.append(f"{table.file}: unused columns: {listed(map(repr, table.unused))}")
    for name, file in files.items():
        if name in found:
            split = found[name].split or split_of_path(name.split("/")[:-1], alone=True) or "train"
            folder.splits[split].append(Picture(found[name].label, name, str(file)))
        else:
            folder.leave_out("without a class in a table", file)


def _refuse_empty(folder: Folder, root: Path) -> None:
    if not any(folder.splits.values()):
        others = "".join(f"; {len(files)} file(s) {why}, such as {files[0]}" for why, files in folder.left_out.items())
        raise RefusalError(
            f"--data.path {root}: no images in subfolders of classes, such as {root / 'cat' / '1.jpg'}, or with a class in "
            f"a table (--data.labels), and no parquet files or tar shards{others}"
        )


def examine(folder: Folder, root: Path, check: bool, bits: int | None = None) -> None:
    """Decode the images, and note their channels and bits.

    Args:
        folder: From :func:`scan`.
        root: Its path.
        check: Decode all, and leave out those that fail. Otherwise only a sample tells the bits.
        bits: The bits of white; ``None`` takes those of the brightest image.

    Raises:
        ValueError: no image can be read.
    """

    def tried(picture: Picture) -> Look | ValueError:
        try:
            return look(picture.file)
        except ValueError as error:
            return error

    pictures = [picture for split in folder.splits.values() for picture in split]
    chosen = pictures if check else pictures[:: len(pictures) // _SAMPLE + 1]
    with ThreadPoolExecutor() as threads:  # Pillow decodes without Python's lock
        results = dict(zip(chosen, threads.map(tried, chosen), strict=True))
    looks = {picture: result for picture, result in results.items() if isinstance(result, Look)}
    if check:
        for result in results.values():
            if isinstance(result, ValueError):
                folder.leave_out("that cannot be read", result)
        folder.splits = {name: [picture for picture in own if picture in looks] for name, own in folder.splits.items()}
        _refuse_empty(folder, root)
    folder.looks = np.array([tuple(seen) for seen in looks.values()], LOOK)
    folder.name_of_look = [picture.file for picture in looks].__getitem__
    note_looks(folder, check, bits)


def note_looks(folder: Folder, check: bool, bits: int | None) -> None:
    """Note the channels and bits of the decoded images, and name those that the model will not see as they are meant."""
    looks = folder.looks
    is_seen = looks["channels"] > 0
    folder.gray = check and bool((looks["channels"] == 1).all())
    if looks["deep"].any():
        folder.bits = min(max(8, int(looks["brightest"][looks["deep"]].max()).bit_length()), FULL_BITS)
    white = np.where(looks["deep"], 2 ** (bits or folder.bits or FULL_BITS), 256)
    kinds = [
        (
            is_seen & (looks["brightest"] < white / _DARK),
            "are nearly black",
            "if they use fewer bits than they store, set --data.bits for gray ones, and save colored ones with 8 bits",
        ),
        (
            looks["translucent"],
            "are translucent and laid on white",
            "if their last band is no transparency, as with near infrared, save the bands to train on as RGB",
        ),
        (looks["partial"], "have further bands or pages that are not read", "save the bands to train on as RGB"),
    ]
    for found, what, remedy in kinds:
        if found.sum() * 10 > is_seen.sum():
            example = folder.name_of_look(int(found.argmax()))
            folder.doubts.append(f"{found.sum()} of {is_seen.sum()} images {what}, such as {example}: {remedy}")


def fingerprint(pictures: Sequence[Picture]) -> str:
    """A hash of the names, classes and sizes of all files and the contents of about a hundred, or of all images in shards."""
    digest = hashlib.sha256()
    if isinstance(pictures, PackedImages):
        names = [hash_of(os.fsencode(label)) for label in pictures.labels]
        digest.update(np.array(names, "<u8")[pictures.entries["label"]])
        digest.update(pictures.entries["hash"].astype("<u8"))
        return digest.hexdigest()
    for picture in pictures:
        of_table = "" if picture.label in picture.name.split("/")[:3] else picture.label
        digest.update(os.fsencode(f"{picture.name}\0{os.path.getsize(picture.file)}\0{of_table}"))
    for picture in pictures[:: len(pictures) // _SAMPLE + 1]:
        digest.update(Path(picture.file).read_bytes())
    return digest.hexdigest()
