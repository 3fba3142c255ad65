"""Fixed ranks under ``dopt host`` and ``dopt join``: their place among the machines."""

from __future__ import annotations

from datetime import timedelta
from typing import Any

import torch.distributed as dist
from typing_extensions import override

from lightning_dopt.comm import relayed
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private, fabric
from lightning_dopt_command.relay import client


class HostedEnvironment(fabric.plugins.environments.LightningEnvironment):
    """Lightning's usual environment, with the node rank that the host has given this machine."""

    def __init__(self, machine: relayed.Machine) -> None:
        super().__init__()
        self.machine = machine

    @override
    def node_rank(self) -> int:
        return self.machine.number


def has_place(strategy: Any) -> bool:
    """Return whether a strategy of Lightning or Fabric spans the machines of a hosted run."""
    return isinstance(getattr(strategy, "cluster_environment", None), HostedEnvironment)


def take_place(strategy: Any) -> None:
    """Give a strategy the machines of the hosted run as its nodes, if there is one with ``--machines``.

    Raises:
        ValueError: its options contradict that.
    """
    machine = strategy.cluster_environment.machine if has_place(strategy) else relayed.take_number()
    if machine is None:
        return
    if strategy.num_nodes not in (1, machine.count):
        raise RefusalError(f"num_nodes={strategy.num_nodes}: the host has --machines {machine.count}; remove num_nodes")
    if strategy.process_group_backend not in (None, "gloo"):
        raise RefusalError(
            f"process_group_backend={strategy.process_group_backend!r}: remove it under `dopt host` and `dopt join`, "
            "which use gloo between machines and NCCL within one"
        )
    strategy.num_nodes = machine.count
    _private.set_backend(strategy, "gloo")
    if not has_place(strategy):
        strategy.cluster_environment = HostedEnvironment(machine)


def connect(strategy: Any, timeout: timedelta) -> None:
    """Connect the ranks of a strategy that :func:`has_place`. Collective."""
    machine = strategy.cluster_environment.machine
    name = type(strategy).__name__
    relayed.connect(name, machine, strategy.local_rank, strategy.num_processes, strategy.root_device, timeout)


def why_no_place() -> str:
    """Say what fixed ranks lack under a launcher, as the beginning of an advice."""
    if not client.has_launcher():
        return ""
    if dist.is_initialized():
        return "fixed ranks need `dopt host --machines N`, and a script that creates no process group itself; or "
    return "start `dopt host` with --machines N, the number of machines that train; or "
