"""The weight that a user gives the data of a machine, for runs in which the machines have different data."""

from __future__ import annotations

import math
from typing import Final, Literal

from lightning_dopt_command.errors import RefusalError

BY_SAMPLES: Final = "samples"
"""In place of a number: the machine's data are a random part of one data set, so it counts by the samples that it trains on."""

Weight = float | Literal["samples"] | None
"""``None`` means the machine's number of ranks, as under DDP."""


def parse(given: object, option: str) -> Weight:
    """Return the weight for a value of an option.

    Raises:
        ValueError: it is neither a positive number nor ``samples``.
    """
    if given is None:
        return None
    if given == BY_SAMPLES:
        return BY_SAMPLES
    try:
        number = float(str(given))
    except ValueError:
        number = math.nan
    if not 1e-30 < number < 1e30:
        raise RefusalError(f"{option}{given}: must be a positive number, or {BY_SAMPLES}")
    return number
