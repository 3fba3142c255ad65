"""Weighted objectives by weighted local losses and a doubly stochastic mixing matrix (Strategy I)."""

from __future__ import annotations

from collections.abc import Collection

from torch.optim import Optimizer

from lightning_dopt.corrections.base import BoundCorrection, Context, Correction, PlanLike
from lightning_dopt.errors import RefusalError
from lightning_dopt.topology.node_weights import FROM_DATA, Counts, check_ranks, checked_shares

SCALE_FREE = frozenset(
    "Adam AdamW Adamax NAdam RAdam SparseAdam AdaBelief Adagrad Adadelta RMSprop Rprop Adafactor Lion SignSGD Signum "
    "NormalizedSGD LAMB LARS Muon Shampoo SOAP Sophia".lower().split()
)
"""Scale-invariant optimizers, in lower case: their steps (almost) do not change if all gradients are multiplied by a constant."""


class LossWeights(Correction):
    """Multiplies the gradients of rank ``i`` by ``n lambda_i``, which is the same as weighting its loss (Strategy I).

    With a topology that preserves the plain mean, training minimizes ``sum_i lambda_i f_i``. The weights are applied before
    anything else uses the gradients: other corrections, messages, clipping, the optimizer. Scale-invariant optimizers (Adam,
    sign methods) and clipping therefore cancel the weights without an error, see :func:`warn_if_scale_free`. A
    :class:`~lightning_dopt.topology.NodeWeighted` topology without this correction (Strategy II) preserves them. The effective
    learning rate of rank ``i`` is ``n lambda_i lr``, which must be small enough for the rank with the largest weight.

    Args:
        shares: Weights ``lambda``, one positive number per rank, summing to one.
        counts: Instead of ``shares``, one positive integer per rank, such as its number of samples. ``"data"`` lets the
            strategy count them when a fit starts.

    Raises:
        ValueError: not exactly one of ``shares`` and ``counts``, or values that are not allowed; another correction before this
            one; a world size other than the number of weights; a topology that already weights ranks unequally.

    Source: the baseline of Liu et al., "Row-Stochastic Matrices Can Provably Outperform Doubly Stochastic Matrices in
    Decentralized Learning", arXiv 2511.19513.
    """

    tolerates_loss = True

    def __init__(self, shares: list[float] | None = None, counts: Counts = None) -> None:
        self._weigh(shares, counts)

    def _weigh(self, shares: list[float] | None, counts: Counts) -> None:
        if counts != FROM_DATA or shares is not None:
            checked_shares("LossWeights", shares, counts)
        self.shares = None if shares is None else list(shares)
        self.counts: Counts = counts if counts is None or isinstance(counts, str) else list(counts)

    def check(self, plan: PlanLike) -> None:
        """See :meth:`Correction.check`."""
        if sum(isinstance(c, LossWeights) for c in plan.corrections) > 1:
            raise RefusalError("LossWeights: given twice, use one")
        if plan.corrections[0] != self:
            raise RefusalError("LossWeights: must be the first correction, so that the others use weighted gradients")

    def check_size(self, plan: PlanLike, n: int) -> None:
        """See :meth:`Correction.check_size`."""
        if self.counts != FROM_DATA:
            given = checked_shares("LossWeights", self.shares, self.counts)
            check_ranks("LossWeights", "shares" if self.shares is not None else "counts", len(given), n)
        for sync in plan:
            if sync.what.slot in ("parameters", "gradients") and not sync.topology.column_stochastic(n):
                raise RefusalError(
                    f"LossWeights: {sync.topology!r} already weights ranks unequally, so weights would count twice; use a doubly "
                    "stochastic topology, or no LossWeights"
                )

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        share = checked_shares("LossWeights", self.shares, self.counts)[context.rank]
        return _BoundLossWeights(share * context.size, context)


class _BoundLossWeights(BoundCorrection):
    def __init__(self, factor: float, context: Context) -> None:
        self.factor, self.parameters = factor, context.parameters

    def on_backward(self, names: Collection[str]) -> None:
        if self.factor == 1.0:
            return
        for name in names:
            gradient = self.parameters[name].grad
            if gradient is not None:
                gradient.mul_(self.factor)


def warn_if_scale_free(optimizer: Optimizer, clip: float | None = None) -> str | None:
    """Return a warning if the optimizer or gradient clipping cancels the weights of the losses, else ``None``.

    Args:
        optimizer: The inner optimizer, recognized by the name of its class or of a base class.
        clip: Largest norm or value of the gradients; ``None`` or 0 without clipping.
    """
    names = [cls.__name__ for cls in type(optimizer).__mro__]
    reason = next((f"{name} is scale-invariant" for name in names if name.lower() in SCALE_FREE), None)
    if reason is None and clip:
        reason = f"clipping to {clip:g} also clips weighted gradients"
    if reason is None:
        return None
    return (
        f"LossWeights: {reason}, so the weights would be lost; "
        "use a NodeWeighted topology instead, which preserves them"
    )
