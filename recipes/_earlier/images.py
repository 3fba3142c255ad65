"""The shards, the rows of tar files and the draws for validation, as ``vision/finetune`` had them up to 0.6.0."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from pathlib import Path, PurePosixPath
from typing import Any

import numpy as np

from .._common.data_sets.choice import Source
from .._common.splits import split_of_path
from ..vision import labels, network
from ..vision.images import Picture, hash_of, labels_of
from ._private_datasets import samples_of_tar
from .runs import MARK


def sources(root: Path, names: Sequence[str]) -> list[Source]:
    """Train on each shard that is not named for validation or testing."""
    return [Source(root / name, name, split_of_path(name.split("/")) or "train") for name in names]


def tar_rows(file: Path, columns: Sequence[str] | None) -> Iterator[dict[str, Any]]:
    """Join neighboring members up to the first dot of their names. Without labels, the innermost folder is the class."""
    has_labels = bool(columns)
    for row in samples_of_tar(file):
        del row["__url__"]
        described = row.pop("json") if isinstance(row.get("json"), dict) else {}
        row.update({name: value for name, value in described.items() if name not in row})
        has_labels |= labels.column_among(row, labels.LABELS) is not None
        folder = PurePosixPath(row["__key__"]).parent
        if folder.name and not has_labels:
            row.update(label=folder.name, __key__=str(folder))
        yield row


def draws(images: Sequence[Picture], seed: int) -> tuple[np.ndarray, np.ndarray]:
    """Draw a number for each image by its name, and number the classes by theirs."""
    hashes = (hash_of(os.fsencode(f"{seed}/{image.name}")) for image in images)
    return np.fromiter(hashes, np.uint64, len(images)), labels_of(images)[1]


def rules_of_export(module: Any) -> int | None:
    """Return the rules of the run whose export a module starts from, as it does under ``dopt test RUN``."""
    name = str(getattr(module, "name", ""))
    config = network.source_config(name) if name.startswith("local-dir:") else {}
    return config.get(MARK, 0) if config.get("label_names") else None
