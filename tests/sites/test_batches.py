"""The number of samples in a batch, which a machine's weight follows."""

from dataclasses import dataclass

import pytest
import torch
from torch.nn.utils.rnn import pack_sequence

from lightning_dopt.strategies.machine.batches import length_of


@dataclass(slots=True)
class Pair:
    inputs: torch.Tensor


def images(count):
    return [torch.zeros(3, 8, 8 + index) for index in range(count)]


def targets(count):
    return [{"boxes": torch.zeros(5, 4)} for _ in range(count)]


def stacked(count):
    return [torch.zeros(count, 7), torch.zeros(count, 1)]


BATCHES = {
    "inputs and labels": stacked,
    "sequences and their targets": lambda count: [torch.zeros(count, 9, 4)] * 2,
    "two loaders": lambda count: [stacked(count), stacked(count)],
    "two views": lambda count: [[torch.zeros(count, 3, 8, 8)] * 2, torch.zeros(count)],
    "two tokenized texts": lambda count: [{"ids": torch.zeros(count, 9)}] * 2,
    "texts": lambda count: ["text"] * count,
    "dataclass": lambda count: Pair(torch.zeros(count)),
    "packed": lambda count: [pack_sequence([torch.zeros(5)] * count), torch.zeros(count)],
    "detection": lambda count: (tuple(images(count)), tuple(targets(count))),
    "detection by name": lambda count: {"images": images(count), "targets": targets(count)},
    "images and masks": lambda count: (images(count), [torch.zeros(8, 8)] * count),
    "images and labels": lambda count: (images(count), torch.zeros(count)),
    "pairs": lambda count: list(zip(images(count), targets(count), strict=True)),
    "dictionaries": lambda count: [{"image": image, "height": 8} for image in images(count)],
    "arguments of a model": lambda count: [images(count), targets(count), {}],
}


@pytest.mark.parametrize("kind", BATCHES)
def test_samples_are_counted(kind):
    counts = [1, 2, 3, 4, 64]
    assert [length_of(BATCHES[kind](count)) for count in counts] == counts


@pytest.mark.parametrize("count", [4, 64])
def test_lists_without_targets_are_counted(count):
    assert length_of(images(count)) == count
    assert length_of([torch.zeros(9 + index) for index in range(count)]) == count


@pytest.mark.slow
def test_graphs_are_counted():
    data = pytest.importorskip("torch_geometric.data")
    graphs = [data.Data(x=torch.zeros(5, 2)) for _ in range(4)]
    batch = data.Batch.from_data_list(graphs)
    sampled = data.Data(x=torch.zeros(50, 2), batch_size=4)
    assert [length_of(each) for each in (batch, graphs, [batch, batch], sampled)] == [4] * 4
