"""Read the mean model from the checkpoint of any strategy, in one process."""

from __future__ import annotations

import os
import pickle
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import torch
from fsspec.core import url_to_fs
from torch import nn

from lightning_dopt.checkpoints import references, replica_files, whole_files
from lightning_dopt.comm import plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.export.formats import KEY
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import LightningModule
from lightning_dopt.pretrained import causal_lm
from lightning_dopt.strategies.pipeline.own_stages import refuse_without_weights
from lightning_dopt.strategies.sharded.folders import read_weights
from lightning_dopt.strategies.zeroth_order.runtime import updates

State = dict[str, Any]
_SHARDED = "meta.pt"
"""The file of a distributed checkpoint with all entries except weights and optimizer states."""


def mean_checkpoint(path: str, trust: bool = False, start: Callable[[], nn.Module] | None = None) -> State:
    """Read a checkpoint such that its ``state_dict`` is the mean of all replicas.

    Args:
        path: A file or the folder of a sharded checkpoint; local, or an address of fsspec.
        trust: Also load objects that may run code.
        start: Creates the module with the weights that the run began with, for a checkpoint with updates only.

    Raises:
        ValueError: the checkpoint is damaged, incomplete, or none.
        FileNotFoundError: it is not on this node.
    """
    fs, place = url_to_fs(str(whole_files.latest(path)))
    if not fs.exists(place):
        if fs.exists(f"{place}.replicas"):
            raise FileNotFoundError(f"{path}: this node has only files of its own ranks; export on the node of rank 0")
        if not (fs.exists(os.path.dirname(place)) and place.endswith(".ckpt")):
            raise FileNotFoundError(f"{path}: no such file or folder")
        raise FileNotFoundError(f"{path}: no such file; with a disk for each node, export on the node of rank 0")
    if not path.startswith(("http://", "https://")) and fs.isdir(place):
        return _sharded(path, trust)
    main = _read(path, trust)
    pointer = main.get(replica_files.KEY, {})
    if "means" in pointer:
        return _mean_of_replicas(path, pointer, trust)
    refuse_without_weights(main, path)
    if "state_dict" not in main:
        raise RefusalError(f"{path} is not a Lightning checkpoint: it has no 'state_dict'")
    if updates.KEY in main and not main["state_dict"]:
        module = start() if start is not None else _pretrained(path, main.get(KEY, {}))
        if isinstance(module, LightningModule):
            module.on_load_checkpoint(main)  # some modules create their layers there
        updates.UpdateLog.from_state(main).replay(module)
        main["state_dict"] = module.state_dict()
    return main


def _mean_of_replicas(path: str, pointer: State, trust: bool) -> State:
    """Average the files of all ranks, for a main file of ``RestartPoints``."""
    with replica_files.same_format(path, pointer):
        size = int(pointer["world_size"])
        tag = str(pointer["replicas"])
    files = []
    for rank in range(size):
        candidates = replica_files.candidates(path, tag, rank, size)
        file = next(filter(whole_files.exists, candidates), None)
        if file is None:
            raise FileNotFoundError(
                f"{candidates[0]} is missing: the mean needs every replica; copy it from the node of rank {rank}"
            )
        files.append(file)

    def read(rank: int) -> State:
        return references.completed(lambda source: _read(files[source], trust), rank, files[rank])

    states = (read(rank)["state_dict"] for rank in range(size))
    return {**read(0), "state_dict": replica_files.mean(states, pointer["means"])}


def _pretrained(path: str, about: State) -> nn.Module:
    """Create the model that a run of ``llm/finetune`` began with."""
    if "start" not in about:
        raise RefusalError(
            f"{path} has updates, but no weights (save='updates'): add --config with the run's config.yaml, from which the "
            "module that it began with is created"
        )
    module = nn.ModuleDict({about["prefix"].rstrip("."): causal_lm.load(**about["start"])})
    return module.to(getattr(torch, about["converted"])) if about.get("converted") else module


def _sharded(path: str, trust: bool) -> State:
    """Join the shards of the weights; optimizer states are not read."""
    fs, place = url_to_fs(str(whole_files.latest(path)))
    if not fs.exists(f"{place}/{_SHARDED}"):
        if fs.glob(f"{place}/*.distcp"):
            raise FileNotFoundError(f"{path}: this node has only shards of its own ranks; export on the node of rank 0")
        inside = sorted(os.path.relpath(file, place) for file in fs.glob(f"{place}/*.ckpt"))
        raise RefusalError(
            f"{path} is a folder, not a checkpoint" + (f": take {Path(path, inside[-1])}" if inside else "")
        )
    with _local(path) as folder:
        state = read_weights(folder, path)
        return {**_read(str(Path(folder, _SHARDED)), trust), "state_dict": state}


def _read(path: str, trust: bool) -> State:
    """Read a file; tensors stay on the disk until they are used, so that optimizer states take no memory."""
    with _local(path) as file:
        try:
            whole_files.refuse_changed(file)
            zipped = zipfile.is_zipfile(file)
            with plain.allowed():
                found = torch.load(file, map_location="cpu", weights_only=not trust, mmap=zipped)
        except pickle.UnpicklingError as error:
            if not zipped:
                raise RefusalError(f"{path} is not a Lightning checkpoint") from error
            raise RefusalError(f"{path} holds objects that could run code; if you trust it, add --trust") from error
        except Exception as error:  # torch raises many kinds for other files
            raise RefusalError(f"cannot read the checkpoint {path}: {first_line(error)}") from error
    if not isinstance(found, dict):
        raise RefusalError(f"{path} is not a Lightning checkpoint: it holds a {type(found).__name__}")
    return found


@contextmanager
def _local(path: str) -> Iterator[str]:
    """Within the block, a local path of a file or folder: its own, or that of a copy."""
    if "://" not in path:
        yield str(whole_files.latest(path))
        return
    fs, place = url_to_fs(path)
    with tempfile.TemporaryDirectory() as folder:
        copy = os.path.join(folder, "copy")
        if not path.startswith(("http://", "https://")) and fs.isdir(place):
            os.mkdir(copy)
            for file in fs.ls(place, detail=False):
                fs.get_file(file, os.path.join(copy, os.path.basename(file)))
        else:
            fs.get_file(place, copy)
        yield copy
