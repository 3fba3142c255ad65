"""MuLoCo: DiLoCo with Muon as the inner optimizer."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Int4
from lightning_dopt.compress.base import Codec
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.diloco import diloco


@method_options
def muloco(
    sync_every: int = 30,
    outer_lr: float = 0.9,
    outer_momentum: float = 0.8,
    codec: OrName[Codec] | None = None,
) -> Plan:
    """MuLoCo: DiLoCo for Muon as the inner optimizer, with 4-bit messages.

    Use it instead of :func:`diloco` if Muon suits the model. Changes made by Muon lose less when they are averaged over many ranks
    or compressed.

    The plan is :func:`diloco` with other defaults; Muon comes from the module. ``torch.optim.Muon``, in torch since 2.9, takes
    matrices only. The paper trains embeddings, the output layer and vectors with AdamW.
    :class:`~lightning_dopt.optim.Combined` makes one optimizer of both.

    Args:
        sync_every: Optimizer steps per round (H).
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0. With a single rank the authors use 0.6 and a learning rate of
            0.7.
        codec: Compresses the messages; ``None`` means ``ErrorFeedback(Int4())``, in the paper as good as uncompressed.
            ``ErrorFeedback(Sign(bits=2))`` sends half as much.

    Raises:
        ValueError: an option out of range.

    Source: Thérien et al., "MuLoCo: Muon is a practical inner optimizer for DiLoCo", arXiv 2505.23725; defaults of the authors'
    configuration for 2 ranks.
    """
    codec = codec if codec is not None else ErrorFeedback(Int4())
    return diloco(sync_every, outer_lr, outer_momentum, nesterov=outer_momentum > 0, codec=codec)
