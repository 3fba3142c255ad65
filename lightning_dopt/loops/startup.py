"""Check the arguments of ``attach``, and connect the ranks."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from lightning_dopt import plans
from lightning_dopt._utils.part import as_part
from lightning_dopt.comm import groups, relayed, single
from lightning_dopt.comm.reminder import waiting_for
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.processes import failure, launcher, rendezvous
from lightning_dopt.sites.layout import check_plan
from lightning_dopt.strategies.base import machines
from lightning_dopt.topology import Complete, Hierarchical, Sites
from lightning_dopt_command.relay import client

_COMMUNICATING_CLASSES = {
    "DTensor",
    "DataParallel",
    "DeepSpeedEngine",
    "DistributedDataParallel",
    "FSDPModule",
    "FullyShardedDataParallel",
    "SyncBatchNorm",
    "ZeroRedundancyOptimizer",
}


def is_address(plan: Any) -> bool:
    """Return whether the argument for a plan is a folder or a bucket."""
    return isinstance(plan, os.PathLike) or (isinstance(plan, str) and "/" in plan)


def is_site(plan: Any, url: Any) -> bool:
    """Return whether these arguments make the ranks one machine of a hosted run or at a bucket."""
    return url is not None or is_address(plan) or (launcher.is_launched() and not is_relayed(plan, url))


def is_relayed(plan: Any, url: Any) -> bool:
    """Return whether the ranks span the machines of ``dopt host`` and ``dopt join``, because the plan needs fixed ranks."""
    if url is not None or plan is None or is_address(plan) or not client.has_launcher():
        return False
    if launcher.is_lockstep():
        return True
    plan = as_part("attach", "plan", plan, Plan, plans.published())
    try:
        check_plan(between_machines(plan))
    except RefusalError:
        return True
    return relayed.is_active()


def between_machines(plan: Plan) -> Plan:
    """Return a plan without ``within``: the ranks of a machine are one site anyway."""
    plan = plan.between_replicas()
    syncs = []
    for sync in plan:
        topology = sync.topology
        averages_within_sites = isinstance(topology, Sites) and sync.what.slot == "gradients"
        if isinstance(topology, Hierarchical) and isinstance(topology.between, Complete):
            syncs.append(Sync(**sync.arguments() | {"topology": Complete()}))
        elif not averages_within_sites:
            syncs.append(sync)
    if syncs == list(plan):
        return plan
    return Plan(**plan.arguments() | {"syncs": syncs})


def unwrap_optimizers(given: Any, scaler: Any) -> tuple[list[Optimizer], Any]:
    """Return one or several optimizers as a list without the wrappers of accelerate, and their loss scaler if it is enabled."""
    if not isinstance(given, Sequence):
        given = [given]
    optimizers = []
    for optimizer in given:
        # The wrapper's step() is called for each accumulated batch, so it does not tell the real steps.
        if type(optimizer).__name__ == "AcceleratedOptimizer":
            scaler = scaler or optimizer.scaler
            optimizer = optimizer.optimizer
        optimizers.append(optimizer)
    if scaler is not None and not scaler.is_enabled():
        scaler = None
    return optimizers, scaler


def refuse_unsuitable(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Refuse a model or optimizers that communicate by themselves, or that belong to another run."""
    class_names: set[str] = set()
    for part in (*model.modules(), *model.parameters(), *optimizers):
        class_names.update(cls.__name__ for cls in type(part).__mro__)
    found = class_names & _COMMUNICATING_CLASSES
    if found:
        raise RefusalError(f"attach: {max(found)} communicates in every step; pass a plain model and optimizer instead")
    if any(hasattr(optimizer.step, "attached") for optimizer in optimizers):
        raise RefusalError("attach: the optimizer belongs to another run; call finish() on that run first")


def node_rank(global_rank: int) -> int:
    """Return the number that the launcher has given this node. Without one, each rank counts as a node."""
    return int(os.environ.get("GROUP_RANK", os.environ.get("NODE_RANK", global_rank)))


def connect_ranks(device: torch.device, timeout: timedelta, plan: Plan) -> None:
    """Create the default process group, unless there is one. Without torchrun's variables, it has only this process."""
    if device.type == "cuda":
        torch.cuda.set_device(device)
    if dist.is_initialized():
        return
    failure.warn_of_stale_addresses()
    if os.environ.get("WORLD_SIZE", "1") == "1":
        single.connect(timeout)
        return
    place = rendezvous.Place.of_environment()
    backend = _backend(device, place, plan)
    with rendezvous.connecting(place, timeout, backend == "gloo"):
        dist.init_process_group(backend, timeout=timeout, **groups.binding(backend))


def _backend(device: torch.device, place: rendezvous.Place | None, plan: Plan) -> str:
    if place is not None and not place.one_machine and machines.crosses_by_gloo(plan, place.size):
        return "gloo"
    if device.type == "cuda":
        return groups.fastest_backend(device)
    return "gloo"


def before_the_run(call: str) -> AbstractContextManager[None]:
    """Within the block, say now and then that this rank waits for the others. From the start of a run, its watch does that."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return nullcontext()
    rank = dist.get_rank()
    return waiting_for(rank, f"{rendezvous.named([], rank, dist.get_world_size())} in {call}")
