"""The data of a private run, in which no example may depend on another, and no hash of the examples may reach other ranks."""

from __future__ import annotations

import os
from collections.abc import Iterable
from itertools import zip_longest
from pathlib import Path
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_dopt.lightning import Trainer

from ..._common.data_sharing import gather
from ..._common.data_weights import Reader
from ..._common.errors import InputError
from .copies import Copies
from .stored import Examples

_CANNOT = "a private run cannot leave out one example because of another"


class _PublicFacts(NamedTuple):
    """All that a rank tells the others about its data."""

    size: int
    node: int
    path: str
    same_data: bool | None


def refuse_copies(files: Iterable[Path], read: Reader, read_without_copies: Reader) -> None:
    """Refuse the rows that other runs leave out. One held-out row would otherwise decide about many that are trained on."""
    for file in files:
        for row, kept in zip_longest(read(file), read_without_copies(file)):
            if row != kept:
                advice = "remove such rows from the files for training"
                raise InputError(f"{row[0]}: another split has this text or prompt, and {_CANNOT}; {advice}")


def refuse_overlap(examples: Examples, copies: Copies, held_out: Tensor) -> None:
    """Refuse examples for validation with a prompt or a text that is also trained on, unless all have one prompt."""
    prompts = examples.prompts
    shares_prompts = len(prompts.unique()) > 1 and torch.isin(prompts[held_out], prompts[~held_out]).any()
    if shares_prompts or copies.of(held_out).counts[~held_out].any():
        advice = "pass other examples as --data.val_path, or set --data.val_fraction 0"
        raise InputError(f"validation would have prompts or texts that are also trained on, and {_CANNOT}; {advice}")


def fingerprint(trainer: Trainer, size: int, path: str, same_data: bool | None) -> str:
    """Return a name that ranks with the same examples share. Collective.

    Args:
        trainer: The attached Trainer.
        size: The number of this rank's training examples.
        path: The option of :class:`TextData`.
        same_data: The option of :class:`TextData`.

    Raises:
        InputError: ``same_data`` is needed and missing, or cannot be true.
    """
    own = _PublicFacts(size, trainer.node_rank, os.path.abspath(path), same_data)
    ranks = [_PublicFacts(*facts) for facts in gather(trainer, tuple(own))]
    if len({rank.same_data for rank in ranks}) > 1:
        raise InputError("--data.same_data must be equal on all ranks")
    # Ranks that read one path on one node count once.
    sizes = [facts.size for facts in set(ranks)]
    if same_data is None and len(set(sizes)) < len(sizes):
        raise InputError(
            "ranks have the same number of examples, and a private run cannot compare them: set --data.same_data true if they "
            "are copies, or false"
        )
    if same_data and len(set(sizes)) > 1:
        raise InputError(f"--data.same_data=true: the ranks have {[rank.size for rank in ranks]} examples")
    first = 0 if same_data else ranks.index(own)
    return f"{size} examples of rank {first}"
