"""Hold images out for validation, such that no copy of them is trained on."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from .images import PackedImages, Picture, hash_of, select


def contents(splits: Mapping[str, Sequence[Picture]]) -> dict[str, np.ndarray]:
    """Return a number for each image of each split, which is equal for copies. Only files of equal sizes are read."""
    if packed := {split: own.entries["hash"] for split, own in splits.items() if isinstance(own, PackedImages)}:
        return {split: packed.get(split, np.zeros(0, np.uint64)) for split in splits}
    sizes = {image.file: os.path.getsize(image.file) for own in splits.values() for image in own}
    counts = Counter(sizes.values())

    def number(image: Picture) -> int:
        size = sizes[image.file]
        return size if counts[size] == 1 else hash_of(Path(image.file).read_bytes())

    return {split: np.fromiter(map(number, own), np.uint64, len(own)) for split, own in splits.items()}


def hold_out(
    images: Sequence[Picture], fraction: float, seed: int, content: np.ndarray | None = None
) -> tuple[Sequence[Picture], Sequence[Picture]]:
    """Split images into those for training and those of :func:`held_out`."""
    held = held_out(images, fraction, seed, content)
    return select(images, ~held), select(images, held)


def held_out(images: Sequence[Picture], fraction: float, seed: int, content: np.ndarray | None) -> np.ndarray:
    """Mark a fraction of each class, chosen by the names of the images.

    Each class keeps an image for training. What rounding takes from one class, the next one gives.

    Args:
        images: Those of the training split.
        fraction: The share that is held out.
        seed: Seed of the choice.
        content: Their :func:`contents`. Copies count as one image, and stay together unless nothing could be held out then.
    """
    if not fraction or not images:
        return np.zeros(len(images), bool)
    labels = _numbered_labels(images)
    draws = np.fromiter((hash_of(os.fsencode(f"{seed}/{image.name}")) for image in images), np.uint64, len(images))
    order = np.lexsort((draws, labels))
    if content is not None:
        # The first name stands for its copies, so that an image with many is not likelier to be held out.
        _, firsts = np.unique(content, return_index=True)
        firsts = firsts[~np.isin(content[firsts], _with_several_labels(labels, content))]
        chosen = _first_of_each_class(order[np.isin(order, firsts)], labels, fraction)
        if chosen:
            return np.isin(content, content[chosen])
    return np.isin(np.arange(len(images)), _first_of_each_class(order, labels, fraction))


def _first_of_each_class(order: np.ndarray, labels: np.ndarray, fraction: float) -> list[int]:
    chosen: list[int] = []
    start = 0
    for size in np.unique(labels[order], return_counts=True)[1].tolist():
        due = max(1, round(fraction * (start + size))) - len(chosen)
        chosen += order[start : start + min(due, size - 1)].tolist()
        start += size
    return chosen


def _numbered_labels(images: Sequence[Picture]) -> np.ndarray:
    numbers = {label: number for number, label in enumerate(sorted({image.label for image in images}))}
    return np.fromiter((numbers[image.label] for image in images), np.uint64, len(images))


def _with_several_labels(labels: np.ndarray, content: np.ndarray) -> np.ndarray:
    order = np.argsort(content)
    labels, content = labels[order], content[order]
    return content[1:][(content[1:] == content[:-1]) & (labels[1:] != labels[:-1])]


def doubts_about_copies(splits: Mapping[str, Sequence[Picture]], content: Mapping[str, np.ndarray]) -> list[str]:
    """Name the copies that make a score too good, and those that contradict each other."""
    doubts = []
    for split, purpose in (("val", "validation"), ("test", "testing")):
        leaked = np.flatnonzero(np.isin(content[split], content["train"]))
        if len(leaked):
            original = splits["train"][int(np.argmax(content["train"] == content[split][leaked[0]]))]
            doubts.append(
                f"{len(leaked):,} of {len(splits[split]):,} images for {purpose} are also trained on, such as "
                f"{splits[split][int(leaked[0])].file} as {original.file}: remove the copies, or the scores are too good"
            )
    train = splits["train"]
    disputed = _with_several_labels(_numbered_labels(train), content["train"])
    if len(disputed):
        copies = {train[int(k)].label: train[int(k)].file for k in np.flatnonzero(content["train"] == disputed[0])}
        doubts.append(
            f"{len(np.unique(disputed)):,} image(s) are in several classes, such as {' and '.join([*copies.values()][:2])}: "
            "an image can have only one label, so remove the wrong copies"
        )
    return doubts
