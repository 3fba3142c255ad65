"""Equal weights on all ranks at the start of a fit."""

from __future__ import annotations

import time
from collections.abc import Collection

from torch import nn

from lightning_dopt.engine import equal
from lightning_dopt.lightning import rank_zero_info
from lightning_dopt.strategies.base import machines
from lightning_dopt_command.units import as_bytes

COSTLY = 1_000_000
"""Bytes outside the plan from which a user is told how to avoid them: seconds on a slow link."""
NOTICEABLE = 10.0
"""Seconds from which a wait is worth a line."""


def share_start(module: nn.Module, own: Collection[str] = ()) -> None:
    """Give all ranks rank 0's weights and buffers, except their ``own``. Equal ones are not sent. Collective."""
    began = time.perf_counter()
    tensors = [*module.named_parameters(), *module.named_buffers()]
    shared = [tensor for name, tensor in tensors if name not in own]
    sent = equal.share(shared, 0, per_machine=lambda: machines.of_launcher().sharing_a_link)
    if sent >= COSTLY and time.perf_counter() - began >= NOTICEABLE:
        rank_zero_info(
            f"{as_bytes(sent)} of the weights differ between ranks and were sent; with the same seed on all, nothing is"
        )
