"""The names that the printed form of a plan uses."""

from __future__ import annotations

import inspect
from typing import Any

import lightning_dopt
from lightning_dopt import (
    compress,
    outer,
    topology,
)
from lightning_dopt._utils.part import Part
from lightning_dopt.sync import schedules

NAMES: dict[str, Any] = {
    name: value
    for module in (
        lightning_dopt,
        topology,
        compress,
        outer,
        schedules,
        lightning_dopt.sync.apply,
        lightning_dopt.sync.what,
    )
    for name, value in vars(module).items()
    if inspect.isclass(value) and issubclass(value, Part)
}
