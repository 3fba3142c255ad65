"""Ranks that have the pretended GPU, shared by the tests of a file."""

from __future__ import annotations

import atexit
from functools import cache

import pytest
import torch

from benchmarks.gpu.ranks import Ranks
from tests.support import tools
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
