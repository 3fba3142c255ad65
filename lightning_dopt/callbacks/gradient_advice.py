"""What a GradientReport finds: metrics, a table, and advice that follows from fixed thresholds."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import fmean, stdev

from torch import Tensor

from lightning_dopt.callbacks.gradient_measures import (
    CODECS,
    FLAT,
    LOW_RANK,
    GradientMeasure,
    energy_rank,
    lasting_difference,
    nbytes,
    negative_cosines,
    slope,
)
from lightning_dopt.compress.base import Shape

KEPT = 0.95
"""Energy that the recommended codec keeps, and for which the rank of a matrix is counted."""
LASTING = 0.2
"""Lasting part of the difference between ranks from which their data count as different."""
DEPTH = 100.0
"""Ratio of the norms of the first and the last matrix from which gradients count as exploding or vanishing."""
EDGE = 0.8
"""Curvature, relative to the bound of the learning rate, from which SGD counts as at the edge of stability."""
MATRICES = 16
"""Matrices with metrics of their own."""


class GradientFindings:
    """Collects the measurements of one fit.

    Args:
        shapes: Shapes of the trained tensors.
    """

    def __init__(self, shapes: Sequence[Shape]) -> None:
        dense = 4 * sum(math.prod(shape) for shape in shapes)
        self.bytes = {name: nbytes(codec, shapes) / max(dense, 1) for name, codec in CODECS.items()}
        """Length of a message of each codec, relative to float32."""
        self.alone = ""
        """Why ranks are not compared, if they are not."""
        self.values: dict[str, list[float]] = {}
        """All values of each metric."""
        self._last: Tensor | None = None

    def add(self, **found: float) -> dict[str, float]:
        """Add values of metrics, and return them by the names that are logged."""
        for name, value in found.items():
            self.values.setdefault(name, []).append(value)
        return {f"gradients/{name}": value for name, value in found.items()}

    def measured(self, measure: GradientMeasure) -> dict[str, float]:
        """Add what one rank has measured, and return it as metrics; nothing without finite gradients."""
        kept = measure.kept() if math.isfinite(sum(map(float, measure.energies.values()))) else {}
        if not kept:
            return {}
        found = {f"kept/{name}": value for name, value in kept.items()}
        norms = [float(measure.energies[name]) for name in reversed(measure.energies) if name in measure.leading]
        found["slope"] = slope(norms)
        found["depth"] = len(norms)
        for name in sorted(measure.leading, key=lambda name: -measure.shapes[name].numel())[:MATRICES]:
            found[f"rank/{name}"] = energy_rank(float(measure.energies[name]), measure.leading[name].tolist(), KEPT)
        return self.add(**found)

    def compared(self, sketches: Tensor) -> dict[str, float]:
        """Add a comparison of ranks, and return it as metrics.

        Args:
            sketches: One row per rank.
        """
        if not (sketches.isfinite().all() and sketches.any(1).all()):
            return {}  # an overflow of fp16, or a rank without gradients
        found = {"negative_cosines": negative_cosines(sketches)}
        if self._last is not None:
            found["lasting_difference"] = lasting_difference(self._last, sketches)
        self._last = sketches
        return self.add(**found)

    def text(self) -> str:
        """A table of codecs, and advice in words."""
        means = {name: fmean(values) for name, values in self.values.items()}
        if "slope" not in means:
            return "GradientReport: no gradients were measured"
        return "\n".join([*self._codecs(means), *_ranks(means), self._method(), *_depth(means), *_curvature(means)])

    def _codecs(self, means: dict[str, float]) -> list[str]:
        enough = [name for name in CODECS if means[f"kept/{name}"] >= KEPT]
        low = next((name for name in LOW_RANK if name in enough), "low_rank_32")
        lines = ["codec             energy kept    bytes"]
        for name in dict.fromkeys([*FLAT, "low_rank_4", low]):
            lines.append(f"{CODECS[name]!r:<18}{_percent(means[f'kept/{name}']):>11}{_percent(self.bytes[name]):>9}")
        if enough:
            best = min(enough, key=lambda name: self.bytes[name])
            lines.append(f"codec: {CODECS[best]!r} sends least of those that keep {_percent(KEPT, 0)}")
        return lines

    def _method(self) -> str:
        if self.alone:
            return f"method: ranks were not compared, {self.alone}"
        values = self.values.get("lasting_difference", [])
        if len(values) < 3:
            return (
                f"method: ranks were compared {len(values)} times, which is too few to tell whether their data differ"
            )
        lasts, error = fmean(values), stdev(values) / math.sqrt(len(values))
        found = f"{_percent(max(0.0, lasts), 0)} of the difference between ranks lasts"
        if lasts < LASTING:
            return f"method: {found}, the rest is noise of batches: local_sgd, diloco and gossip need no correction"
        if lasts < 2 * error:
            return f"method: {found}, plus or minus {_percent(2 * error, 0)}: measure more often to tell whether their data differ"
        return f"method: {found}, because their data differ: prefer scaffold to local_sgd, gradient_tracking to gossip"


def _percent(share: float, digits: int = 1) -> str:
    return f"{100 * share:.{digits}f} %"


def _ranks(means: dict[str, float]) -> list[str]:
    ranks = [math.ceil(value) for name, value in means.items() if name.startswith("rank/")]
    if not ranks:
        return []
    least, most = min(ranks), max(ranks)
    text = f"{least} to {most}" if most > least else str(least)
    return [f"rank: LowRank needs rank {text} to keep {_percent(KEPT, 0)} of a matrix"]


def _depth(means: dict[str, float]) -> list[str]:
    change = means["slope"] * (means["depth"] - 1)
    if abs(change) < math.log(DEPTH):
        return []
    small = "first" if change > 0 else "last"
    return [
        f"depth: the {small} matrix has gradients {math.exp(abs(change)):.0f} times smaller than the other end: normalize layers; "
        "TopK would hardly send them"
    ]


def _curvature(means: dict[str, float]) -> list[str]:
    if "curvature" not in means:
        return []
    found, bound = f"curvature: {means['curvature']:.3g}", means.get("curvature_bound")
    if bound is None:
        return [f"{found}; the bound of the learning rate is known for SGD only"]
    end = ": do not increase the learning rate or sync_every" if means["curvature"] >= EDGE * bound else ""
    return [f"{found}, and SGD is stable up to {bound:.3g}{end}"]
