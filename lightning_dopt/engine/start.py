"""Equal weights at the start, for plans that would never remove a difference."""

from __future__ import annotations

from collections.abc import Mapping

import torch
from torch import Tensor

from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.equal import digests
from lightning_dopt.flat.slots import real
from lightning_dopt.plan import Plan

LABEL = "start"


def never_averaged(plan: Plan, parameters: Mapping[str, Tensor]) -> list[str]:
    """Return the names of the parameters for which only gradients or changes are sent during training."""
    sent: set[str] = set()
    averaged: set[str] = set()
    for sync in plan:
        if sync.what.slot in ("parameters", "gradients"):
            averages_weights = sync.what.slot == "parameters" and sync.signal == "value" and not sync.when.at_end
            if averages_weights:
                averaged.update(selected(sync, parameters))
            else:
                sent.update(selected(sync, parameters))
    return [name for name in parameters if name in sent and name not in averaged]


def share_start(
    plan: Plan, parameters: Mapping[str, Tensor], anchors: Mapping[str, Tensor], world: World
) -> Comm[bool]:
    """Give all ranks rank 0's values of the parameters for which only gradients or changes are sent. Returns whether any differed.

    Ranks compare digests first: of a parameter's anchor if it has one, since what was written after that counts as a change.
    Other parameters may begin apart: rounds average them, or they are each rank's own.
    """
    names = never_averaged(plan, parameters)
    tensors = [real(parameters[name].detach()) for name in names]
    if world.size == 1 or not tensors:
        return False
    found = digests(anchors.get(name, parameters[name]) for name in names)
    # One all-reduce of the maximum gives the largest and the smallest digest.
    own = torch.tensor([[digest, ~digest] for digest in found], device=tensors[0].device)
    largest = yield world.all_reduce_max(own, LABEL)
    differing = [tensor for tensor, (high, low) in zip(tensors, largest.tolist(), strict=True) if high != ~low]
    for tensor in differing:
        # A world has no broadcast, so the other ranks add zeros.
        term = torch.zeros(tensor.shape, dtype=torch.promote_types(tensor.dtype, torch.float32), device=tensor.device)
        if world.rank == 0:
            term.copy_(tensor)
        tensor.copy_((yield world.all_reduce(term, LABEL, overhead=True)))
    return bool(differing)
