"""Search a learning rate."""

from __future__ import annotations

import functools
import math
from collections.abc import Callable


def best_rate(loss_at: Callable[[float], float], rate: float) -> tuple[float, float]:
    """Move a rate in factors of two until half and twice of it are both worse. Return it with its loss."""

    @functools.cache
    def loss(rate: float) -> float:
        found = loss_at(rate)
        return found if math.isfinite(found) else math.inf

    while (best := min(rate, rate / 2, rate * 2, key=loss)) != rate:
        rate = best
    return rate, loss(rate)
