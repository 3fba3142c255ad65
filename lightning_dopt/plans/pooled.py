"""The rounds of ``slow_link`` for machines with different classes: they send gradients, and take no local steps."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress.base import Codec
from lightning_dopt.outer import Pooled
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.slow_link import slow_link


@method_options
def pooled(
    sync_every: int | Literal["adaptive"] = "adaptive",
    *,
    lr: float | None = None,
    fragments: int | None = None,
    overlap: int | None = None,
    bits: int | None = None,
    codec: OrName[Codec] | None = None,
    within: int = 1,
) -> Plan:
    """For machines with different classes behind a slow link: one shared step for the gradients of each round.

    The weights stand still during a round, and each machine sends its mean gradient. The mean of these is the gradient of the
    pooled data, however they are divided. :class:`~lightning_dopt.outer.Pooled` steps along it, in place of your optimizer.
    With equal data, or in rounds of more than 16 steps, :func:`slow_link` is usually better.

    Args:
        sync_every: Optimizer steps of a round. ``"adaptive"`` follows the link, and always sends four bits.
        lr: The peak learning rate, in the units of Adam. ``None`` takes that of your optimizer, which must be a variant of Adam.
        fragments: See :func:`slow_link`.
        overlap: See :func:`slow_link`.
        bits: Bits per parameter, 4 or 1; ``None`` means 4. One bit adds the vectors and rank-2 factors, and fixes the rounds.
        codec: Compresses the messages, instead of ``bits``.
        within: See :func:`slow_link`.

    Raises:
        ValueError: an option out of range.

    Source: Woodworth et al., "Minibatch vs Local SGD for Heterogeneous Distributed Learning", arXiv 2006.04735, with Muon.
    """
    return slow_link(
        sync_every, fragments=fragments, overlap=overlap, bits=bits, codec=codec, within=within, outer=Pooled(lr)
    )
