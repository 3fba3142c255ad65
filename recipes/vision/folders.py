"""Find the images in a folder, with their classes and splits."""

from __future__ import annotations

import hashlib
import os
import unicodedata
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

from lightning_dopt.errors import RefusalError
from lightning_dopt.files import walk

from .._common.splits import split_of, split_of_path
from .._common.wording import listed
from . import layouts
from .labels import Finder, LabelTable, Row, tables_among
from .reading import FULL_BITS, Look, look, read

__all__ = ["Folder", "Picture", "examine", "fingerprint", "hold_out", "read", "scan"]

SUFFIXES = frozenset(
    [
        ".avif",
        ".bmp",
        ".gif",
        ".heic",
        ".heif",
        ".jfif",
        ".jp2",
        ".jpe",
        ".jpeg",
        ".jpg",
        ".pbm",
        ".pgm",
        ".png",
        ".pnm",
        ".ppm",
        ".tif",
        ".tiff",
        ".webp",
    ]
)
_SAMPLE = 100
"""About so many images stand for all, where reading all would take too long."""
_DARK = 16
"""An image is nearly black if it stays below white divided by this."""


@dataclass(frozen=True, order=True)
class Picture:
    """A file and its class."""

    label: str
    name: str
    """The path below the folder of the data, spelled alike on all systems."""
    file: str


@dataclass
class Folder:
    """What a folder holds."""

    splits: dict[str, list[Picture]] = field(default_factory=lambda: {"train": [], "val": [], "test": []})
    gray: bool = False
    """Whether all images are known to have one channel."""
    bits: int | None = None
    """The bits that the brightest of the images with more than 8 uses, if there are any."""
    tables: list[LabelTable] = field(default_factory=list)
    """Where the classes are from; none if they are from folders."""
    doubts: list[str] = field(default_factory=list)
    """What may not be meant."""
    left_out: dict[str, list[str]] = field(default_factory=dict)
    """Files that are not used, by the reason."""

    def leave_out(self, reason: str, file: object) -> None:
        """Note a file that is not used."""
        self.left_out.setdefault(reason, []).append(str(file))

    def skip_labels(self, labels: Sequence[str]) -> None:
        """Leave out the images with these labels."""
        for images in self.splits.values():
            for image in images:
                if image.label in labels:
                    self.leave_out("with a label of --data.ignore_labels", image.file)
            images[:] = [image for image in images if image.label not in labels]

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
        raise RefusalError(f"--data.path {root}: {'not a' if root.exists() else 'no such'} folder")
    files, others = {}, []
    for file in walk(root):
        if file.suffix.lower() in SUFFIXES:
            files[_name(file, root)] = file
        else:
            others.append(file)
    places = layouts.places([name.split("/")[:-1] for name in files], classes)
    tables = tables_among([file for file in others if len(file.relative_to(root).parts) <= 2], columns)
    folder = Folder()
    if labels is not None:
        folder.tables = [LabelTable(Path(labels).expanduser(), columns)]
    elif columns is not None and not tables:
        raise RefusalError(
            f"--data.columns={list(columns)}: no CSV file in {root} has them; name one with --data.labels"
        )
    elif columns is not None or len({label for split, label in places if split == "train"} - {None}) < 2:
        folder.tables = tables
    if folder.tables:
        _by_tables(folder, root, files)
    else:
        _by_folders(folder, files, places, classes)
    used = {table.file.resolve() for table in folder.tables}
    for file in (file for file in others if file.resolve() not in used):
        has_labels = any(table.file == file for table in tables)
        folder.leave_out("with labels (--data.labels)" if has_labels else "without an image extension", file)
    for pictures in folder.splits.values():
        pictures.sort()
    _refuse_empty(folder, root)
    return folder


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
                if first.label != row.label or len({first.split, row.split} - {None}) > 1:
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
            f"a table (--data.labels){others}"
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
        folder.gray = {seen.channels for seen in looks.values()} == {1}
        _refuse_empty(folder, root)
    if deep := [seen.brightest for seen in looks.values() if seen.deep]:
        folder.bits = min(max(8, max(deep).bit_length()), FULL_BITS)
    white = {True: 2 ** (bits or folder.bits or FULL_BITS), False: 256}
    dark = [picture for picture, seen in looks.items() if seen.brightest * _DARK < white[seen.deep]]
    if len(dark) * 10 > len(looks):
        folder.doubts.append(
            f"{len(dark)} of {len(looks)} images are nearly black, such as {dark[0].file}: if they use fewer bits than they "
            "store, set --data.bits for gray ones, and save colored ones with 8 bits"
        )


def hold_out(pictures: Sequence[Picture], fraction: float, seed: int) -> tuple[list[Picture], list[Picture]]:
    """Split sorted images into those for training and a fraction of each class, chosen by their names.

    Each class keeps an image for training. What rounding takes from one class, the next one gives.
    """
    train: list[Picture] = []
    val: list[Picture] = []
    for _, group in groupby(pictures, key=lambda picture: picture.label):
        mixed = sorted(group, key=lambda picture: hashlib.sha256(os.fsencode(f"{seed}/{picture.name}")).digest())
        due = max(1, round(fraction * (len(train) + len(val) + len(mixed)))) - len(val) if fraction else 0
        count = min(due, len(mixed) - 1)
        val += mixed[:count]
        train += mixed[count:]
    return sorted(train), sorted(val)


def fingerprint(pictures: Sequence[Picture]) -> str:
    """A digest of the names, classes and sizes of all files, and of the contents of about a hundred."""
    digest = hashlib.sha256()
    for picture in pictures:
        of_table = "" if picture.label in picture.name.split("/")[:3] else picture.label
        digest.update(os.fsencode(f"{picture.name}\0{os.path.getsize(picture.file)}\0{of_table}"))
    for picture in pictures[:: len(pictures) // _SAMPLE + 1]:
        digest.update(Path(picture.file).read_bytes())
    return digest.hexdigest()
