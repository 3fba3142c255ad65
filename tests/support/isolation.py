"""Keep a test from depending on those that ran before it in the same process."""

from __future__ import annotations

import os
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager

import numpy
import torch
import torch.distributed as dist
from torch.utils.data import BatchSampler, DataLoader

_FABRIC = os.path.join("lightning", "fabric")


def seed() -> None:
    """Seed all global generators."""
    random.seed(0)
    numpy.random.seed(0)
    torch.default_generator.manual_seed(0)  # torch.manual_seed notes the whole stack for each kind of GPU


@contextmanager
def leaving_nothing() -> Iterator[None]:
    """A Trainer of one process leaves its group, its place and a hook that prefixes errors, which later processes would inherit."""
    hook = sys.excepthook
    places = {name: os.environ.get(name) for name in ("LOCAL_RANK", "NODE_RANK", "MASTER_ADDR", "MASTER_PORT")}
    yield
    sys.excepthook = hook
    torch.set_flush_denormal(False)  # loading a kernel that torch 2.4 has compiled turns it on
    for name, value in places.items():
        if value is None:
            os.environ.pop(name, None)
    if dist.is_initialized():
        dist.destroy_process_group()
    for base in (DataLoader, BatchSampler):
        if hasattr(base.__init__, "__wrapped__"):
            _unwrap(base)


def _unwrap(cls: type) -> None:
    """Undo Lightning's wrappers around a class and its subclasses: it leaves them in place if a hook for a loader raises."""
    for name in ("__init__", "__setattr__", "__delattr__"):
        while _FABRIC in getattr(getattr(vars(cls).get(name), "__code__", None), "co_filename", ""):
            setattr(cls, name, vars(cls)[name].__wrapped__)
        if f"__old{name}" in vars(cls):
            delattr(cls, f"__old{name}")
    for subclass in cls.__subclasses__():
        _unwrap(subclass)
