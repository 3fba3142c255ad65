"""The privacy that a run has spent, by the accountant of ``opacus``."""

from __future__ import annotations

import math
import warnings
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Any

import torch

ORDERS = (*(1 + x / 10 for x in range(1, 100)), *range(12, 64), 80, 96, 128, 192, 256, 384, 512)
"""Orders of the Renyi divergence: those of ``opacus``, and larger ones for small budgets."""


class Budget:
    """Adds up the privacy loss of Gaussian mechanisms on random parts of the data.

    Args:
        delta: Probability with which the bound may fail.

    Source: Mironov, Talwar, Zhang, "Renyi differential privacy of the sampled Gaussian mechanism", arXiv 1908.10530, as implemented
    by ``opacus.accountants``.
    """

    def __init__(self, delta: float) -> None:
        self.delta = delta
        self.history: list[list[float]] = []
        """Noise multiplier, sampling rate and number of steps."""

    def spend(self, noise: float, rate: float, steps: float = 1) -> None:
        """Count steps.

        Args:
            noise: Standard deviation of the noise, relative to the clipping bound.
            rate: Probability with which each sample is used.
            steps: Their number.
        """
        for entry in self.history:
            if entry[:2] == [noise, rate]:
                entry[2] += steps
                return
        self.history.append([noise, rate, steps])

    @property
    def count(self) -> float:
        """Number of counted steps."""
        return sum(count for _, _, count in self.history)

    def catch_up(self, history: Iterable[Sequence[float]]) -> None:
        """Include another record of the same run, if it has more steps. The budget never shrinks."""
        own, other = _counts(self.history), _counts(history)
        if sum(other.values()) > self.count:
            self.history = [[*kind, max(own.get(kind, 0), other.get(kind, 0))] for kind in own | other]

    def epsilon(self, *further: Sequence[float]) -> float:
        """Epsilon so far, or after further steps, given by their noise, their rate and, if not 1, their number."""
        steps = [entry for entry in (*self.history, *([*entry, 1][:3] for entry in further)) if entry[2]]
        if not steps:
            return 0.0
        if any(noise == 0.0 or count == math.inf for noise, _, count in steps):
            return math.inf
        total = sum(_one_step(noise, r) * count for noise, r, count in steps)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # of the smallest or largest order, which gives a valid bound
            return max(0.0, float(_analysis().get_privacy_spent(orders=ORDERS, rdp=total, delta=self.delta)[0]))

    def noise_for(self, epsilon: float, rate: float, steps: float) -> float:
        """The least noise, within 1 %, with which so many further steps stay within ``epsilon``; infinite if there is none."""
        low, high = 2.0**-4, 2.0**12
        if self.epsilon((high, rate, steps)) > epsilon:
            return math.inf
        while high > 1.01 * low:
            middle = math.sqrt(low * high)
            if self.epsilon((middle, rate, steps)) > epsilon:
                low = middle
            else:
                high = middle
        return high


class SharedHistory:
    """A budget's history in shared memory, so that the process that has forked or spawned the ranks knows what they spent."""

    ROWS = 256

    def __init__(self) -> None:
        self._table = torch.zeros(self.ROWS, 3, dtype=torch.float64, device="cpu").share_memory_()  # type: ignore[no-untyped-call]

    def __setstate__(self, state: dict[str, Any]) -> None:
        self._table = state["_table"].share_memory_()  # a copy is in private memory

    def write(self, history: list[list[float]]) -> None:
        """Replace the history. Entries that do not fit are counted with the least noise and the largest rate among them."""
        rows, rest = history[: self.ROWS - 1], history[self.ROWS - 1 :]
        if rest:
            noises, rates, counts = zip(*rest, strict=True)
            rows.append([min(noises), max(rates), sum(counts)])
        if rows:
            self._table.numpy()[: len(rows)] = rows

    def read(self) -> list[list[float]]:
        """The last history that any process has written."""
        return [row for row in self._table.tolist() if row[2]]


def _counts(history: Iterable[Sequence[float]]) -> dict[tuple[float, float], float]:
    counts: dict[tuple[float, float], float] = {}
    for noise, rate, count in history:
        counts[noise, rate] = counts.get((noise, rate), 0) + count
    return counts


@lru_cache(maxsize=256)
def _one_step(noise: float, rate: float) -> Any:
    return _analysis().compute_rdp(q=rate, noise_multiplier=noise, steps=1, orders=ORDERS)


def _analysis() -> Any:
    """The accountant's formulas.

    Raises:
        ImportError: opacus is not installed.
    """
    try:
        from opacus.accountants.analysis import rdp
    except ImportError as error:
        raise ImportError("DifferentialPrivacy: needs opacus: pip install opacus") from error
    return rdp
