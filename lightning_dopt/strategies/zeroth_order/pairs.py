"""Two ranks that run the two passes of a direction: they need equal batches and equal random numbers."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.rng import portable_state, rng_state, set_portable_state
from lightning_dopt.comm import plain
from lightning_dopt.strategies.base.inputs import checksum, random_checksum


def inputs(batch: Any, random: Mapping[str, Any], device: torch.device) -> int:
    """A checksum of what the loss depends on besides the weights.

    Args:
        batch: The arguments of the training step.
        random: The random state before it, from ``rng_state``.
        device: Device of the module. Generators of other devices may differ.
    """
    return key(checksum(batch), random_checksum(random, device))


def share_random_state(rank: int, device: torch.device) -> None:
    """Give ranks 1, 3, ... the random state of the rank before them, unless all are equal already. Collective.

    Python, NumPy and GPUs begin with other random numbers in every process unless the user sets a seed.
    """
    state = rng_state()
    if len(set(plain.all_gather(inputs((), state, device)))) == 1:
        return
    if rank % 2:
        set_portable_state(plain.receive(rank - 1), device)
    else:
        plain.send(portable_state(device), rank + 1)
