"""GRASS: data parallel training that sends the few gradient rows it trains."""

from __future__ import annotations

from lightning_dopt.compress import GrassRows
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.what import Gradients


@method_options
def grass(rank: int = 128, every: int = 200, dense: str = "") -> Plan:
    """GRASS: data parallel pre-training that updates and sends a few rows of each gradient matrix.

    The module's optimizer must be :class:`~lightning_dopt.optim.Grass` with the same ``rank`` and ``every``. The result is that of
    this optimizer with complete gradients.

    Args:
        rank: Number of rows of each matrix, or of columns if it is tall.
        every: Steps between selections of rows, in which complete gradients are sent.
        dense: Pattern on the names of parameters that get plain AdamW and complete gradients, such as ``"*embed*"``. Put them into
            a parameter group with a large ``rank``.

    Raises:
        ValueError: an option out of range; when training starts, another optimizer.

    Source: Muhamed et al., "Grass: Compute Efficient Low-Memory LLM Training with Structured Sparse Gradients",
    arXiv 2406.17660.
    """
    if not dense:
        return Plan([Sync(what="gradients", codec=GrassRows(rank, every))])
    return Plan([Sync(what=Gradients(f"!{dense}"), codec=GrassRows(rank, every)), Sync(what=Gradients(dense))])
