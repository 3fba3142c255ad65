"""Choose cuts such that no stage is much larger than the others."""

from __future__ import annotations

import copy
import time
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.utils._pytree import tree_map_only

from lightning_dopt._utils.patch import kept_values
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import synchronize, tensors
from lightning_dopt.comm import plain

from .calls import Call
from .stage import Unit

REPEATS = 5
"""Number of times each module is timed; the fastest run counts."""


def balanced(weights: Sequence[float], stages: int) -> list[int]:
    """Return where the stages after the first one begin, such that the largest stage is as small as possible.

    Among equally good cuts, the one with the smallest sum of squares wins. Units without weight stay with the units before them.

    Args:
        weights: Weight of each unit, in order.
        stages: Number of stages, at most the number of units.
    """
    total = list(accumulate(weights, initial=0.0))
    # best[k]: the cheapest way to cut the first k units, as (largest, sum of squares, starts below 0).
    best: dict[int, tuple[float, float, list[int]]]
    best = {k: (total[k], total[k] ** 2, []) for k in range(1, len(weights) + 1)}
    for done in range(1, stages):
        best = {
            k: min(
                (max(best[j][0], total[k] - total[j]), best[j][1] + (total[k] - total[j]) ** 2, [*best[j][2], -j])
                for j in range(done, k)
            )
            for k in range(done + 1, len(weights) + 1)
        }
    return [-start for start in best[len(weights)][2]]


def parameter_counts(units: Sequence[Unit]) -> list[float]:
    """Number of parameters of each unit."""
    return [float(sum(p.numel() for p in module.parameters())) for _, module in units]


def measured_times(
    model: nn.Module, units: Sequence[Unit], example: Tensor | Call, *, device: torch.device | None = None
) -> list[float]:
    """Time the forward and backward of each unit in seconds, on the inputs that it gets in the model; the fastest run counts.

    Buffers, random number generators and gradients are unchanged afterwards. With ``torch.distributed`` initialized, the times
    of rank 0 are broadcast, so all ranks must call this. With ``device``, a copy of one unit at a time is timed there.
    """
    home = next(tensors(example)).device
    calls: dict[str, list[tuple[Any, Any]]] = {name: [] for name, _ in units}

    def keep(name: str, module: nn.Module, args: Any, kwargs: Any) -> None:
        calls[name].append((args, kwargs))

    with kept_values(model.buffers()), forked_random(home):
        with ExitStack() as hooks, torch.no_grad():
            for name, module in units:
                hooks.enter_context(module.register_forward_pre_hook(partial(keep, name), with_kwargs=True))
            Call.of(example).apply(model)
        with forked_random(device or home):
            times = [_fastest(module, calls[name], device or home) for name, module in units]
    if dist.is_available() and dist.is_initialized():
        times = plain.broadcast(times, 0)
    return times


def _fastest(module: nn.Module, calls: list[tuple[Any, Any]], device: torch.device) -> float:
    """The shortest time of all calls of a unit on a device."""
    if any(tensor.is_meta for tensor in tensors(calls)):  # this rank takes the times of rank 0
        return 0.0
    if any(tensor.device != device for tensor in tensors(calls)):
        module = copy.deepcopy(module).to(device)
        calls = tree_map_only(Tensor, lambda tensor: tensor.to(device), calls)
    return min(sum(_seconds(module, *call) for call in calls) for _ in range(REPEATS))


def _seconds(module: nn.Module, args: Any, kwargs: Any) -> float:
    """Time one forward and backward."""
    leaves = [a.detach().requires_grad_() for a in args if isinstance(a, Tensor) and a.is_floating_point()]
    # A module may change its input in place, which autograd forbids for leaves.
    rest = iter([leaf.clone() for leaf in leaves])
    args = tuple(next(rest) if isinstance(a, Tensor) and a.is_floating_point() else a for a in args)
    _wait(args)  # a device runs behind the host
    start = time.perf_counter()
    output = next((t for t in tensors(module(*args, **kwargs)) if t.requires_grad), None)
    if output is not None:
        wanted = [t for t in (*leaves, *module.parameters()) if t.requires_grad]
        torch.autograd.grad(output, wanted, torch.ones_like(output), allow_unused=True)
    _wait(args)
    return time.perf_counter() - start


def _wait(args: Any) -> None:
    device = next((t.device for t in tensors(args)), None)
    if device is not None:
        synchronize(device)
