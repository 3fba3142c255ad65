"""The steps of ranks add up, unless their samples are known to differ."""

from __future__ import annotations

from typing import Any

import pytest
import torch
from torch.utils.data import ConcatDataset, DataLoader, DistributedSampler, Subset, random_split

import lightning_dopt as dopt
from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.data import PoissonSampler
from tests.support.nodes import place
from tests.support.private_fits import run
from tests.support.trainer_tools import on_ranks, quiet, regression

quiet()


def drawn(data: Any, indices: Any = None) -> DataLoader:
    return DataLoader(data, 32, sampler=PoissonSampler(indices or range(len(data)), 32))


def loaders(rank: int) -> dict[str, tuple[DataLoader, int]]:
    """Each loader with the number of steps that two steps of both ranks must count as."""
    data = regression(127).dataset
    declared = regression(64, seed=rank).dataset
    declared.dopt_data_id = f"hospital {rank}"
    own_split = random_split(data, [64, 63], torch.Generator().manual_seed(rank))[0]
    return {
        "all samples": (drawn(data), 4),
        "one common sample": (drawn(data, range(63 * rank, 63 * rank + 64)), 4),
        "subsets that overlap": (drawn(Subset(data, range(10 * rank, 10 * rank + 64))), 4),
        "data that cannot be compared": (drawn(regression(80 + rank).dataset, range(40 * rank, 40 * rank + 40)), 4),
        "a split for each rank": (DataLoader(own_split, 16), 2),
        "a seed for each sampler": (DataLoader(data, 32, sampler=DistributedSampler(data, 2, rank, seed=rank)), 2),
        "halves": (drawn(data, range(rank, 126, 2)), 2),
        "halves of two data sets": (
            drawn(ConcatDataset([data, regression(127).dataset]), range(127 * rank, 127 * rank + 127)),
            2,
        ),
        "declared": (drawn(Subset(declared, range(64))), 2),
        "Lightning's sampler, which repeats one sample": (DataLoader(data, 32, shuffle=True), 1),
    }


@pytest.mark.slow
@pytest.mark.parametrize("strategy", [lambda: "ddp", lambda: dopt.ReplicaStrategy(dopt.Sync(what="gradients"))])
def test_the_steps_of_ranks_that_may_share_a_sample_add_up(strategy: Any) -> None:
    def job(rank: int) -> dict[str, float]:
        counts = {}
        for name, (loader, _) in loaders(rank).items():
            private = DifferentialPrivacy(delta=1e-3)
            run(private, data=loader, strategy=strategy(), devices=2, max_steps=2)
            counts[name] = private.budget.count
        return counts

    assert on_ranks(job, timeout=180) == 2 * [{name: steps for name, (_, steps) in loaders(0).items()}]


@pytest.mark.slow
def test_machines_may_hold_the_same_samples_in_another_order_unless_they_declare_copies() -> None:
    def job(rank: int) -> list[float]:
        place(rank, devices=1)
        counts = []
        for declared in (None, "one order"):
            data = regression(128).dataset
            if rank and not declared:
                data.tensors = tuple(tensor.flip(0) for tensor in data.tensors)
            data.dopt_data_id = declared
            private = DifferentialPrivacy(delta=1e-3)
            run(private, data=drawn(data, range(rank, 128, 2)), strategy="ddp", num_nodes=2, max_steps=2)
            counts.append(private.budget.count)
        return counts

    assert on_ranks(job, timeout=180) == 2 * [[4, 2]]


@pytest.mark.slow
@pytest.mark.parametrize("noise", [None, 1.3])
def test_shared_samples_stay_within_max_epsilon(noise: float | None) -> None:
    def job(rank: int) -> tuple[int, float, float]:
        private = DifferentialPrivacy(noise, delta=1e-3, max_epsilon=1.0)
        _, fitted = run(private, data=drawn(regression(127).dataset), strategy="ddp", devices=2, max_steps=60)
        return fitted.global_step, private.budget.count, private.epsilon

    for steps, counted, epsilon in on_ranks(job, timeout=180):
        assert counted == 2 * steps
        assert (steps == 60) == (noise is None)
        assert 0.9 < epsilon <= 1.0
