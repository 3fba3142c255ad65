"""Tell what ``--data.path`` names: a folder of images, shards, or a data set of the hub."""

from __future__ import annotations

from pathlib import Path

from lightning_dopt.files import walk

from .._common.errors import InputError
from . import shards
from .reading import SUFFIXES
from .shard_rows import format_of

_FIGURES = 3
"""The images that may lie next to shards, such as those of a README."""


def shards_of(
    path: str, config: str | None = None, split: str | None = None, val_split: str | None = None
) -> list[shards.Source]:
    """Return the shards that a path means; none if it means image files.

    Raises:
        InputError: an option of the hub's data sets is given for another path, or such a data set cannot be loaded.
    """
    root = Path(path).expanduser()
    found = _in_folder(root) if root.is_dir() else shards.named_by(path)
    if not found and not root.exists():
        return shards.on_hub(path, config, split, val_split)
    for option, value in {"config": config, "split": split, "val_split": val_split}.items():
        if value is not None:
            raise InputError(f"--data.{option}={value}: is for data sets of the hub, and {path} is local")
    return found


def _in_folder(root: Path) -> list[shards.Source]:
    """An archive next to its unpacked images is no shard, and neither is a table of their labels."""
    images = 0
    files = []
    for file in walk(root):
        images += file.suffix.lower() in SUFFIXES
        if images > _FIGURES:
            return []
        # `datasets` keeps the results of `map` next to the files of `save_to_disk`.
        if format_of(file) and not file.name.startswith(("metadata.", "cache-")):
            files.append(file)
    return shards.below(root, files)
