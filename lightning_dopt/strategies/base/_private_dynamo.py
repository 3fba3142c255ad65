"""Lets ``torch.compile`` cut its graphs at buckets of gradients, which it offers only to DDP and by private names.

A compiled graph returns all its gradients at its end, so none of an uncut one could leave during the backward pass.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from types import SimpleNamespace
from typing import Any

import torch.distributed
from torch.nn.parallel import DistributedDataParallel


@cache
def can_cut_graphs() -> bool:
    """Return whether every graph can be cut. torch 2.4 raises an error for one with a checkpoint or a custom function."""
    from torch._dynamo.backends.distributed import DDPOptimizer

    return "has_higher_order_op" not in DDPOptimizer.compile_fn.__code__.co_names


@contextmanager
def graphs_cut_at(bucket_bytes: int) -> Iterator[None]:
    """Cut the graphs that are compiled within the block. ``torch._dynamo.config.optimize_ddp = False`` prevents it."""
    ddp: Any = DistributedDataParallel
    dist: Any = torch.distributed
    active = ddp._active_ddp_module
    first_bucket = dist._DEFAULT_FIRST_BUCKET_BYTES
    # Dynamo reads nothing else of the wrapper, and refuses a first bucket that is larger than the others.
    ddp._active_ddp_module = SimpleNamespace(bucket_bytes_cap=bucket_bytes)
    dist._DEFAULT_FIRST_BUCKET_BYTES = min(first_bucket, bucket_bytes)
    try:
        yield
    finally:
        ddp._active_ddp_module = active
        dist._DEFAULT_FIRST_BUCKET_BYTES = first_bucket
