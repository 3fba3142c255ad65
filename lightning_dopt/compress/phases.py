"""Change the compressor during training, for example to warm up a ratio or to start uncompressed."""

from __future__ import annotations

from collections.abc import Sequence

from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt.compress.base import Compressor, Rounds, Shape, Share
from lightning_dopt.errors import RefusalError


class Phases(Compressor):
    """Uses one compressor after another: ``codecs[k]`` for ``lengths[k]`` rounds, then the last one for good.

    ``Phases([TopK(0.25), TopK(0.05), TopK(0.01)], [500, 500])`` lowers a ratio in steps, ``Phases([Identity(), LowRank(4)],
    [1000])`` is uncompressed at first. A round is one send of the sync. All ranks count the same rounds, so they change
    in the same one. A message in flight is decoded by the compressor that encoded it, and the memory around it is kept.

    Sizes and constants are those of the last compressor.

    Args:
        codecs: at least one compressor; none of them adaptive.
        lengths: number of rounds for each compressor but the last, at least 1.

    Raises:
        ValueError: ``codecs`` are not all compressors, or ``lengths`` has not one number for each but the last.
    """

    adaptive = True

    def __init__(self, codecs: Sequence[Compressor], lengths: Sequence[int]) -> None:
        self.codecs = list(codecs)
        if not self.codecs or not all(isinstance(c, Compressor) and not c.adaptive for c in self.codecs):
            raise RefusalError(f"Phases(codecs={self.codecs!r}): must be compressors without phases or budgets")
        self.lengths = [check_int("Phases", "lengths", length, 1) for length in lengths]
        if len(self.lengths) != len(self.codecs) - 1:
            raise RefusalError(
                f"Phases(lengths={self.lengths!r}): must have {len(self.codecs) - 1} numbers, one less than codecs"
            )

    def phase(self, round_: int) -> int:
        """Index of the compressor for a round, counted from 0."""
        for k, length in enumerate(self.lengths):
            if round_ < length:
                return k
            round_ -= length
        return len(self.lengths)

    @property
    def last(self) -> Compressor:
        """The last compressor, used after all phases."""
        return self.codecs[-1]

    @property
    def linear(self) -> bool:  # type: ignore[override]
        """See :class:`Compressor`."""
        return self.last.linear

    @property
    def rounds_sums(self) -> bool:  # type: ignore[override]
        """See :class:`Compressor`."""
        return self.last.rounds_sums

    @property
    def private(self) -> bool:  # type: ignore[override]
        """See :class:`Compressor`."""
        return self.last.private

    @property
    def layerwise(self) -> bool:  # type: ignore[override]
        """Whether any of the compressors is layerwise."""
        return any(codec.layerwise for codec in self.codecs)

    def parts(self, shapes: Sequence[Shape]) -> list[Share]:
        """Parts of the last compressor."""
        return self.last.parts(shapes)

    def payload_bytes(self, shape: Shape) -> int:
        """Message length of the last compressor."""
        return self.last.payload_bytes(shape)

    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """Encode with the last compressor."""
        return self.last.encode(x, seed)

    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """Decode with the last compressor."""
        self.last.decode_add(payload, out, weight, seed)

    def contraction(self, shape: Shape) -> float | None:
        """Constant of the last compressor."""
        return self.last.contraction(shape)

    def variance(self, shape: Shape) -> float | None:
        """Variance of the last compressor."""
        return self.last.variance(shape)

    def rounds(self, x: Tensor, state: dict[str, Tensor], seed: int, size: int) -> Rounds:
        """Sums of the last compressor."""
        return self.last.rounds(x, state, seed, size)
