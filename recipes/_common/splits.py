"""The names of splits, as both recipes for fine-tuning recognize them in files and folders."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache

NO_TEST_SPLIT = "has no test split, so the validation data is used; pass --data.test_path to test on other data"
_NAMES = {
    "train": "train|training|trainval",
    "val": "val|valid|validate|validation|dev|development|eval|evaluation|holdout|heldout",
    "test": "test|testing",
}
_AROUND = "set|data|dataset|split|images|imgs|of|part"
"""Words that say nothing about the content of a split."""


@lru_cache(maxsize=4096)
def split_of(name: str, *, alone: bool = False) -> str | None:
    """Return ``train``, ``val`` or ``test`` for a name such as ``Training``, ``testSet``, ``val2017`` or ``chats_dev``.

    Args:
        name: Name of a file without its extension, or of a folder.
        alone: Recognize no name with another word, such as ``freight train``.
    """
    words = _words(name.rpartition("=")[2])  # of a partition such as is_test=0, only the value counts
    if alone and len(words) != 1:
        return None
    for split, names in _NAMES.items():
        if any(re.fullmatch(f"({names})({_AROUND})?", word) for word in words):
            return split
    return None


def _words(name: str) -> list[str]:
    spaced = re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()
    words = re.findall(r"[^\W\d_]+", re.sub(r"(?<=h[eo]ld)[-_ ](?=out)", "", spaced))
    return [word for word in words if not re.fullmatch(_AROUND, word)]


def names_of_splits(names: Iterable[str]) -> dict[str, str]:
    """Return the split of each name that cannot be a title.

    Such a name has no other word, or it has the same other words as a name of another split: ``wiki.train``, ``wiki.valid``.
    """
    groups: dict[tuple[str, ...], dict[str, str]] = {}
    for name in names:
        if split := split_of(name):
            others = tuple(word for word in _words(name) if not split_of(word))
            groups.setdefault(others, {})[name] = split
    found: dict[str, str] = {}
    for others, group in groups.items():
        splits = set(group.values())
        if not others or ("train" in splits and len(splits) > 1):
            found |= group
    return found


def split_of_path(names: Iterable[str], *, alone: bool = False) -> str | None:
    """Return the split of the outermost name that has one. Nothing is trained on that is named only ``val`` or ``test``."""
    names = list(names)
    outermost = next(filter(None, (split_of(name, alone=alone) for name in names)), None)
    if outermost != "train":
        return outermost
    for name in names:
        split = split_of(name, alone=True)
        if split in ("val", "test"):
            return split
    return "train"
