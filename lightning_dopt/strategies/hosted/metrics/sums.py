"""The arithmetic of merging logged values and the states of torchmetrics. It is that of DDP."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_cat, dim_zero_max, dim_zero_mean, dim_zero_min, dim_zero_sum

from lightning_dopt.lightning import move_data_to_device
from lightning_dopt.strategies.hosted.metrics import _private

Sum: TypeAlias = tuple[str, float, float]
"""A reduction, a value and a weight. The value of a mean is the weighted sum."""
Sums: TypeAlias = dict[str, Sum]

MERGED = "merged"
"""The reduction of a value that covers all machines already."""
_REDUCTIONS: dict[str, Any] = {"mean": sum, "sum": sum, "min": min, "max": max, MERGED: lambda values: values[0]}


def added(all_sums: Iterable[Sums]) -> Sums:
    """Merge the sums of several ranks or machines, name by name."""
    by_name: dict[str, list[Sum]] = {}
    for sums in all_sums:
        for name, one in sums.items():
            by_name.setdefault(name, []).append(one)
    result = {}
    for name, found in by_name.items():
        reductions, values, weights = zip(*found, strict=True)
        result[name] = reductions[0], _REDUCTIONS[reductions[0]](values), sum(weights)
    return result


def value_of(one: Sum) -> float:
    """Return the value that is logged."""
    reduction, value, weight = one
    if reduction != "mean":
        return value
    if not weight:
        return math.nan
    return value / weight


def holds_samples(metric: Metric) -> bool:
    """Return whether a state of a metric grows with the samples, as the predictions and labels of an exact AUROC do."""
    for name, reduction in _private.reductions(metric).items():
        state = getattr(metric, name)
        if not isinstance(state, Tensor):
            grows = len(state) > 0
        elif reduction in (dim_zero_sum, dim_zero_mean, dim_zero_min, dim_zero_max):
            grows = False
        else:
            grows = reduction is dim_zero_cat or state.numel() > _private.first_state(metric, name).numel()
        if grows:
            return True
    return False


def states_of(metric: Metric) -> dict[str, Any]:
    """Return a copy of this rank's states of a metric, in CPU memory."""
    states = {}
    for name, reduction in _private.reductions(metric).items():
        state = getattr(metric, name)
        if isinstance(state, Tensor):
            state = state.detach().clone()
        elif state and reduction is dim_zero_cat:
            state = [dim_zero_cat(state)]
        states[name] = move_data_to_device(state, "cpu")
    return states


def load_merged(metric: Metric, ranks: list[dict[str, Any]]) -> None:
    """Give a metric the merged states of all ranks of all machines."""
    for name, reduction in _private.reductions(metric).items():
        states = move_data_to_device([states[name] for states in ranks], metric.device)
        if not isinstance(states[0], Tensor):
            states = [item for state in states for item in state]
        elif len({state.shape for state in states}) == 1:
            states = torch.stack(states)
        if reduction is not None and len(states):
            states = reduction(states)
        setattr(metric, name, states)
