"""Data count as the same only on evidence, and looking for it changes nothing."""

import os
import random

import numpy as np
import pytest
import torch
from torch.utils import data

from lightning_dopt.data.sampler import PartitionSampler
from lightning_dopt.strategies.machine.identity import DataNames
from lightning_dopt.strategies.machine.samplers import Draws, as_numbers, places_of

NAMES = DataNames("a key")


class Images(data.Dataset):
    """Sorted by class, and augmented."""

    def __init__(self, seed=0, rng=None, folder="/here"):
        self.values = torch.randn(64, 300, generator=torch.Generator().manual_seed(seed))
        self.rng, self.folder = rng, folder
        self.readers = set()

    def __len__(self):
        return len(self.values)

    def __getitem__(self, index):
        self.readers.add(os.getpid())
        scale = (self.rng or np.random).uniform(0.5, 1.5) * random.random() * torch.rand(())
        return {"image": self.values[index] * scale, "label": index // 16, "path": f"{self.folder}/{index}.png"}


class Counting(data.Sampler):
    def __init__(self):
        self.passes = 0

    def __len__(self):
        return 64

    def __iter__(self):
        self.passes += 1
        return iter(torch.randperm(64, generator=torch.Generator().manual_seed(self.passes)).tolist())


def name_of(dataset, *args, **options):
    return NAMES.of_loader(data.DataLoader(dataset, *args, **options))


def test_equal_data_have_one_name_whatever_the_batches_workers_and_folders():
    names = {name_of(Images(), 4), name_of(Images(folder="/there"), 7, shuffle=True), name_of(Images(), num_workers=2)}
    assert len(names) == 1
    assert None not in names
    assert DataNames("another key").of_loader(data.DataLoader(Images())) not in names


@pytest.mark.parametrize(
    "make",
    [
        lambda machine: data.DataLoader(Images(seed=machine)),
        lambda machine: data.DataLoader(Images(seed=machine, rng=np.random.default_rng())),
        lambda machine: data.DataLoader(Images(), sampler=data.SubsetRandomSampler(range(machine, 64, 2))),
        lambda machine: data.DataLoader(Images(), sampler=PartitionSampler(range(32 * machine, 32 * machine + 32))),
        lambda machine: data.DataLoader(Images(), sampler=data.DistributedSampler(Images(), 2, machine)),
    ],
    ids=["other samples", "other samples and own generator", "subset", "partition", "divided by the script"],
)
def test_different_data_have_different_names(make):
    assert NAMES.of_loader(make(0)) != NAMES.of_loader(make(1))


class Broken(Images):
    def __getitem__(self, index):
        raise OSError("not opened yet")


class Stream(data.IterableDataset):
    def __iter__(self):
        raise AssertionError("a stream must not be read")


@pytest.mark.parametrize(
    "dataset", [range(64), torch.arange(64), Broken(), Stream()], ids=["indices", "tensor", "broken", "stream"]
)
def test_without_evidence_data_have_no_name(dataset):
    assert name_of(dataset) is None


@pytest.mark.parametrize("kind", [Broken, Stream])
def test_a_declaration_needs_no_sample(kind):
    def declared(name):
        dataset = kind()
        dataset.dopt_data_id = name
        return name_of(dataset)

    assert declared("a") == declared("a") != declared("b")


def test_naming_changes_no_generator_and_no_sampler_and_reads_in_a_worker():
    dataset, sampler, generator = Images(), Counting(), torch.Generator()
    loader = data.DataLoader(dataset, 4, sampler=sampler, num_workers=1, generator=generator)
    before = torch.get_rng_state(), generator.get_state(), random.getstate(), np.random.get_state()[1].tolist()
    assert NAMES.of_loader(loader) is not None
    assert torch.equal(torch.get_rng_state(), before[0])
    assert torch.equal(generator.get_state(), before[1])
    assert (random.getstate(), np.random.get_state()[1].tolist()) == before[2:]
    assert sampler.passes == 0
    assert not dataset.readers


@pytest.mark.parametrize(
    "make",
    [
        Counting,
        lambda: data.RandomSampler(range(64)),
        lambda: data.RandomSampler(range(64), generator=torch.Generator()),
    ],
)
def test_a_late_machine_draws_the_order_of_the_others(make):
    first, late = Draws(make(), seed=1), Draws(make(), seed=1)
    orders = [first.shared(epoch) for epoch in range(5)]
    assert len(set(map(tuple, orders))) == 5
    assert [late.shared(3), late.shared(3), late.shared(4)] == [orders[3], orders[3], orders[4]]


@pytest.mark.parametrize("fast", [50, 60, 75])
def test_two_shares_cover_an_order_in_its_course_even_if_one_machine_is_faster_than_planned(fast):
    first, second = places_of(100, (0.0, 0.5), 0), places_of(100, (0.5, 1.0), 1)
    assert sorted(first[:fast] + second[: 100 - fast]) == list(range(100))
    assert all(abs(place - 2 * position) <= 3 for position, place in enumerate(first[:50]))


def test_keys_of_any_kind_become_numbers():
    assert as_numbers([[1, 2], torch.tensor([3]), np.int64(4)]).tolist() == [1, 2, 3, 4]
    assert len(as_numbers(["a.png", "b.png"]).unique()) == 2
