"""Every way to write a weight is found, and constraints that follow each step are not taken for writes."""

from __future__ import annotations

import pytest
import torch
from torch import nn

from lightning_dopt.engine.equal import digests
from lightning_dopt.engine.writes import ROUTINE, Writes
from lightning_dopt.flat.slots import FlatTensors


class Watched:
    """A table and a vector, which take steps of 0.01 in each element."""

    def __init__(self, dtype=torch.float32, steps=ROUTINE, flat=True):
        torch.manual_seed(0)
        self.table, self.bias = (nn.Parameter(torch.randn(shape, dtype=dtype)) for shape in ((3001, 16), (5,)))
        if flat:
            FlatTensors({"table": self.table, "bias": self.bias})
        self.writes = Writes([self.table, self.bias])
        self.writes.synced()
        assert not any(self.step() for _ in range(steps))

    def step(self):
        """Take a step; return whether a write before it was found."""
        self.writes.compare()
        with torch.no_grad():
            for parameter in (self.table, self.bias):
                parameter.add_(torch.randn(parameter.shape).sign(), alpha=0.01)
        self.writes.stepped()
        found = self.writes.was_written()
        self.writes.forget()
        return found


def assign(parameter, value):
    parameter.data = value


WAYS = {
    "row": lambda p: p.detach()[7].fill_(5.0),
    "row of data": lambda p: p.data[7].fill_(5.0),
    "column of data": lambda p: p.data[:, -1].zero_(),
    "one element, slightly": lambda p: p.detach()[-1, -1].add_(1e-3),
    "rows exchanged": lambda p: p.data[6:8].copy_(p.data[6:8].flip(0)),
    "assigned": lambda p: assign(p, p.data * 0.5),
    "assigned with other strides": lambda p: assign(p, torch.zeros(16, 3001, dtype=p.dtype).T),
    "in shared memory": lambda p: p.share_memory_().data[7].zero_(),
}


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64])
@pytest.mark.parametrize("way", WAYS)
def test_a_write_is_found_once(way, dtype):
    for watched in (Watched(dtype), Watched(dtype, flat=False)):
        WAYS[way](watched.table)
        assert [watched.step(), watched.step()] == [True, False]


def test_loading_the_weights_from_before_the_last_step_is_a_write():
    watched = Watched()
    before = watched.table.detach().clone()
    watched.step()
    watched.table.detach().copy_(before)
    assert watched.step()


def test_weights_that_are_put_back_are_no_write():
    watched = Watched()
    own = watched.table.detach().clone()
    watched.table.detach().zero_().copy_(own)
    assert not watched.step()


def test_only_the_way_back_from_nan_is_a_write():
    watched = Watched()
    watched.bias.data.fill_(torch.nan)
    assert not watched.step()
    watched.bias.data.zero_()
    assert watched.step()


CONSTRAINTS = {
    "clamp": lambda p: p.detach().clamp_(-1, 1),
    "clamp of data": lambda p: p.data.clamp_(-1, 1),
    "assigned clamp": lambda p: assign(p, p.data.clamp(-1, 1)),
    "unit rows": lambda p: p.detach().div_(p.detach().norm(dim=1, keepdim=True)),
    "mask": lambda p: p.data[::2].zero_(),
    "decay of several steps": lambda p: p.data.mul_(0.985),
}


@pytest.mark.parametrize("name", CONSTRAINTS)
def test_a_constraint_is_a_part_of_training_once_it_holds(name):
    watched, found = Watched(steps=1), []
    for _ in range(2 * ROUTINE):
        CONSTRAINTS[name](watched.table)
        found.append(watched.step())
    assert not any(found[1:])
    watched.table.data[7] = 5.0
    assert watched.step()


def test_every_element_counts_in_a_digest():
    tensors = [
        torch.zeros(64, 64),
        torch.arange(3.0).expand(5, 3),
        torch.tensor(True),
        torch.ones(2, dtype=torch.complex64),
    ]
    before = digests(tensors)
    assert digests(tensors) == before
    tensors[0][5, 7] = 1e-30
    assert [a != b for a, b in zip(digests(tensors), before, strict=True)] == [True, False, False, False]
