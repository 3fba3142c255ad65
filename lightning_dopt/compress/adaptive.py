"""The codec of ``adaptive_ddp``, which the engine replaces by the rung that fits the link."""

from __future__ import annotations

from collections.abc import Sequence

from lightning_dopt.compress.base import Shape, Share
from lightning_dopt.compress.quantize import Int8


class Adaptive(Int8):
    """Gradients in eight bits, in four bits, or as low-rank factors in four bits, as the measured time of a step demands.

    A run begins with ``Int8()``, and the sizes and constants of this object are those of that codec. It needs the plan
    ``compressed_ddp``, on fixed ranks that all take each step.
    """

    adaptive = True
    layerwise = True

    def __init__(self) -> None:
        super().__init__()

    def parts(self, shapes: Sequence[Shape]) -> list[Share]:
        """Those of the first rung."""
        return Int8().parts(shapes)
