"""Checksums with which ranks find out whether they compute on the same batch and with the same random numbers."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from dataclasses import is_dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints.rng import portable_state, rng_state, set_portable_state
from lightning_dopt.comm import ProcessGroupWorld, plain
from lightning_dopt.comm.checksum import digest
from lightning_dopt.compress._wire import as_bytes
from lightning_dopt.errors import RefusalError


def checksum(value: Any) -> int:
    """A checksum of the tensors, numbers and texts in a batch; other objects do not count."""
    if isinstance(value, Tensor):
        return int(digest(as_bytes(value.detach())))
    if isinstance(value, Mapping):
        return checksum(list(value.values()))
    if isinstance(value, (list, tuple)):
        return key(len(value), *map(checksum, value))
    if is_dataclass(value):
        return checksum(vars(value))
    if isinstance(value, (int, float, str)):
        # hash() of a text differs between processes.
        return zlib.crc32(repr(value).encode())
    # The repr of other objects may contain an address.
    return 0


def random_checksum(state: Mapping[str, Any], device: torch.device) -> int:
    """A checksum of a random state from ``rng_state``: of the CPU and of one device. Generators of other devices may differ."""
    of_device = None
    if device.type != "cpu":
        of_device = state[device.type][device.index or 0]
    of_python_and_numpy = repr((state["python"], state.get("numpy")))
    return key(checksum(state["torch"]), checksum(of_python_and_numpy), checksum(of_device))


def agree_on_inputs(
    batch: Any, group: ProcessGroupWorld, device: torch.device, label: str, owner: str, shared: str
) -> None:
    """Compare the batches of consecutive ranks, and give them the random state of the first if theirs differ. Collective.

    Args:
        batch: This rank's batch.
        group: The ranks.
        device: This rank's device.
        label: Name in the ledger.
        owner: Name of the strategy, for the error.
        shared: Name of what the ranks share, such as ``"sequences"``, for the error.

    Raises:
        ValueError: the batches differ.
    """
    own = torch.tensor([checksum(batch), random_checksum(rng_state(), device)], dtype=torch.int64)
    # The maximum of ~own gives the minimum, in the same message.
    reduced = group.all_reduce_max(torch.cat([own, ~own]).to(device), label).wait().cpu()
    largest = reduced[:2]
    smallest = ~reduced[2:]
    batches_differ, random_states_differ = (largest != smallest).tolist()
    first = dist.get_rank() - group.rank
    if batches_differ:
        raise RefusalError(
            f"{owner}: ranks {first} to {first + group.size - 1} share {shared}, but have different batches; "
            "let Lightning add the sampler, or give yours strategy.distributed_sampler_kwargs"
        )
    if random_states_differ:
        set_portable_state(plain.broadcast(portable_state(device), first, group.group), device)
