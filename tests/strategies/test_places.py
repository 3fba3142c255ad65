"""Ranks that get unequal numbers of batches are told so within seconds, whoever they wait for."""

from __future__ import annotations

import time
from typing import Any

import pytest
import torch
from torch.utils.data import DataLoader, IterableDataset

from lightning_dopt import DiLoCoStrategy, GossipStrategy, ReplicaStrategy, Ring, Sync
from lightning_dopt.comm import SyncError
from lightning_dopt.strategies.base.places import Place, refuse_places
from tests.support.trainer_tools import Regressor, on_ranks, trainer


class Stream(IterableDataset):
    """Nobody can know how long it is."""

    def __init__(self, count: int) -> None:
        self.count = count

    def __iter__(self) -> Any:
        return iter([(torch.ones(4), torch.ones(1))] * self.count)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("make", "n", "said"),
    [
        (lambda: DiLoCoStrategy(2), 2, "out of step"),
        (lambda: GossipStrategy(Ring()), 4, "no more batches after 5 steps"),
        (lambda: ReplicaStrategy(Sync(what="gradients")), 2, "no more batches after 5 steps"),
    ],
    ids=["all together", "neighbors", "gradients"],
)
def test_a_rank_with_fewer_batches_is_named(make: Any, n: int, said: str) -> None:
    def job(rank: int) -> None:
        trainer(make(), n, max_epochs=1).fit(Regressor(), DataLoader(Stream(5 + 3 * (rank == 1)), batch_size=1))

    began = time.monotonic()
    with pytest.raises(AssertionError, match=said):
        on_ranks(job, n)
    assert time.monotonic() - began < 40.0


def test_places_are_compared() -> None:
    refuse_places([Place.BATCH.at(3)] * 2, lambda _: "")
    with pytest.raises(
        SyncError, match=r"rank\(s\) 0, 2 before another batch after 3 steps; rank\(s\) 1 at validation"
    ):
        refuse_places([Place.BATCH.at(3), Place.VALIDATION.at(3), Place.BATCH.at(3)], lambda _: "")
