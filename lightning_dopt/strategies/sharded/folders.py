"""Read the whole weights of a sharded checkpoint in one process."""

from __future__ import annotations

import os
import pickle
import warnings
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

import torch

from lightning_dopt.checkpoints import shard_folders, whole_files
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.sharded import _lightning


def read_weights(folder: str, path: str) -> dict[str, Any]:
    """Join the shards of the weights in a local folder; optimizer states are not read. Not collective.

    Args:
        folder: The folder.
        path: The name of the checkpoint in errors.

    Raises:
        FileNotFoundError: a shard is missing.
        ValueError: a shard cannot be read.
    """
    from torch.distributed.checkpoint.api import CheckpointException
    from torch.distributed.checkpoint.filesystem import FileSystemReader
    from torch.distributed.checkpoint.state_dict_loader import load

    reader = FileSystemReader(folder)
    metadata = reader.read_metadata()
    for file in sorted({stored.relative_path for stored in metadata.storage_data.values()}):
        if not Path(folder, file).exists():
            raise FileNotFoundError(f"{path}/{file} is missing: copy the shards of all nodes into this folder")
    flat = {
        name: torch.empty(entry.size, dtype=entry.properties.dtype) if hasattr(entry, "size") else None  # type: ignore[union-attr]
        for name, entry in metadata.state_dict_metadata.items()
        if name.startswith("state_dict.")
    }
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # of a missing process group
        try:
            load(flat, storage_reader=reader, no_dist=True)
        except CheckpointException as error:
            cause = next(iter(error.failures.values()))[0]
            line = (str(cause).splitlines() or [type(cause).__name__])[0]
            raise RefusalError(f"cannot read the checkpoint {path}: {line}") from error
    return {name.removeprefix("state_dict."): value for name, value in flat.items()}


def weight_names(folder: str) -> set[str]:
    """The keys of the state dict in a local folder."""
    from torch.distributed.checkpoint.filesystem import FileSystemReader

    names = FileSystemReader(folder).read_metadata().state_dict_metadata
    return {name.removeprefix("state_dict.") for name in names if name.startswith("state_dict.")}


def let_modules_load_folders() -> None:
    """Let ``LightningModule.load_from_checkpoint`` take a sharded checkpoint; Lightning's own reader takes files only.

    Checkpoints of this package may also hold paths and NumPy's values, as in messages; others are read as Lightning does.
    """
    saving = _lightning.saving()
    read = saving.pl_load

    def usual(path: Any, *args: Any, **kwargs: Any) -> Any:
        try:
            return read(path, *args, **kwargs)
        except pickle.UnpicklingError:
            if isinstance(path, str | os.PathLike):
                with suppress(pickle.UnpicklingError), plain.allowed():
                    checkpoint = read(path, *args, **kwargs)
                    if any(str(key).startswith("lightning_dopt") for key in checkpoint):
                        return checkpoint
            raise

    @wraps(read)
    def load(path: Any, *args: Any, **kwargs: Any) -> Any:
        if not (isinstance(path, str | os.PathLike) and os.path.isdir(folder := os.path.expanduser(path))):
            return usual(path, *args, **kwargs)
        if not any(name.endswith(".distcp") for name in whole_files.names(folder)):
            return usual(path, *args, **kwargs)
        head = os.path.join(folder, shard_folders.META)
        if not os.path.exists(head):
            raise FileNotFoundError(
                f"{path}: this node has only shards of its own ranks; load it on the node of rank 0"
            )
        return {**usual(head, *args, **kwargs), "state_dict": read_weights(folder, str(path))}

    saving.pl_load = load
