"""Ranks that have the pretended GPU, shared by the tests of a file."""

from __future__ import annotations

import atexit
import gc
from functools import cache

import pytest
import torch

from benchmarks.gpu.ranks import Ranks
from tests.support import tools
from tests.support.launch_order import deadlock
from tests.support.versions import needs_torch

DEVICE = "far"
MARKS = [
    pytest.mark.slow,
    pytest.mark.timeout(600),  # the first test starts an interpreter, and may compile the device
    needs_torch("2.14", "the pretended GPU"),
    tools.needs_program("c++"),
]
PRELOADED = ("tests.support.pretended_gpu", "tests.support.pretended_gpu.quick")
"""Imported once for all ranks."""


@cache
def _server():
    """One for all files of this process, since a new interpreter imports for longer than most files test."""
    ranks = Ranks(*PRELOADED)
    atexit.register(ranks.close)
    return ranks


def device_ranks(*modules):
    """The body of a fixture. Each file gets new ranks."""
    ranks = _server()
    ranks.renew(*modules)
    yield ranks
    ranks.renew()


def waits():
    """In a job: how often the host has read from the device, and made a blocking copy to it."""
    return tuple(torch.ops.far.waits())


def watched(place, job, *arguments):
    from tests.support.pretended_gpu.nccl_streams import recorded

    earlier = len(torch.ops.far.races())
    with recorded() as launches:
        job(place, *arguments)
    # A Trainer is freed by the garbage collector, and the next allocation finds its races. No later job must get the blame.
    gc.collect()
    torch.empty(1, device=DEVICE)
    return torch.ops.far.races()[earlier:], launches


def faults(device, size, job, *arguments):
    """Return the races of a job, and the operations in which it could hang."""
    races, launches = zip(*device.run(watched, size, DEVICE, job, *arguments), strict=True)
    return {line for lines in races for line in lines}, deadlock(launches)
