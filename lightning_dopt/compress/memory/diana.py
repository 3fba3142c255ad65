"""DIANA: unbiased compression of differences to a learned shift."""

from __future__ import annotations

from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt.compress.base import Compressor, Shape
from lightning_dopt.compress.dense_below import DenseBelow
from lightning_dopt.compress.memory.base import Memory, mixed_only
from lightning_dopt.errors import RefusalError


class DIANA(Memory):
    """``c = C(s - h)``, result ``H + mean c``, then ``h <- h + alpha c`` and ``H <- H + alpha mean c``.

    The result is an unbiased estimate of the mean signal, unlike that of :class:`EF21`. As ``h`` converges to the signal,
    the noise of the compressor vanishes: with full gradients it is exact on heterogeneous data at a constant learning rate.

    Args:
        codec: an unbiased compressor, such as ``RandK``, ``Int8(stochastic=True)`` or ``QSGD``.
        alpha: step size of the shift, in (0, 1]; ``None`` means ``1 / (1 + omega)`` with the variance
            ``omega`` of the codec.

    Raises:
        ValueError: ``codec`` is not an unbiased compressor, or ``alpha`` outside (0, 1].

    Source: Mishchenko, Gorbunov, Takac, Richtarik, "Distributed Learning with Compressed Gradient Differences",
    arXiv 1901.09269.
    """

    keys = ("own", "mean")
    needs_sum = True

    def __init__(self, codec: Compressor, alpha: float | None = None) -> None:
        super().__init__(codec)
        self.alpha = None if alpha is None else check_float("DIANA", "alpha", alpha, 0.0, 1.0, open_low=True)
        if codec.variance((4096,)) is None:
            raise RefusalError(
                f"DIANA(codec={codec!r}): must be unbiased, such as RandK(...) or Int8(stochastic=True); for others use EF21"
            )

    def share(self, shape: Shape) -> float:
        """``alpha`` as a number, for signals of this shape; only compressed tensors determine it, not uncompressed ones."""
        noisy = self.codec.codec if isinstance(self.codec, DenseBelow) else self.codec
        return self.alpha if self.alpha is not None else 1.0 / (1.0 + (noisy.variance(shape) or 0.0))

    def scale(self, shape: Shape, codec: Compressor | None = None) -> float:
        """1: messages stay unbiased."""
        return 1.0

    def load(self, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``s - h``."""
        return signal - state["own"]

    def sent(self, own: Tensor, state: dict[str, Tensor]) -> None:
        """``h <- h + alpha c``."""
        state["own"].add_(own, alpha=self.share(own.shape))

    @mixed_only
    def received(self, mixed: Tensor, own: Tensor, signal: Tensor, state: dict[str, Tensor]) -> Tensor:
        """``H + mixed``; ``H <- H + alpha mixed``."""
        alpha, mean = self.share(mixed.shape), state["mean"]
        mean.add_(mixed, alpha=alpha)
        return mixed.mul_(1.0 - alpha).add_(mean)
