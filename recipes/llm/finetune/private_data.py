"""Find the ranks with the same examples in a private run, where a hash would let other ranks test guesses of the examples."""

from __future__ import annotations

import os
from typing import NamedTuple

from lightning_dopt.lightning import Trainer

from ..._common.data_sharing import gather
from ..._common.errors import InputError


class _PublicFacts(NamedTuple):
    """All that a rank tells the others about its data."""

    size: int
    node: int
    path: str
    same_data: bool | None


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
