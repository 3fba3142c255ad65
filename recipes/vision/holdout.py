"""Hold images out for validation, such that no copy of them is trained on."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import numpy as np

from .images import PackedImages, Picture, hash_of, labels_of, select

_SAMPLE = 500


def contents(splits: Mapping[str, Sequence[Picture]], reads_all: bool) -> dict[str, np.ndarray]:
    """Return the hash of each image. Without ``reads_all``, a size that no other file has stands for it."""
    if packed := {split: own.entries["hash"] for split, own in splits.items() if isinstance(own, PackedImages)}:
        return {split: packed.get(split, np.zeros(0, np.uint64)) for split in splits}
    sizes = {image.file: os.path.getsize(image.file) for own in splits.values() for image in own}
    counts = Counter(sizes.values())

    def number(image: Picture) -> int:
        size = sizes[image.file]
        return size if counts[size] == 1 and not reads_all else hash_of(Path(image.file).read_bytes())

    return {split: np.fromiter(map(number, own), np.uint64, len(own)) for split, own in splits.items()}


def draws(content: np.ndarray, seed: int) -> np.ndarray:
    """Draw a number for each image, from the :func:`contents` alone: no name or order matters."""
    return content * np.uint64(hash_of(str(seed).encode()) | 1)


def by_threshold(images: Sequence[Picture], draws: np.ndarray, fraction: float, keeps_classes: bool) -> np.ndarray:
    """Mark the images with low :func:`draws`. With ``keeps_classes``, a class that would lose all loses none."""
    held = draws < np.uint64(int(fraction * 2**64))
    if not keeps_classes:
        return held
    names, labels = labels_of(images)
    is_lost = np.bincount(labels[~held], minlength=len(names)) == 0
    return np.asarray(held & ~_is_among(draws, draws[is_lost[labels]]))


def by_count(images: Sequence[Picture], draws: np.ndarray, fraction: float) -> np.ndarray:
    """Mark a fraction of each class, by the lowest :func:`draws`.

    Each class keeps an image for training. What rounding takes from one class, the next one gives. Images with equal
    draws count as one, and stay together unless nothing could be held out then.
    """
    names, labels = labels_of(images)
    of_classes = np.zeros(len(names), np.uint64)
    np.maximum.at(of_classes, labels, draws)
    labels = of_classes.argsort(kind="stable").argsort()[labels]
    order = np.lexsort((draws, labels))
    # The first name stands for its copies, so that an image with many is not likelier to be held out.
    _, firsts = np.unique(draws, return_index=True)
    firsts = firsts[~_is_among(draws[firsts], _with_several_labels(labels, draws))]
    chosen = _first_of_each_class(order[np.isin(order, firsts)], labels, fraction)
    if chosen:
        return _is_among(draws, draws[chosen])
    return np.isin(np.arange(len(draws)), _first_of_each_class(order, labels, fraction))


class Sample:
    """Tells whether a training set is an earlier one with further images.

    Args:
        images: The training set.
        draws: Their :func:`draws`, if images were held out of them. Those that are trained on as an exception are the lowest.
    """

    def __init__(self, images: Sequence[Picture], draws: np.ndarray | None) -> None:
        if draws is None and isinstance(images, PackedImages):
            draws = images.entries["hash"]
        elif draws is None:
            keys = (hash_of(os.fsencode(f"{image.name}\0{os.path.getsize(image.file)}")) for image in images)
            draws = np.fromiter(keys, np.uint64, len(images))
        self._keys = draws
        lowest = np.partition(draws, _SAMPLE)[:_SAMPLE] if len(draws) > _SAMPLE else draws
        self.state: dict[str, Any] = {"size": len(images), "keys": lowest.astype(np.int64).tolist()}
        """The number of the images, and the hashes of some."""

    def has(self, state: Mapping[str, Any]) -> bool:
        """Check that this set has the images of a :attr:`state`."""
        return bool(_is_among(np.array(state["keys"], np.int64).astype(np.uint64), self._keys).all())


def _is_among(hashes: np.ndarray, others: np.ndarray) -> np.ndarray:
    """Do what ``np.isin`` does, which takes seconds for a million hashes."""
    if not len(hashes) or not len(others):
        return np.zeros(len(hashes), bool)
    others = np.sort(others)
    return others.take(others.searchsorted(hashes), mode="clip") == hashes


def _first_of_each_class(order: np.ndarray, labels: np.ndarray, fraction: float) -> list[int]:
    chosen: list[int] = []
    start = 0
    for size in np.unique(labels[order], return_counts=True)[1].tolist():
        due = max(1, round(fraction * (start + size))) - len(chosen)
        chosen += order[start : start + min(due, size - 1)].tolist()
        start += size
    return chosen


def _with_several_labels(labels: np.ndarray, content: np.ndarray) -> np.ndarray:
    order = np.argsort(content)
    labels, content = labels[order], content[order]
    return content[1:][(content[1:] == content[:-1]) & (labels[1:] != labels[:-1])]


def copies_of_held_out(train: Sequence[Picture], content: Mapping[str, np.ndarray], more: np.ndarray) -> np.ndarray:
    """Mark the images for training that another split has, or ``more`` images for testing.

    If a class would lose all, only testing counts.
    """
    tested = _is_among(content["train"], np.concatenate([content["test"], more]))
    held = tested | _is_among(content["train"], content["val"])
    return tested if held.any() and labels_of(select(train, ~held))[0] != labels_of(train)[0] else held


def warnings_about_copies(splits: Mapping[str, Sequence[Picture]], content: Mapping[str, np.ndarray]) -> list[str]:
    """Name the copies that make a score too good, and those that contradict each other."""
    found = []
    for split, purpose in (("val", "validation"), ("test", "testing")):
        leaked = np.flatnonzero(_is_among(content[split], content["train"]))
        if len(leaked):
            original = splits["train"][int(np.argmax(content["train"] == content[split][leaked[0]]))]
            found.append(
                f"{len(leaked):,} of {len(splits[split]):,} images for {purpose} are also trained on, such as "
                f"{splits[split][int(leaked[0])].file} as {original.file}: remove the copies, or the scores are too good"
            )
    train = splits["train"]
    disputed = _with_several_labels(labels_of(train)[1], content["train"])
    if len(disputed):
        copies = {train[int(k)].label: train[int(k)].file for k in np.flatnonzero(content["train"] == disputed[0])}
        found.append(
            f"{len(np.unique(disputed)):,} image(s) are in several classes, such as {' and '.join([*copies.values()][:2])}: "
            "an image can have only one label, so remove the wrong copies"
        )
    return found
