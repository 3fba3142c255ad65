"""The Łojasiewicz gradient inequality along a run, and the length of the path that it allows."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import linear_regression
from typing import NamedTuple

from lightning_dopt.errors import RefusalError


class Inequality(NamedTuple):
    """``|gradient| >= constant * (loss - minimum) ** exponent``."""

    exponent: float
    """1/2 means linear convergence of gradient flow; towards 1 it is slower."""
    constant: float
    minimum: float

    def path(self, first: float, last: float) -> float:
        """Return the length that gradient flow travels at most, while the loss falls from ``first`` to ``last``."""
        high, low, power = first - self.minimum, last - self.minimum, 1.0 - self.exponent
        if low == 0.0 and power <= 0.0:
            return math.inf
        if abs(power) < 1e-9:
            return math.log(high / low) / self.constant
        return (math.pow(high, power) - math.pow(low, power)) / (self.constant * power)


def fit_lojasiewicz(losses: Sequence[float], norms: Sequence[float], minimum: float = 0.0) -> Inequality | None:
    """Fit the exponent by regression of the logarithms, and take the largest constant with which all points hold.

    This is an estimate from the visited points, not a certificate for others.

    Args:
        losses: Losses on the same data, along one run.
        norms: Norms of their gradients.
        minimum: The least possible loss. Points at it, without a gradient, or that are not finite are left out.

    Returns:
        The inequality, or ``None`` without two different losses.

    Raises:
        ValueError: a loss is below ``minimum``.

    Source: Liu et al., "From Optimization Dynamics to Generalization Bounds via Łojasiewicz Gradient Inequality",
    arXiv 2202.10670, the finite sample test.
    """
    if any(loss < minimum for loss in losses):
        raise RefusalError(
            f"Lojasiewicz(minimum={minimum!r}): must not be above any loss, but one is {min(losses):.6g}"
        )
    pairs = zip(losses, norms, strict=True)
    points = [(math.log(v - minimum), math.log(g)) for v, g in pairs if minimum < v < math.inf and 0 < g < math.inf]
    if len({x for x, _ in points}) < 2:
        return None
    exponent = linear_regression([x for x, _ in points], [y for _, y in points]).slope
    lowest = min(y - exponent * x for x, y in points)
    return Inequality(exponent, math.exp(lowest), minimum) if abs(lowest) < 700 else None  # else losses hardly differ
