"""Machines with the same data repeat no sample before all are read."""

from __future__ import annotations

from itertools import islice

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler

from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.strategies.machine import first_pass
from lightning_dopt.strategies.machine.loaders import SiteLoaders

SIZE = 240


def sampler_of(folder, number, sampler, step=0):
    loaders = SiteLoaders(number, None, folder / str(number))
    adapted = loaders.adapt(DataLoader(range(SIZE), sampler=sampler)).sampler
    loaders.run = "run"
    loaders.begin_at(step)
    return adapted


def read(folder, number, count, ranks=1, shuffle=True):
    samplers = [DistributedSampler(range(SIZE), ranks, rank, shuffle) for rank in range(ranks)]
    return [i for sampler in samplers for i in islice(sampler_of(folder, number, sampler), count // ranks)]


@pytest.fixture(autouse=True)
def rank_0(monkeypatch):
    monkeypatch.setattr("torch.distributed.get_rank", lambda: 0)
    monkeypatch.setattr(first_pass, "NOTE_EVERY", 0.0)


@pytest.mark.parametrize("shuffle", [True, False])
@pytest.mark.parametrize("fast", [120, 180, 220])
def test_two_machines_of_any_speeds_read_each_sample_once(tmp_path, fast, shuffle):
    both = read(tmp_path, 0, fast, shuffle=shuffle) + read(tmp_path, 1, SIZE - fast, ranks=4, shuffle=shuffle)
    assert sorted(both) == list(range(SIZE))


def test_four_equal_machines_read_each_sample_once(tmp_path):
    assert sorted(i for number in range(4) for i in read(tmp_path, number, SIZE // 4)) == list(range(SIZE))


def test_the_samplers_of_the_recipes_follow_the_same_order(tmp_path):
    fast, slow = (sampler_of(tmp_path, k, PartitionSampler(torch.arange(SIZE), seed=k)) for k in range(2))
    assert sorted([*islice(fast, 200), *islice(slow, 40)]) == list(range(SIZE))


def test_later_epochs_and_other_seeds_have_other_orders(tmp_path, monkeypatch):
    sampler = sampler_of(tmp_path, 0, DistributedSampler(range(SIZE), 1, 0))
    first = list(sampler)
    sampler.set_epoch(1)
    assert sorted(sampler) == sorted(first)
    assert list(sampler) != first
    monkeypatch.setenv("PL_GLOBAL_SEED", "12345")
    assert read(tmp_path / "other", 0, SIZE) != first


def test_a_killed_machine_continues_where_it_was_and_a_checkpoint_where_that_was(tmp_path):
    def started_at(step):
        return sampler_of(tmp_path, 1, DistributedSampler(range(SIZE), 1, 0), step)

    whole = read(tmp_path / "whole", 1, SIZE)
    assert list(islice(started_at(8), 50)) == whole[:50]
    assert list(islice(started_at(30), 50)) == whole[50:100]
    assert list(islice(started_at(30), 20)) == whole[50:70]
