"""Find the losses among the metrics that a module has logged."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any

from torch import Tensor

_VALIDATION = re.compile(r"(?<![a-z])(val(?!ue)|eval|dev(?![a-z]))")
_ACCURACY = re.compile(r"(?<![a-z])acc(?![a-z])|accuracy|top_?1(?!\d)")


def is_of_validation(name: str) -> bool:
    """Return whether a metric has a name such as ``val/loss`` or ``eval_accuracy``."""
    return _VALIDATION.search(name.lower()) is not None


def loss_name(metrics: Mapping[str, Any], validation: bool) -> str | None:
    """Return the shortest name with ``loss`` among the metrics of training, or of validation."""
    names = [name for name in metrics if "loss" in name.lower() and not name.endswith("_epoch")]
    return min((name for name in names if is_of_validation(name) == validation), key=len, default=None)


def is_scalar(value: Any) -> bool:
    """Return whether a value is a number, or a tensor with one element."""
    return isinstance(value, int | float) or (isinstance(value, Tensor) and value.numel() == 1)


def scalar(value: Any) -> float | None:
    """Return a number, or a tensor with one element, as a float; ``None`` for anything else."""
    if is_scalar(value):
        return float(value)
    return None


def validation_loss(metrics: Mapping[str, Any]) -> float | None:
    """Return the loss of the last validation; ``None`` if there is none."""
    name = loss_name(metrics, validation=True)
    if name is None:
        return None
    return scalar(metrics[name])


def validation_accuracy(metrics: Mapping[str, Any]) -> float | None:
    """Return the accuracy of the last validation, or of several the one with the shortest name; ``None`` if there is none."""
    names = [name for name in sorted(metrics) if is_of_validation(name) and _ACCURACY.search(name.lower())]
    if not names:
        return None
    return scalar(metrics[min(names, key=len)])
