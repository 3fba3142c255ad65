"""Majority vote on the sign of each coordinate."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor
from torch.nn.functional import hardshrink

from lightning_dopt.combine.base import Combine, Decode, SyncLike
from lightning_dopt.compress import TernGrad
from lightning_dopt.errors import RefusalError


class MajorityVote(Combine):
    """Majority vote: ``sign(sum_j W[i, j] sign(m_j))`` for each coordinate, which is +1, -1, or 0 for a tie.

    The optimizer gets signs only. All ranks have the same influence for any size of their gradients, and a minority of faulty
    ranks cannot change a clear majority. With ``codec=Sign(block=...)`` messages take 1 bit per element; zeros then count as
    +1, and the scales of ``Sign`` have no effect. The result has no scale, so it is for gradients only, with a learning rate
    chosen for signs. Needs one uncompressed copy of a message.

    Source: Bernstein et al., "signSGD with Majority Vote is Communication Efficient And Fault Tolerant", ICLR 2019,
    algorithm 1. The paper does not define ties; here they give 0.
    """

    linear = False
    results = TernGrad(4096)
    """Sends -1, 0 and 1 without loss in 1.6 bits, so that ties stay zero."""

    def check(self, sync: SyncLike) -> None:
        """See :meth:`Combine.check`."""
        if getattr(sync.codec, "needs_sum", False):
            raise RefusalError(f"Sync(codec={sync.codec!r}, combine={self!r}): this memory needs a weighted sum")
        if sync.what.slot != "gradients":
            raise RefusalError(
                f"Sync(what={sync.what!r}, combine={self!r}): the result has signs only, use what='gradients'"
            )

    def __call__(self, messages: Sequence[tuple[float, Decode]], out: Tensor) -> None:
        """See :class:`Combine`."""
        sign = torch.zeros_like(out)
        for weight, decode in messages:
            decode(sign.zero_(), 1.0)
            out.add_(sign.sign_(), alpha=weight)
        # With weights such as 1/6 the sum of a tie is zero only up to rounding.
        slack = len(messages) * torch.finfo(out.dtype).eps * sum(abs(weight) for weight, _ in messages)
        torch.sign(hardshrink(out, slack), out=out)
