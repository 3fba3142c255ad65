"""FISH mask: local SGD on a small, fixed set of elements."""

from __future__ import annotations

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress.base import Codec
from lightning_dopt.corrections import FisherMask
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import After, Either, Every, Until


@method_options
def fish_mask(
    ratio: float = 0.005,
    batches: int = 256,
    sync_every: int = 100,
    refresh: int = 10,
    codec: OrName[Codec] | None = None,
    always: str | None = None,
) -> Plan:
    """FISH mask: local SGD that trains and averages only the elements with the largest Fisher information.

    Use it to fine-tune a pre-trained model with little communication.

    Args:
        ratio: Fraction of the elements that is trained, in (0, 1].
        batches: Steps at the start that only estimate the Fisher information and do not train.
        sync_every: Optimizer steps between averages.
        refresh: Number of averages after which the elements are selected again; 0 selects them once.
        codec: Compresses the selected elements; ``None`` sends floats uncompressed.
        always: Pattern on the names of parameters that are always trained, such as a new classifier.

    Raises:
        ValueError: an option out of range.

    Source: Sung, Nair, Raffel, "Training Neural Networks with Fixed Sparse Masks", arXiv 2111.09839.
    """
    check_int("fish_mask", "batches", batches, 1)
    check_int("fish_mask", "sync_every", sync_every, 1)
    check_int("fish_mask", "refresh", refresh, 0)
    first = Until(batches, Every(batches))
    when = Either(first, After(batches, Every(refresh * sync_every))) if refresh else first
    syncs = [Sync(After(batches, Every(sync_every)), codec=codec), Sync(when, "tracker")]
    return Plan(syncs, [FisherMask(ratio, always)])
