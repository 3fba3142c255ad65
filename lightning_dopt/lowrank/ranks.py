"""Choose the rank of every layer: given by the user, or the largest within a budget of parameters."""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Sequence
from fnmatch import fnmatchcase
from typing import Any, Literal, NamedTuple

from torch import nn

from lightning_dopt.errors import RefusalError

Rank = int | float | list[int] | dict[str, int] | dict[str, float] | dict[str, list[int]] | None
"""One rank for all, a fraction of the smaller dimension, one per low-rank block, or any of these by pattern of layer names."""


class TargetLayer(NamedTuple):
    """A layer that gets a rank.

    Attributes:
        path: Its name in the model.
        name: Its name in its block.
        block: Index of its block, from 0.
        place: Index of its block among the low-rank ones; negative for other blocks.
        linear: The layer.
    """

    path: str
    name: str
    block: int
    place: int
    linear: nn.Linear

    @property
    def full(self) -> int:
        """The largest useful rank."""
        return min(self.linear.in_features, self.linear.out_features)


def given(rank: Any, layers: Sequence[TargetLayer], depth: int) -> list[int]:
    """Return the rank of each layer as specified by the user.

    Args:
        rank: See :data:`Rank`.
        layers: The layers.
        depth: Number of low-rank blocks.

    Raises:
        ValueError: a rank out of range, a list of another length than ``depth``, or a layer without a matching pattern.
    """
    return [_checked(rank, layer, depth) for layer in layers]


def check_patterns(rank: Any, names: Sequence[str]) -> None:
    """Refuse a rank for a pattern that matches no name of a layer."""
    if not isinstance(rank, dict):
        return
    for pattern in rank:
        if not any(fnmatchcase(name, pattern) for name in names):
            raise RefusalError(f"convert(rank={rank!r}): {pattern!r} matches none of {sorted(names)}")


def for_name(rank: Any, name: str) -> Any:
    """Return what the user has given for the layers of a name; ``None`` if no pattern matches it."""
    if not isinstance(rank, dict):
        return rank
    return next((value for pattern, value in rank.items() if fnmatchcase(name, pattern)), None)


def largest(value: Any) -> int:
    """Return the largest rank in a result of :func:`for_name`; 1 if that depends on the layer."""
    values = value if isinstance(value, list | tuple) else [value]
    return max([1, *(int(each) for each in values if isinstance(each, int | float) and float(each).is_integer())])


def _checked(rank: Any, layer: TargetLayer, depth: int) -> int:
    value = for_name(rank, layer.name)
    if value is None:
        raise RefusalError(f"convert(rank={rank!r}): has no pattern for {layer.name!r}")
    if isinstance(value, (list, tuple)):
        if len(value) != depth:
            raise RefusalError(f"convert(rank={rank!r}): needs one rank for each of the {depth} low-rank blocks")
        value = value[layer.place]
    # YAML parsers may turn {a: 64, b: 0.25} into floats.
    elif isinstance(value, float) and value > 1 and value.is_integer():
        value = int(value)
    elif isinstance(value, float):
        if not 0 < value <= 1:
            raise RefusalError(f"convert(rank={rank!r}): a fraction of the smaller dimension must be in (0, 1]")
        value = max(1, round(value * layer.full))
    if isinstance(value, bool) or not isinstance(value, int) or not 1 <= value <= layer.full:
        shape = f"{layer.linear.out_features} x {layer.linear.in_features}"
        raise RefusalError(f"convert(rank={rank!r}): {layer.path} is {shape}, its rank must be from 1 to {layer.full}")
    return value


def affordable(
    budget: int | float,
    profile: Literal["uniform", "middle"],
    layers: Sequence[TargetLayer],
    depth: int,
    dense: int,
    total: Callable[[Sequence[int]], int],
) -> list[int]:
    """Return the largest ranks with which the model has at most ``budget`` parameters.

    The rank of a layer is a common rank ``r`` times the weight of its block, between 1 and the largest useful rank.

    Args:
        budget: Parameters of the whole model, or, below 1, a fraction of ``dense``.
        profile: ``"uniform"``: weight 1 for all; ``"middle"``: increasing linearly from 0.5 at both ends to 1.5 in the middle.
        layers: The layers.
        depth: Number of low-rank blocks.
        dense: Parameters of the dense model.
        total: Parameters of the model with the given ranks.

    Raises:
        ValueError: a budget out of range, or too small for rank 1.
    """
    if isinstance(budget, bool) or not isinstance(budget, (int, float)) or not budget > 0:
        raise RefusalError(f"convert(budget={budget!r}): must be a number of parameters, or a fraction in (0, 1)")
    if isinstance(budget, float) and budget >= 1:
        raise RefusalError(
            f"convert(budget={budget!r}): a fraction must be below 1; use an integer for a number of parameters"
        )
    allowed = budget if isinstance(budget, int) else int(budget * dense)
    weights = [_weight(profile, layer.place, depth) for layer in layers]

    def ranks(r: int) -> list[int]:
        return [min(layer.full, max(1, round(r * w))) for layer, w in zip(layers, weights, strict=True)]

    candidates = range(1, 2 * max(layer.full for layer in layers) + 1)
    if best := bisect_right(candidates, allowed, key=lambda r: total(ranks(r))):
        return ranks(best)
    raise RefusalError(f"convert(budget={budget!r}): even ranks of 1 need {total(ranks(1))} parameters")


def _weight(profile: str, place: int, depth: int) -> float:
    if profile == "uniform" or depth == 1:
        return 1.0
    return 1.5 - abs(2 * place / (depth - 1) - 1)
