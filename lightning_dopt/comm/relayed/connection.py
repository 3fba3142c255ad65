"""Create the default process group across the machines of a hosted run."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from lightning_dopt.comm import groups
from lightning_dopt.comm.relayed import _private_gloo, _private_torch
from lightning_dopt.comm.relayed.progress import ProgressWatcher
from lightning_dopt.comm.relayed.stores import LauncherStore, RelayedStore
from lightning_dopt.errors import RefusalError
from lightning_dopt_command.relay import client

_stores: list[RelayedStore] = []
"""torch does not keep the Python object of a store alive."""


@dataclass(frozen=True)
class Machine:
    """The number of this machine, and that of all."""

    number: int
    count: int


def is_active() -> bool:
    """Return whether this process has connected to the ranks of other machines through a launcher."""
    return bool(_stores)


def is_first_on_machine() -> bool:
    """Return whether this process is connected so, and has the first rank of its machine."""
    return is_active() and dist.get_rank() % int(os.environ["LOCAL_WORLD_SIZE"]) == 0


def take_number() -> Machine | None:
    """Ask the launcher for this machine's place; ``None`` if it has none to give, or if torch has connected other ranks.

    Raises:
        ValueError: the run has all its machines, or another release.
    """
    if not client.has_launcher() or (dist.is_initialized() and not is_active()):
        return None
    answer = client.ask("number")
    return None if answer is None else Machine(*answer)


def store(prefix: str, timeout: timedelta | None = None) -> LauncherStore:
    """Return a part of the ranks' store. It lasts for one start of the command, whichever processes that has."""
    return LauncherStore(f"{prefix}/", timeout)


def connect(
    owner: str, machine: Machine, local_rank: int, local_size: int, device: torch.device, timeout: timedelta
) -> None:
    """Wait for all machines and create the default group, unless it exists. Collective.

    Args:
        owner: The strategy, which must be the same on all machines.
        machine: The result of :func:`take_number`.
        local_rank: This rank within its machine.
        local_size: The ranks of this machine.
        device: This rank's device.
        timeout: How long ranks wait for each other without progress, once all machines are there.

    Raises:
        ValueError: the machines differ, or this torch cannot be relayed.
    """
    if dist.is_initialized():
        if not is_active():
            raise RefusalError(f"{owner}: this process already has a process group of one machine; use two scripts")
        return
    _set_variables(machine, local_size)
    _private_gloo.check()
    _private_torch.forbid_pickles()
    names = client.ask("ready", strategy=owner)
    rank = machine.number * local_size + local_rank
    shared = store("groups", timeout)
    # Each further process of the same command, as after a spawn, must not find the addresses of the one before.
    shared.prefix += f"{shared.add(f'{machine.number}/{local_rank}', 1)}/"
    _compare_machines(shared, names, machine, f"{owner} on {local_size} device(s)")
    relayed = RelayedStore(shared, LauncherStore(shared.prefix, timeout, is_shared=False), machine.number)
    _stores.append(relayed)
    watcher = ProgressWatcher(LauncherStore(f"{shared.prefix}progress/", None), timeout)

    def choose(ranks: Sequence[int] | None, wanted: timedelta | None, backend: Any) -> tuple[timedelta | None, Any]:
        backend = _backend(device, local_size, ranks, backend)
        return watcher.timeout_of_gloo(wanted) if backend in (None, "gloo") else wanted, backend

    def connected(group: Any) -> None:
        relayed.withdraw_ports()
        if isinstance(group, dist.ProcessGroup):  # a rank outside the group gets a placeholder
            watcher.add_group(group)

    size = machine.count * local_size
    dist.init_process_group("gloo", store=relayed, rank=rank, world_size=size, timeout=watcher.timeout_of_gloo(timeout))
    connected(dist.group.WORLD)
    _private_torch.around_new_groups(choose, connected)
    _private_torch.around_waits(watcher.waiting)
    _private_torch.gather_without_coalescing(device)


def _set_variables(machine: Machine, local_size: int) -> None:
    os.environ.update(GLOO_SOCKET_IFNAME="lo", NCCL_SOCKET_IFNAME="lo", TORCH_GLOO_LAZY_INIT="0")
    os.environ.update(NODE_RANK=str(machine.number), LOCAL_WORLD_SIZE=str(local_size))
    if "GROUP_RANK" in os.environ:  # torchrun knows only this machine
        os.environ["GROUP_RANK"] = str(machine.number)


def _compare_machines(shared: LauncherStore, names: list[str], machine: Machine, own: str) -> None:
    shared.set(f"machine/{machine.number}", own)
    others = [shared.get(f"machine/{number}").decode() for number in range(machine.count)]
    for name, theirs in zip(names, others, strict=True):
        if theirs != own:
            raise RefusalError(
                f"this machine has {own}, and {name} has {theirs!r}; fixed ranks need the same strategy and the same "
                "number of devices on all machines"
            )


def _backend(device: torch.device, local_size: int, ranks: Sequence[int] | None, wanted: Any) -> Any:
    """Return gloo for a group that crosses machines. Within one, tensors on devices take their fastest backend."""
    if ranks is None or len({rank // local_size for rank in ranks}) > 1:
        return "gloo"
    fastest = groups.fastest_backend(device)
    if wanted is not None or fastest == "gloo" or len(ranks) == 1:
        return wanted
    return f"cpu:gloo,{device.type}:{fastest}"
