"""Tell the split and the class of each image from the folders that it lies in."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence

from .._common.splits import split_of

Place = tuple[str, str | None]
"""The split of an image, and its class if a folder names one."""


def places(folders: Sequence[Sequence[str]], classes: Collection[str] = ()) -> list[Place]:
    """Read the layouts ``CLASS/``, ``SPLIT/CLASS/`` and ``CLASS/SPLIT/``, with images at any depth below.

    Args:
        folders: For each image, the folders above it.
        classes: Names that are classes, although they look like splits.
    """
    folders = [_without_repetition(names) for names in folders]
    inner: dict[str, set[str]] = defaultdict(set)
    for names in filter(None, folders):
        inner[names[0]].update(names[1:2])
    splits = _splits(inner, classes)
    has_train = "train" in splits.values()
    # Within a class, "train" may also be a kind of it.
    divided = any({"train"} < {split_of(name, alone=True) for name in names} - {None} for names in inner.values())

    def place(names: Sequence[str]) -> Place:
        if not names:
            return "train", None
        if names[0] in splits:
            return splits[names[0]], names[1] if len(names) > 1 else None
        if has_train:
            return "train", None
        within = split_of(names[1], alone=True) if divided and len(names) > 1 else None
        return within or "train", names[0]

    return [place(names) for names in folders]


def _without_repetition(names: Sequence[str]) -> Sequence[str]:
    """Unpacking ``train.zip`` often gives ``train/train/CLASS/``. With fewer folders, the second is a class."""
    return names[1:] if len(names) > 2 and names[0] == names[1] and split_of(names[0]) else names


def _splits(inner: dict[str, set[str]], classes: Collection[str]) -> dict[str, str]:
    """Return the first folders that are splits. "train" may also be a class, next to "bus".

    Args:
        inner: The subfolders of each first folder.
        classes: Names that are no splits.
    """
    named = {top: split for top in inner if top not in classes and (split := split_of(top))}
    others = inner.keys() - named.keys()
    plain = all(split_of(top, alone=True) for top in named)
    several = len(set(named.values())) > 1
    if not others and (plain or several):
        return named
    trained = {name for top, split in named.items() if split == "train" for name in inner[top]}
    if trained and (several or (len(trained) > 1 and any(trained == inner[top] for top in others))):
        return named
    if several and plain and "train" in named.values():
        return named
    # Next to the classes, a folder with some of them again.
    return {top: split for top, split in named.items() if split != "train" and inner[top] & others}
