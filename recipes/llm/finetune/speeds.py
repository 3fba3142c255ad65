"""Measure a device and the link, before a split model is trained."""

from __future__ import annotations

import math
import time
from typing import Any

import torch
from torch import nn

from lightning_dopt.comm import outside
from lightning_dopt.strategies.pipeline.runtime import Pipeline
from lightning_dopt_command.units import as_bytes, number

from .data import TextData

_REHEARSALS = 2
"""The first step over a new connection is slower than later ones."""
_LONG_STEP = 3.0
"""Seconds from which one rehearsal is enough."""


def device_speed(device: torch.device, dtype: torch.dtype) -> float:
    """Return the floating point operations a second in products of matrices."""
    size = 256 if device.type == "cpu" else 2048
    matrix = torch.ones(size, size, dtype=dtype, device=device)
    fastest = math.inf
    for _ in range(20):
        began = time.perf_counter()
        nn.functional.linear(matrix, matrix)[0, 0].item()  # reading a value waits for the device
        fastest = min(fastest, time.perf_counter() - began)
    return 2 * size**3 / fastest


def report_link(strategy: Any, model: Any, data: TextData) -> None:
    """Print how many tokens a second the link allows, from steps with the real messages but no layers. Collective."""
    if strategy.world_size == 1:
        return
    length = int(data.train.examples.lengths[data.train.indices].double().mean())
    embeddings = model.get_input_embeddings().weight
    hidden = torch.randn(data.batch_size, length, embeddings.shape[1], generator=torch.Generator().manual_seed(0))
    hidden = hidden.to(strategy.root_device, embeddings.dtype)
    rehearsal = Pipeline(
        [nn.Identity()] * strategy.world_size,
        strategy.pipeline.program,
        lambda output, _: output.square().mean(),
        activation_link=strategy.activation_link,
        gradient_link=strategy.gradient_link,
        group=strategy.pipeline.p2p.group,
    )
    times: list[float] = []
    while len(times) < _REHEARSALS and sum(times) < _LONG_STEP:
        strategy.barrier()
        began = time.perf_counter()
        rehearsal.step([hidden], samples=torch.arange(len(hidden)))
        times.append(strategy.broadcast(time.perf_counter() - began))
    outside.count(rehearsal.ledger.bytes)
    tokens = data.batch_size * length
    if strategy.local_rank == 0:
        print(
            f"The link allows about {number(tokens / min(times), 3)} tokens a second: a batch of {tokens:,} tokens travels for "
            f"{number(min(times), 2)} s, and this machine sends {as_bytes(rehearsal.ledger.bytes / len(times))} of it",
            flush=True,
        )
