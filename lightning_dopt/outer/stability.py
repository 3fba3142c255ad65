"""Stability bounds of outer optimizers, for a quadratic loss with equal curvature on all ranks."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache


@lru_cache(maxsize=256)
def outer_bound(momentum: float, nesterov: bool, share: float = 1.0) -> float:
    """Return the largest stable ``s``: ``lr`` times the fraction of the distance to the optimum covered in a round.

    The fraction is 1 if each round converges. Let ``w`` be the part of the result that is applied at once, while the rest is
    one round late. An error that evolves as ``z^k`` then satisfies ``z (z - 1)(z - mu) + s (w z + 1 - w)((1 + mu) z - mu) = 0``
    with Nesterov momentum; with heavy ball the last factor is ``z``. Special cases: ``1 + 1 / (1 + 2 mu)`` for Nesterov and ``2
    (1 + mu)`` for heavy ball without delay, ``1 - mu`` for delayed heavy ball.

    Args:
        momentum: ``mu`` in [0, 1).
        nesterov: Nesterov momentum instead of heavy ball.
        share: ``w`` in [0, 1]: 1 without delay, 0 if the whole result is one round late.
    """

    def stable(s: float) -> bool:
        if nesterov:
            top, low = 1.0 + momentum, -momentum
        else:
            top, low = 1.0, 0.0
        w, v = share, 1.0 - share
        mixed = [w * top, w * low + v * top, v * low]  # coefficients of (w z + 1 - w)(top z + low), highest power first
        return _inside([1.0, -(1.0 + momentum) + s * mixed[0], momentum + s * mixed[1], s * mixed[2]])

    low, high = 0.0, 4.0
    for _ in range(60):
        middle = (low + high) / 2
        if stable(middle):
            low = middle
        else:
            high = middle
    return low


def pairs_bound(momentum: float, n: int, size: int = 2) -> float:
    """Return the largest pull towards partners for which replicas in random pairs (groups) reach consensus, without gradients.

    ``2 (1 - alpha^2) / (1 - alpha (2 p - 1))`` with ``p = n (g - 1) / (g (n - 1))`` for groups of ``g``; infinite if one group
    contains all ranks.

    Args:
        momentum: ``alpha`` in [0, 1).
        n: World size.
        size: Ranks in a group.
    """
    if n <= size:
        return float("inf")
    p = n * (size - 1) / (size * (n - 1))
    return 2 * (1 - momentum**2) / (1 - momentum * (2 * p - 1))


def _inside(coefficients: Sequence[float]) -> bool:
    """Whether all roots are inside the unit circle (Schur-Cohn test); coefficients from the highest power down."""
    c = list(coefficients)
    while len(c) > 1:
        if abs(c[-1]) >= abs(c[0]):
            return False
        ratio = c[-1] / c[0]
        c = [a - ratio * b for a, b in zip(c[:-1], c[:0:-1], strict=True)]
    return True
