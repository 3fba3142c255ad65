"""The arithmetic of merging logged values and the states of torchmetrics. It is that of DDP."""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import Any, TypeAlias

import torch
from torch import Tensor
from torchmetrics import Metric
from torchmetrics.utilities.data import dim_zero_cat

from lightning_dopt.lightning import move_data_to_device
from lightning_dopt.sites.features.metrics.exchange import Part
from lightning_dopt.strategies.sites.metrics import _private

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


def added_parts(parts: list[Part], own_earlier: dict[int, Sums]) -> Sums:
    """Merge the sums of machines, some of which may be from earlier validations.

    A value that was equal on both machines then does not depend on a machine's data: it is the epoch, or was computed from
    merged torchmetrics. Its present value replaces the old one.

    Args:
        parts: The sums of each machine, with this machine's first.
        own_earlier: This machine's values that may be of that kind, by validation.
    """
    own, *others = parts
    all_sums = [own.value]
    for part in others:
        sums = dict(part.value)
        for name, earlier in own_earlier.get(part.validation, {}).items():
            if name in sums and name in own.value and value_of(sums[name]) == value_of(earlier):
                sums[name] = own.value[name]
        all_sums.append(sums)
    return added(all_sums)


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
