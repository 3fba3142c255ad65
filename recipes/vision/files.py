"""Small image data sets as uint8 tensors, from local files."""

from __future__ import annotations

import io
import math
import re
import struct
import zipfile
import zlib
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from lightning_dopt.files import COMPRESSED, FileError, first_line, read_bytes
from lightning_dopt_command.system.files import in_order

_TORCHVISION = {"mnist": "MNIST", "fashion_mnist": "FashionMNIST", "cifar10": "CIFAR10"}
_IDX_TYPES = {0x08: "u1", 0x0B: ">i2", 0x0C: ">i4", 0x0D: ">f4", 0x0E: ">f8"}
_ARRAYS = (("{}_images", "{}_labels"), ("x_{}", "y_{}"), ("{}_x", "{}_y"))
"""Names of the images and the labels of a part in an archive."""


class Images(NamedTuple):
    """Images of shape (n, channels, height, width), uint8, and their classes of shape (n,), int64."""

    pictures: Tensor
    labels: Tensor


def digits() -> tuple[Images, Images]:
    """Scikit-learn's 1,797 digits of 8 x 8; every fifth is for validation."""
    from sklearn.datasets import load_digits

    bunch = load_digits()
    pictures = (torch.from_numpy(bunch.images) * (255 / 16)).round().to(torch.uint8)[:, None]
    held = torch.arange(len(pictures)) % 5 == 4
    labels = torch.from_numpy(bunch.target).long()
    return Images(pictures[~held], labels[~held]), Images(pictures[held], labels[held])


def find(dataset: str, root: Path) -> list[Path] | None:
    """The local files of a data set, or ``None``: [images, labels, val images, val labels], [images, labels] or [file].

    Looks into every folder of ``root`` whose name starts with the data set's, into torchvision's own folders and into
    ``root`` itself. Names may be in any letter case, and files compressed.
    """
    own = [
        path for name, path in _entries(root).items() if name.startswith(dataset.replace("_", "-")) and path.is_dir()
    ]
    for folder in [*own, root / _TORCHVISION[dataset] / "raw", root]:
        entries = _entries(folder)
        if dataset == "cifar10":
            archives = [path for name, path in entries.items() if re.fullmatch(r"cifar-?10.*-npz", name)]
            batches = folder / "cifar-10-batches-py"
            if archives or batches.is_dir():
                return archives[:1] or [batches]
            continue
        files = {name: path for name, path in entries.items() if path.is_file()}
        for names in (
            ["train-images-idx3-ubyte", "train-labels-idx1-ubyte", "t10k-images-idx3-ubyte", "t10k-labels-idx1-ubyte"],
            ["images-idx3-ubyte", "labels-idx1-ubyte"],
        ):
            if all(name in files for name in names):
                return [files[name] for name in names]
    return None


def _entries(folder: Path) -> dict[str, Path]:
    """What a folder holds, by names in lower case, with hyphens between words and without an ending of compression."""
    paths = in_order(folder.iterdir()) if folder.is_dir() else []
    names = [path.stem if path.suffix.lower() in COMPRESSED else path.name for path in paths]
    return {re.sub("[._]", "-", name.lower()): path for name, path in zip(names, paths, strict=True)}


def load(dataset: str, files: list[Path]) -> tuple[Images, Images]:
    """Training and validation images from what :func:`find` found; without test files the last sixth is held out.

    Raises:
        ValueError: a file that is not what its name says.
    """
    if dataset == "cifar10":
        return _cifar_batches(files[0].parent) if files[0].is_dir() else _cifar_archive(files[0])
    train, *val = (
        as_images(str(pictures), read_idx(pictures), read_idx(labels), 1)
        for pictures, labels in zip(files[::2], files[1::2], strict=True)
    )
    if val:
        return train, val[0]
    cut = len(train.labels) - len(train.labels) // 6
    return Images(train.pictures[:cut], train.labels[:cut]), Images(train.pictures[cut:], train.labels[cut:])


def download(dataset: str, root: Path) -> None:
    """Let torchvision put the data set under ``root``."""
    from torchvision import datasets

    getattr(datasets, _TORCHVISION[dataset])(str(root), download=True)


