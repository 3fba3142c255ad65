"""Byzantine-robust aggregation: trimmed mean, median and centered clipping."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.products import matmul
from lightning_dopt.combine.base import Combine, Decode, SyncLike
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.errors import RefusalError


class Robust(Combine):
    """Base class of robust rules, which tolerate arbitrary messages from a minority of the ranks.

    They use each message, including this rank's own, with equal weight. Ranks with the same messages get the same result. The
    mean over the ranks is not preserved, and on heterogeneous data the result is biased even without faulty ranks. Needs one
    uncompressed copy per message.
    """

    linear = False
    partial = True

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if getattr(sync.codec, "needs_sum", False):
            compressor, memory = as_compressor(sync.codec)
            other = "Identity()" if memory is not None and memory.codes_values else f"ErrorFeedback({compressor!r})"
            raise RefusalError(
                f"Sync(codec={sync.codec!r}, combine={self!r}): this memory needs a weighted sum; use codec={other}"
            )

    def __call__(self, messages: Sequence[tuple[float, Decode]], out: Tensor) -> None:
        """See :class:`Combine`."""
        stack = torch.zeros((len(messages), *out.shape), dtype=out.dtype, device=out.device)
        for row, (_, decode) in zip(stack, messages, strict=True):
            decode(row, 1.0)
        self.reduce(stack, out)

    @abstractmethod
    def reduce(self, stack: Tensor, out: Tensor) -> None:
        """Combine the rows of ``stack``, which may be overwritten, into ``out``."""


class Trimmed(Robust):
    """Trimmed mean: the mean of each coordinate without the largest and smallest values.

    Args:
        share: Fraction of the messages removed at each end, rounded up, in [0, 0.5]; 0.5 is the median.

    Source: Yin et al., "Byzantine-Robust Distributed Learning", arXiv 1803.01498, definition 2.
    """

    def __init__(self, share: float = 0.25) -> None:
        self.share = check_float("Trimmed", "share", share, 0.0, 0.5)

    def reduce(self, stack: Tensor, out: Tensor) -> None:
        """See :class:`Robust`."""
        size = len(stack)
        cut = min(math.ceil(self.share * size), (size - 1) // 2)
        torch.mean(stack.sort(dim=0).values[cut : size - cut], dim=0, out=out)


class Median(Robust):
    """Median of each coordinate over all messages; the mean of the two middle values for an even number of messages."""

    def reduce(self, stack: Tensor, out: Tensor) -> None:
        """See :class:`Robust`."""
        _median(stack, out)


class Clipped(Robust):
    """Centered clipping: ``c + mean_j clip(m_j - c)`` with the coordinate-wise median ``c``.

    Differences with a norm above the median norm are scaled down to it. Correct messages are changed little, so the bias on
    heterogeneous data is smaller than that of a median. A faulty message cannot change the result more than a typical one.

    Source: Karimireddy et al., arXiv 2012.10333. The paper clips around the previous result with a radius set by the user; here the
    center is the median, and the radius is computed from the messages.
    """

    def reduce(self, stack: Tensor, out: Tensor) -> None:
        """See :class:`Robust`."""
        _median(stack, out)
        stack -= out
        wide = torch.promote_types(stack.dtype, torch.float32)
        lengths = stack.flatten(1).norm(dim=1, dtype=wide).nan_to_num_(torch.inf, torch.inf)
        radius = lengths.median()
        shorter = torch.where(lengths > radius, radius / lengths, 1.0).to(stack.dtype)
        stack.flatten(1).masked_fill_(lengths.isinf().unsqueeze(1), 0.0)  # avoids inf * 0 = nan
        out += matmul(shorter[None] / len(stack), stack.flatten(1)).view_as(out)


def _median(stack: Tensor, out: Tensor) -> None:
    ordered = stack.sort(dim=0).values
    low, high = ordered[(len(stack) - 1) // 2], ordered[len(stack) // 2]
    out.copy_(low).add_(high).mul_(0.5)
