"""An image with its class, in a file of its own or within a shard."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import numpy as np
from PIL import Image

from lightning_dopt.errors import RefusalError

from . import reading

ENTRY = np.dtype([("shard", "u4"), ("row", "u4"), ("label", "i4"), ("start", "u8"), ("size", "u4"), ("hash", "u8")])
"""All that stays in memory of an image in a shard."""
_CHUNK = 4096


class Span(NamedTuple):
    """The bytes of an image within a larger file."""

    file: str
    start: int
    size: int
    hash: int


@dataclass(order=True, unsafe_hash=True, slots=True)  # a frozen one is much slower to create
class Picture:
    """An image and its class."""

    label: str
    name: str
    """The path below the folder of the data, spelled alike on all systems."""
    file: str
    """Its own file, or else its shard and its row there."""
    span: Span | None = field(default=None, compare=False)

    def read(self, at_least: int | None = None, bits: int = reading.FULL_BITS) -> Image.Image:
        """See :func:`reading.read`."""
        if self.span is None:
            return reading.read(self.file, at_least, bits)
        with open(self.span.file, "rb", buffering=0) as stream:
            stream.seek(self.span.start)
            content = stream.read(self.span.size)
        if hash_of(content) != self.span.hash:
            raise RefusalError(f"{self.file} ({self.span.file} has changed since it was indexed)")
        return reading.read(self.file, at_least, bits, content=content)


def hash_of(content: bytes) -> int:
    """Return 64 bits that tell contents apart."""
    return int.from_bytes(hashlib.sha256(content).digest()[:8], "big")


class Shard(NamedTuple):
    """A file with many images."""

    name: str
    file: str
    plain: str
    """The same file, or its copy without compression."""
    links: dict[str, str]


class PackedImages(Sequence[Picture]):
    """Images in shards. They are kept in one array, since a list of millions of objects would fill the memory of each rank.

    Args:
        entries: Of the type :data:`ENTRY`.
        shards: The shard of each number in the entries.
        labels: The label of each number in the entries.
    """

    def __init__(self, entries: np.ndarray, shards: Sequence[Shard], labels: Sequence[str]) -> None:
        self.entries = entries
        self.shards = shards
        self.labels = labels

    def __len__(self) -> int:
        return len(self.entries)

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice | np.ndarray):
            return PackedImages(self.entries[index], self.shards, self.labels)
        return self._picture(*self.entries[index].item())

    def __iter__(self) -> Iterator[Picture]:
        for start in range(0, len(self), _CHUNK):
            chunk = self.entries[start : start + _CHUNK]
            yield from map(self._picture, *(chunk[name].tolist() for name in chunk.dtype.names or ()))

    def _picture(self, number: int, row: int, label: int, start: int, size: int, content_hash: int) -> Picture:
        name, file, plain, links = self.shards[number]
        span = Span(links.get(str(row), plain) if links else plain, start, size, content_hash)
        place = f", row {row}"
        return Picture(self.labels[label], name + place, file + place, span)


def labels_of(images: Sequence[Picture]) -> tuple[list[str], np.ndarray]:
    """Return the sorted labels, and each image's place among them. No object is made for an image in a shard."""
    if isinstance(images, PackedImages):
        labels, numbers = images.labels, images.entries["label"]
    else:
        labels, numbers = [image.label for image in images], np.arange(len(images))
    names = sorted({labels[number] for number in np.flatnonzero(np.bincount(numbers))})
    places = {name: place for place, name in enumerate(names)}
    return names, np.array([places.get(label, 0) for label in labels], np.int32)[numbers]


def counts_of(images: Sequence[Picture]) -> Counter[str]:
    """Count the images of each label, in the order of the labels."""
    names, numbers = labels_of(images)
    return Counter(dict(zip(names, np.bincount(numbers).tolist(), strict=True)))


def has_label(images: Sequence[Picture], is_wanted: Callable[[str], bool]) -> np.ndarray:
    """Return a mask of the images with some labels."""
    names, numbers = labels_of(images)
    return np.array([is_wanted(name) for name in names], bool)[numbers]


def select(images: Sequence[Picture], chosen: np.ndarray) -> Sequence[Picture]:
    """Return the images at which a mask is true."""
    if isinstance(images, PackedImages):
        return images[chosen]
    return [image for image, is_chosen in zip(images, chosen, strict=True) if is_chosen]
