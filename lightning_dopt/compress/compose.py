"""Combine two compressors: the second compresses the values that the first one sends."""

from __future__ import annotations

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.compress._wire import as_bytes, check_length, section
from lightning_dopt.compress.base import Compressor, Shape
from lightning_dopt.errors import RefusalError


class Compose(Compressor):
    """``Compose(TopK(0.01), Int8())``: the first compressor selects positions, the second encodes the values.

    The first must set all other coefficients of an orthonormal basis to zero (:meth:`Compressor.values_at`), as
    :class:`TopK`, :class:`BlockTopK`, :class:`Threshold` and :class:`DCTTopK` do. The second gets the values as one vector, in the
    order of the message. The message is that of the first without its ``4 k`` bytes of values, followed by that of the second.

    With ``v`` the values kept, the error is ``||x||^2 - ||v||^2 + ||C2(v) - v||^2``, so the composition is a contraction with
    the product of both constants. An unbiased second compressor with ``omega >= 1`` could add more error than it saves. Its
    values are scaled by ``1 / (1 + omega)``, which is also its constant then.

    Args:
        first: selects the elements.
        second: encodes their values; any compressor of vectors.

    Raises:
        ValueError: ``first`` or ``second`` is not a suitable compressor.
    """

    def __init__(self, first: Compressor, second: Compressor) -> None:
        if not isinstance(first, Compressor) or first.values_at((1,)) is None:
            raise RefusalError(
                f"Compose(first={first!r}): must be a compressor that selects elements: TopK, BlockTopK, Threshold or DCTTopK"
            )
        if not isinstance(second, Compressor) or second.adaptive:
            raise RefusalError(
                f"Compose(second={second!r}): must be a compressor; memories, phases and budgets go around Compose"
            )
        self.first = first
        self.second = second

    @property
    def private(self) -> bool:  # type: ignore[override]
        """Whether either compressor rounds stochastically."""
        return self.first.private or self.second.private

    @property
    def layerwise(self) -> bool:  # type: ignore[override]
        """Whether the first needs single tensors in their own shape."""
        return self.first.layerwise

    def stacked(self) -> Compressor | None:
        """See :meth:`Compressor.stacked`."""
        first = self.first.stacked()
        return first and Compose(first, self.second)

    def payload_bytes(self, shape: Shape) -> int:
        """Bytes of the first without its values, plus bytes of the second."""
        _, count = self._values(shape)
        return self.first.payload_bytes(shape) - 4 * count + self.second.payload_bytes((count,))

    def contraction(self, shape: Shape) -> float | None:
        """``delta_1 delta_2``, or ``delta_1 / (1 + omega_2)``; ``None`` if a constant is unknown."""
        delta, (_, count) = self.first.contraction(shape), self._values(shape)
        omega, inner = self.second.variance((count,)), self.second.contraction((count,))
        if inner is None and omega is not None:
            inner = 1.0 / (1.0 + omega)
        return None if delta is None or inner is None else delta * inner

    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """The first compressor's message without its values, then the second's."""
        message, (start, count) = self.first.encode(x, seed), self._values(x.shape)
        values = section(message, start, count, torch.float32)
        packed = self.second.encode(values, key(seed, 1))
        return torch.cat([message[:start], message[start + 4 * count :], packed])

    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """See :meth:`Compressor.decode_add`.

        Raises:
            ValueError: the length of the message does not fit the shape of ``out``, or the message is damaged.
        """
        self.first.decode_add(self._unpacked(payload, out.shape, seed), out, weight, seed)

    def coefficients(self, payload: Tensor, shape: Shape, dtype: torch.dtype, seed: int = 0) -> Tensor:
        """Coefficients of the first compressor."""
        return self.first.coefficients(self._unpacked(payload, shape, seed), shape, dtype, seed)

    def add_coefficients(self, coefficients: Tensor, out: Tensor) -> None:
        """See :meth:`Compressor.add_coefficients`."""
        self.first.add_coefficients(coefficients, out)

    def _unpacked(self, payload: Tensor, shape: Shape, seed: int) -> Tensor:
        """The message of the first compressor."""
        check_length(self, payload, shape)
        start, count = self._values(shape)
        rest = self.first.payload_bytes(shape) - 4 * count
        values = torch.zeros(count, dtype=torch.float32, device=payload.device)
        self.second.decode_add(payload[rest:], values, self._scale(count), key(seed, 1))
        return torch.cat([payload[:start], as_bytes(values), payload[start:rest]])

    def values_at(self, shape: Shape) -> tuple[int, int] | None:
        """Location of the second compressor's values, if it has any."""
        _, count = self._values(shape)
        inner = self.second.values_at((count,))
        return inner and (self.first.payload_bytes(shape) - 4 * count + inner[0], inner[1])

    def floats_at(self, shape: Shape) -> tuple[int, int] | None:
        """Location of the second compressor's scales or values, if it has any."""
        _, count = self._values(shape)
        inner = self.second.floats_at((count,))
        return inner and (self.first.payload_bytes(shape) - 4 * count + inner[0], inner[1])

    def _values(self, shape: Shape) -> tuple[int, int]:
        place = self.first.values_at(shape)
        assert place is not None
        return place

    def _scale(self, count: int) -> float:
        omega = self.second.variance((count,))
        return 1.0 if omega is None or self.second.contraction((count,)) is not None else 1.0 / (1.0 + omega)
