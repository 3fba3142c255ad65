"""Keep machines from splitting one data set differently, as ``random_split`` without a seed would."""

from __future__ import annotations

import os
import random
from collections.abc import Mapping
from typing import Any

import numpy as np
import torch
from torch.utils.data import Subset

from lightning_dopt.checkpoints._private_loops import training_loaders
from lightning_dopt.checkpoints.resumable_loader import unwrapped
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.machine.datasets import evidence_of, keyed_hash, spread
from lightning_dopt.strategies.machine.samplers import twin_of
from lightning_dopt_command.store import seeds

_STORED = 1024
"""About so many rows stand for a larger part."""


def compare_seed(seed: int) -> None:
    """Warn a script without a seed if its run has another one, and keep that for the next launch. 0 stands for none."""
    folder, given = launcher.folder(), os.environ.get(seeds.VARIABLE)
    if folder and seed and given == str(torch.initial_seed()) != str(seed):
        seeds.write(folder, seed)
        rank_zero_warn(
            "this run began with another seed, so a random split differs from that of the other machines; if the script "
            "has one, stop `dopt join` and start it again, which takes the run's seed"
        )


def end_common_seed() -> bool:
    """Give a script without a seed random numbers of its own again, now that it has split its data. Return whether it was one."""
    if str(torch.initial_seed()) != os.environ.get(seeds.VARIABLE):
        return False
    torch.default_generator.seed()
    np.random.seed()
    random.seed()
    return True


def validation_loaders(trainer: Any) -> list[Any]:
    """Return the validation loaders that a Trainer has set up so far."""
    loaders = trainer.val_dataloaders
    return list(loaders) if isinstance(loaders, list | tuple) else [loaders]


class Split:
    """The rows of a machine for training and for validation, if those are subsets of one data set.

    Args:
        trainer: Lightning's Trainer at the start of training; ``None`` if there is nothing to describe.
    """

    def __init__(self, trainer: Any) -> None:
        loaders = [*(training_loaders(trainer) or [None])[:1], *validation_loaders(trainer)[:1]] if trainer else []
        parts = [_rows(each.dataset) for each in loaders if isinstance(getattr(each, "dataset", None), Subset)]
        self._evidence: object = None
        self._train: list[int] = []
        self._val: list[int] = []
        # The two parts may come from two objects with different augmentations.
        if len(parts) == 2 and len(parts[0][0]) == len(parts[1][0]) and set(parts[0][1]).isdisjoint(parts[1][1]):
            (whole, self._train), (_, self._val) = parts
            self._evidence = evidence_of(twin_of(unwrapped(loaders[0]), dataset=whole), spread(range(len(whole))))

    def describe(self, key: str) -> dict[str, Any]:
        """Return what other machines need for :meth:`overlaps`; ``key`` is the run's."""
        train, val = (rows[:: len(rows) // _STORED + 1] for rows in (self._train, self._val))
        return {"data": keyed_hash(key, self._evidence), "train": train, "val": val} if self._evidence else {}

    def overlaps(self, other: Mapping[str, Any], key: str) -> bool:
        """Return whether this machine or another one would train on rows that the other holds out."""
        if other.get("data") != keyed_hash(key, self._evidence):
            return False
        return bool(set(other["val"]).intersection(self._train) or set(other["train"]).intersection(self._val))


def _rows(subset: Subset[Any]) -> tuple[Any, list[int]]:
    """Return the data set below all subsets, and the rows in it."""
    if not isinstance(subset.dataset, Subset):
        return subset.dataset, list(map(int, subset.indices))
    whole, rows = _rows(subset.dataset)
    return whole, [rows[index] for index in subset.indices]
