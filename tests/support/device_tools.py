"""Ranks that have the pretended GPU, shared by the tests of a file."""

from __future__ import annotations

import shutil
from contextlib import closing

import pytest
import torch

from benchmarks.gpu.ranks import Ranks
from tests.support.versions import needs_torch

DEVICE = "far"
MARKS = [
    pytest.mark.trainer,
    pytest.mark.timeout(600),  # the first test of a file starts an interpreter, and may compile the device
    needs_torch("2.14", "the pretended GPU"),
    pytest.mark.skipif(shutil.which("c++") is None, reason="the pretended GPU needs a C++ compiler"),
]
PRELOADED = ("tests.support.pretended_gpu", "tests.support.pretended_gpu.quick")
"""Imported once for all ranks."""


def device_ranks(*modules):
    """The body of a fixture."""
    with closing(Ranks(*PRELOADED, *modules)) as ranks:
        yield ranks


def waits():
    """In a job: how often the host has read from the device, and made a blocking copy to it."""
    return tuple(torch.ops.far.waits())
