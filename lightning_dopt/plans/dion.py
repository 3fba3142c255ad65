"""Dion: orthonormalized steps of matrices from thin factors of their momentum."""

from __future__ import annotations

from lightning_dopt.compress import DenseBelow, LowRank
from lightning_dopt.compress.memory import DecoupledMomentum
from lightning_dopt.corrections import ClipLocal, MatrixStep
from lightning_dopt.corrections.matrix_step import Scale
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.what import Gradients

_ALWAYS = 1e-9
"""Smallest ratio of compression: every matrix is sent as factors, since its step is made of them."""


@method_options
def dion(
    rank: int = 16,
    momentum: float = 0.95,
    dense: str = "*embed*|*wte*|*wpe*|*head.*",
    scale: Scale = "adamw",
    clip: float | None = None,
    *,
    transpose: bool = False,
) -> Plan:
    """Dion: matrices move along nearly orthonormal directions, as with Muon, of which ranks sum thin factors only.

    Use it for transformers with wide layers over slow links: a rank sends ``4 rank (rows + columns)`` bytes for a matrix, summed by
    an all-reduce, whatever the number of ranks. Vectors, embeddings and the output layer send whole gradients, and the module\'s
    optimizer trains them, usually AdamW. Its learning rate, schedule and weight decay are used for all parameters.

    The authors' code is ``dion(scale="spectral", transpose=True)``. Of the two factors of a step one is orthonormal, and the other
    has columns of length 1. They make the longer one orthonormal; by default it is the one of the rows. For a matrix with fewer
    rows than columns the steps then differ in direction, by about a third. Their length is the same, so learning rates carry over.

    Args:
        rank: Rank of the factors; the authors use a sixteenth to all of the smaller side.
        momentum: Momentum of matrices in [0, 1); each rank has its own.
        dense: Pattern on names of the parameters that the module\'s optimizer trains, besides vectors. ``"a|b"`` means both.
            A strategy of replicas adds the module's embeddings and its output layer, whatever their names, unless it is empty.
        scale: ``"adamw"``: learning rates as for AdamW. ``"spectral"``: as published, with learning rates near 0.01.
        clip: Largest L2 norm of each rank\'s gradient; ``None`` does not clip.
        transpose: Factor the transpose of matrices with fewer rows than columns, as the authors' code does.

    Raises:
        ValueError: an option out of range.

    Source: Ahn et al., "Dion: Distributed Orthonormalized Updates", arXiv 2504.05295.
    """
    thin = DecoupledMomentum(DenseBelow(LowRank(rank, _ALWAYS, unit=True, transpose=transpose), 0), momentum)
    hidden = f"!{dense}" if dense else "*"
    syncs = [Sync(what=Gradients(hidden), codec=thin)]
    if dense:
        syncs.append(Sync(what=Gradients(dense, optional=True)))
    return Plan(syncs, [*([] if clip is None else [ClipLocal(clip)]), MatrixStep(hidden, scale)])