def read_idx(file: Path) -> np.ndarray:
    """An IDX file, compressed or not.

    Format: two zero bytes, the type, the number of dimensions, each dimension as a big-endian 32-bit integer, the values.

    Raises:
        ValueError: the header or the size is wrong.
    """
    content = read_bytes(file)
    if len(content) < 4 or content[:2] != b"\0\0" or content[2] not in _IDX_TYPES or len(content) < 4 + 4 * content[3]:
        raise FileError(f"{file}: not an IDX file")
    dtype, shape = np.dtype(_IDX_TYPES[content[2]]), struct.unpack_from(f">{content[3]}I", content, 4)
    start = 4 + 4 * len(shape)
    if len(content) - start != math.prod(shape) * dtype.itemsize:
        raise FileError(f"{file}: holds {len(content) - start} bytes, its header says {shape}")
    return np.frombuffer(content, dtype, offset=start).reshape(shape).astype(dtype.newbyteorder("="))


def _cifar_archive(file: Path) -> tuple[Images, Images]:
    content = read_bytes(file)
    if not content.startswith(b"PK"):
        raise FileError(f"{file}: not an archive from numpy.savez")
    try:
        with np.load(io.BytesIO(content)) as archive:
            arrays = {name.lower(): archive[name] for name in archive.files}
    except (ValueError, EOFError, zipfile.BadZipFile, zlib.error) as error:
        raise FileError(f"{file}: cannot be read: {first_line(error)}") from error
    return _part(file, arrays, "train"), _part(file, arrays, "test")


def _part(file: Path, arrays: dict[str, Any], part: str) -> Images:
    for pictures, labels in ([name.format(part) for name in names] for names in _ARRAYS):
        if pictures in arrays and labels in arrays:
            return as_images(f"{file}, {pictures}", arrays[pictures], arrays[labels], 3)
    raise FileError(f"{file}: needs the arrays {part}_images and {part}_labels, but has {', '.join(arrays)}")


def as_images(place: str, pictures: np.ndarray, labels: np.ndarray, channels: int) -> Images:
    """Convert arrays with channels first or last, as bytes or floats, and labels in a row, a column or one-hot.

    Raises:
        FileError: their shapes or values allow no single reading; the message begins with ``place``.
    """
    if pictures.ndim == 3 and channels == 1:
        pictures = pictures[:, None]
    elif pictures.ndim == 4 and pictures.shape[3] == channels:
        pictures = pictures.transpose(0, 3, 1, 2)
    if pictures.ndim != 4 or pictures.shape[1] != channels or not pictures.size:
        shapes = f"(n, height, width, {channels}) or (n, {channels}, height, width)"
        raise FileError(f"{place}: images must have the shape {shapes}, not {pictures.shape}")
    if labels.ndim == 2 and labels.shape[1] > 1 and np.isin(labels, (0, 1)).all() and (labels.sum(1) == 1).all():
        labels = labels.argmax(1)
    labels = labels.reshape(-1)
    if len(labels) != len(pictures):
        raise FileError(f"{place}: {len(pictures)} images, but {len(labels)} labels")
    if labels.dtype.kind not in "uif" or not ((labels >= 0) & (labels % 1 == 0)).all():
        raise FileError(f"{place}: the labels must be whole numbers from 0")
    return Images(torch.from_numpy(_as_bytes(place, pictures)), torch.from_numpy(labels.astype(np.int64)))


def _as_bytes(place: str, pictures: np.ndarray) -> np.ndarray:
    if pictures.dtype == np.uint8:
        return np.ascontiguousarray(pictures)
    low, high = (float(pictures.min()), float(pictures.max())) if pictures.dtype.kind in "buif" else (math.nan,) * 2
    ranges = ((0.0, 1.0), (-1.0, 1.0), (0.0, 255.0))
    black, white = next(((a, b) for a, b in ranges if a - 1e-3 <= low and high <= b + 1e-3), (None, 0.0))
    if black is None or (white == 255 and high < 2):
        raise FileError(
            f"{place}: values from {low:g} to {high:g}; pixels must lie in [0, 255], [0, 1] or [-1, 1], not standardized"
        )
    scaled = np.subtract(pictures, black, dtype=np.float32, order="C")
    scaled *= 255 / (white - black)
    return scaled.round(out=scaled).astype(np.uint8)


def _cifar_batches(root: Path) -> tuple[Images, Images]:
    from torchvision.datasets import CIFAR10

    parts = [CIFAR10(str(root), train=train) for train in (True, False)]
    train, test = (
        Images(torch.from_numpy(part.data).permute(0, 3, 1, 2).contiguous(), torch.tensor(part.targets))
        for part in parts
    )
    return train, test
