"""Run a step once more, without a trace in its module."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from lightning_dopt.flat.slots import distinct
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.local_learning.attachment import unchanged_metrics


@contextmanager
def without_traces(module: LightningModule) -> Iterator[None]:
    """Within the block, what a step counts or collects in metrics, and in the module's own attributes and buffers, is forgotten."""
    own = dict(vars(module))
    lengths = [(value, len(value)) for value in own.values() if isinstance(value, list)]
    buffers = [(name, buffer, distinct(buffer).clone()) for name, buffer in module.named_buffers(recurse=False)]
    try:
        with unchanged_metrics(module):
            yield
    finally:
        vars(module).update(own)
        for value, length in lengths:
            del value[length:]
        for name, buffer, before in buffers:
            module._buffers[name] = buffer
            distinct(buffer.data).copy_(before)
