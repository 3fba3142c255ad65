"""Find the pictures in a folder with one subfolder for each class, and read them as people store them."""

from __future__ import annotations

import hashlib
import os
import unicodedata
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from itertools import groupby
from pathlib import Path

import numpy as np
from PIL import Image, ImageOps

from lightning_dopt.files import walk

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
_SPLITS = {
    "train": "train",
    "training": "train",
    "val": "val",
    "valid": "val",
    "validation": "val",
    "test": "test",
    "testing": "test",
}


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
    """Whether all pictures are known to have one channel."""
    left_out: dict[str, list[str]] = field(default_factory=dict)
    """Files that are not used, by the reason."""

    def leave_out(self, reason: str, file: object) -> None:
        """Note a file that is not used."""
        self.left_out.setdefault(reason, []).append(str(file))


def scan(root: Path, check: bool = True) -> Folder:
    """List the pictures of ``root/CLASS/`` or ``root/{train,val,test}/CLASS/``, at any depth.

    Args:
        root: The folder.
        check: Decode every picture, and leave out those that fail.

    Raises:
        ValueError: no such folder, or no picture in a subfolder.
    """
    if not root.is_dir():
        raise ValueError(f"--data.path {root}: {'not a' if root.exists() else 'no such'} folder")
    folder = Folder()
    files = []
    for file in walk(root):
        if file.suffix.lower() in SUFFIXES:
            files.append(file)
        else:
            folder.leave_out("without the extension of a picture", file)
    # macOS stores accents as characters of their own.
    names = [unicodedata.normalize("NFC", file.relative_to(root).as_posix()).split("/") for file in files]
    has_splits = _has_splits(names)
    for file, parts in zip(files, names, strict=True):
        split, below = (_SPLITS.get(parts[0].lower()), parts[1:]) if has_splits else ("train", parts)
        if split is None or len(below) < 2:
            folder.leave_out("outside the folders of the classes", file)
        else:
            folder.splits[split].append(Picture(below[0], "/".join(parts), str(file)))
    if check:
        _check(folder)
    for pictures in folder.splits.values():
        pictures.sort()
    if not any(folder.splits.values()):
        others = "".join(f"; {len(files)} file(s) {why}, such as {files[0]}" for why, files in folder.left_out.items())
        raise ValueError(f"--data.path {root}: no pictures in subfolders, such as {root / 'cat' / '1.jpg'}{others}")
    return folder


def _has_splits(names: Sequence[Sequence[str]]) -> bool:
    """Whether the first folders are splits; "train" may also be a class, beside "bus"."""
    tops = {_SPLITS.get(parts[0].lower()) for parts in names if len(parts) > 1}
    with_classes = {_SPLITS.get(parts[0].lower()) for parts in names if len(parts) > 2} - {None}
    return bool(with_classes) and (None not in tops or ("train" in with_classes and len(tops - {None}) > 1))


def _check(folder: Folder) -> None:
    def bands(picture: Picture) -> int | ValueError:
        try:
            return len(read(picture.file, at_least=1).getbands())
        except ValueError as error:
            return error

    seen = set()
    with ThreadPoolExecutor() as threads:  # Pillow decodes without Python's lock
        for split, pictures in folder.splits.items():
            folder.splits[split] = []
            for picture, result in zip(pictures, threads.map(bands, pictures), strict=True):
                if isinstance(result, ValueError):
                    folder.leave_out("that cannot be read", result)
                else:
                    folder.splits[split].append(picture)
                    seen.add(result)
    folder.gray = seen == {1}


def read(file: str, at_least: int | None = None) -> Image.Image:
    """A picture as a viewer shows it: upright, on white where it is transparent, in the mode ``L`` or ``RGB``.

    Args:
        file: The file; of an animation, the first frame is read.
        at_least: Lets a JPEG be decoded at a fraction of its size, down to this many pixels for each side.

    Raises:
        ValueError: the file is damaged or cannot be read; the message names it.
    """
    try:
        with Image.open(file) as stored:
            if at_least is not None:
                stored.draft(None, (at_least, at_least))
            stored.load()
            return _plain(ImageOps.exif_transpose(stored) or stored)
    except Exception as error:  # Pillow's decoders raise many kinds
        reason = "not a picture that Pillow reads" if isinstance(error, Image.UnidentifiedImageError) else error
        raise ValueError(f"{file} ({reason})") from error


def _plain(image: Image.Image) -> Image.Image:
    if image.mode[0] in "IF":  # convert() would clip at 255, and give a white picture
        values = np.nan_to_num(np.asarray(image, dtype=np.float64))
        low, high = min(values.min(), 0.0), max(values.max(), _white(image.mode, values.max()))
        return Image.fromarray(((values - low) * (255 / (high - low))).round().astype(np.uint8))
    mode = "L" if image.mode in ("1", "L", "LA") else "RGB"
    if ("A" in image.getbands()[1:] and image.mode != "LAB") or "transparency" in image.info:
        image = Image.alpha_composite(Image.new("RGBA", image.size, "white"), image.convert("RGBA"))
    return image.convert(mode)


def _white(mode: str, brightest: float) -> float:
    """The value of white: floats go up to 1 or, if some are far above it, to 255; integers have 16 bits."""
    if mode != "F":
        return 65535.0
    return 1.0 if brightest < 2 else 255.0


def hold_out(pictures: Sequence[Picture], fraction: float, seed: int) -> tuple[list[Picture], list[Picture]]:
    """Split sorted pictures into those for training and a fraction of each class, chosen by their names.

    Each class keeps a picture for training. What rounding takes from one class, the next one gives.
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
    """A digest of the names and sizes of all files, and of the contents of about a hundred."""
    digest = hashlib.sha256()
    for picture in pictures:
        digest.update(os.fsencode(f"{picture.name}\0{os.path.getsize(picture.file)}\0"))
    for picture in pictures[:: len(pictures) // 100 + 1]:
        digest.update(Path(picture.file).read_bytes())
    return digest.hexdigest()
