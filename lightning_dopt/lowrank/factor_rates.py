"""A learning rate of their own for the factors, in optimizers that the user creates."""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._utils.patch import patched
from lightning_dopt.errors import RefusalError

_FROM = "factors_of"
_TO = "factors_in"
"""Options with the same number in a group of factors, and in the group from which they were taken."""


@contextmanager
def own_groups(factors: Iterable[Tensor], share: float) -> Iterator[None]:
    """Within the block, each new optimizer moves these factors into further groups, unless ``share`` is 1.

    That must happen in its constructor, because a scheduler counts the groups when it is created.
    """
    if share == 1.0:
        yield
        return
    chosen = set(map(id, factors))
    create = Optimizer.__init__
    numbers = itertools.count()

    def create_and_split(optimizer: Optimizer, *args: Any, **options: Any) -> None:
        create(optimizer, *args, **options)
        for group in list(optimizer.param_groups):
            is_factor = [id(weight) in chosen for weight in group["params"]]
            if any(is_factor) and _FROM not in group and group.get("lr") is not None:
                optimizer.param_groups.append(_taken_from(group, is_factor, share, next(numbers)))

    with patched(Optimizer, __init__=create_and_split):
        yield


def _taken_from(group: dict[str, Any], is_factor: list[bool], share: float, number: int) -> dict[str, Any]:
    own = group | {"lr": group["lr"] * share, _FROM: number}
    group[_TO] = number
    for key in group.keys() & {"params", "param_names"}:
        own[key] = list(itertools.compress(group[key], is_factor))
        group[key] = [entry for entry, taken in zip(group[key], is_factor, strict=True) if not taken]
    if "name" in own:
        own["name"] = f"{own['name']}_factors"
    return own


def follow(optimizer: Optimizer, share: float) -> None:
    """Set the rates of the factors from those of their groups. Some schedules give all groups the same rate."""
    rates = {group[_TO]: group["lr"] for group in optimizer.param_groups if _TO in group}
    for group in optimizer.param_groups:
        if group.get(_FROM) in rates:
            group["lr"] = rates[group[_FROM]] * share


def check_groups(factors: Iterable[Tensor], optimizers: Sequence[Optimizer]) -> None:
    """Refuse optimizers in which factors could not get a group of their own."""
    chosen = set(map(id, factors))
    for optimizer in optimizers:
        others = [group for group in optimizer.param_groups if _FROM not in group]
        if any(id(weight) in chosen for group in others for weight in group["params"]):
            raise RefusalError(
                f"LowRank(factor_lr=...): {type(optimizer).__name__} must get the factors and a learning rate in its constructor; "
                "or remove factor_lr, and give the weights named *.a and *.b a group"
            )
