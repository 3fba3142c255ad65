"""Hold images out for validation, such that no copy of them is trained on."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from .images import PackedImages, Picture, hash_of, labels_of, select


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


def draws(images: Sequence[Picture], content: np.ndarray, seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw a number for each image and for its class, from the :func:`contents` alone: no name or order matters."""
    of_images = content * np.uint64(hash_of(str(seed).encode()) | 1)
    names, labels = labels_of(images)
    of_classes = np.zeros(len(names), np.uint64)
    np.maximum.at(of_classes, labels, of_images)
    return of_images, of_classes.argsort(kind="stable").argsort()[labels]


def held_out(draws: np.ndarray, labels: np.ndarray, fraction: float, content: np.ndarray) -> np.ndarray:
    """Mark a fraction of each class, by the lowest :func:`draws`.

    Each class keeps an image for training. What rounding takes from one class, the next one gives. Images with equal
    ``content`` count as one, and stay together unless nothing could be held out then.
    """
    order = np.lexsort((draws, labels))
    # The first name stands for its copies, so that an image with many is not likelier to be held out.
    _, firsts = np.unique(content, return_index=True)
    firsts = firsts[~_is_among(content[firsts], _with_several_labels(labels, content))]
    chosen = _first_of_each_class(order[np.isin(order, firsts)], labels, fraction)
    if chosen:
        return _is_among(content, content[chosen])
    return np.isin(np.arange(len(draws)), _first_of_each_class(order, labels, fraction))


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
