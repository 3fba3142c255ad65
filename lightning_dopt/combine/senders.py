"""Mean of sparse messages in which an element counts for the ranks that have sent it."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt.combine.base import Combine, Decode, SyncLike
from lightning_dopt.errors import RefusalError


class MeanOfSenders(Combine):
    """For each coefficient of a sparse message, the mean over the ranks that have sent it.

    A plain mean divides by the number of ranks, so a coefficient that one of eight ranks sends counts an eighth. The coefficients
    are those of the codec, such as :class:`~lightning_dopt.compress.DCTTopK`; for ``TopK`` they are the elements. All messages
    have equal weight.

    Source: Peng, Quesnelle, Kingma, "DeMo: Decoupled Momentum Optimization", arXiv 2411.19870, and its authors' code.
    """

    linear = False
    by_coefficient = True
    partial = True

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if sync.codec.needs_sum or sync.codec.codes_values:
            raise RefusalError(
                f"Sync(codec={sync.codec!r}, combine={self!r}): this memory needs a weighted sum, use ErrorFeedback"
            )

    def __call__(self, messages: Sequence[tuple[float, Decode]], out: Tensor) -> None:
        """See :class:`Combine`."""
        one, senders = torch.zeros_like(out), torch.zeros_like(out)
        for _, decode in messages:
            decode(one.zero_(), 1.0)
            out.add_(one)
            senders.add_(one.ne_(0))
        out.div_(senders.clamp_(min=1.0))
