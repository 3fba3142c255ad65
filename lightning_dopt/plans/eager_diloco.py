"""DiLoCo with communication that overlaps a whole round: eager and delayed outer updates."""

from __future__ import annotations

from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Identity
from lightning_dopt.compress.base import Codec
from lightning_dopt.plan import Plan
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.streaming_diloco import fragmented, outer_optimizer
from lightning_dopt.sync.apply import OneRound
from lightning_dopt.sync.what import Pattern
from lightning_dopt.topology import Complete


@method_options
def eager_diloco(
    sync_every: int = 30,
    outer_lr: float = 0.4,
    outer_momentum: float = 0.9,
    fragments: int = 1,
    pattern: Pattern = "strided",
    codec: OrName[Codec] | None = None,
) -> Plan:
    """DiLoCo with eager updates: each rank applies its own change at once, and those of the other ranks one round later.

    Use it if a round of :func:`diloco` waits too long for communication: here a message may take a whole round. The outer
    optimizer gets ``m / n + D - m_previous / n``: this rank's new change, plus the mean of the previous round without the part
    that was already applied. Replicas differ in proportion to the outer learning rate, and the difference does not grow. With one
    rank this is DiLoCo. At the end of training the last mean is applied, and the eager parts are removed.

    Args:
        sync_every: Optimizer steps per round (H). A message has that long to arrive.
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0. It must be smaller for more ranks: with 0.9, if every round
            converges, ``outer_lr`` must be below 0.77, 0.42, 0.32 for 2, 4, 8 ranks. A warning is given otherwise.
        fragments: Number of parts of the model, which are sent at different steps.
        pattern: How blocks of the model are assigned to fragments, see :class:`~lightning_dopt.Fragment`.
        codec: Compresses the messages; ``None`` sends floats uncompressed. The paper also uses ``E3M0()``.

    Raises:
        ValueError: an option out of range.

    Source: Kale, Douillard, Donchev, "Eager Updates for Overlapped Communication and Computation in DiLoCo",
    arXiv 2502.12996.
    """
    assert not isinstance(codec, str)
    outer = outer_optimizer("eager_diloco", outer_lr, outer_momentum)
    return fragmented(
        "eager_diloco", sync_every, fragments, pattern, outer, OneRound("own_share"), codec or Identity(), Complete()
    )


@method_options
def delayed_diloco(
    sync_every: int = 30,
    outer_lr: float = 0.4,
    outer_momentum: float = 0.5,
    fragments: int = 1,
    pattern: Pattern = "strided",
    codec: OrName[Codec] | None = None,
) -> Plan:
    """DiLoCo with delayed updates: the outer optimizer gets the mean change of the previous round.

    The simplest way to overlap communication, and the baseline of :func:`eager_diloco`, which converges faster. Replicas are
    equal at the start of each round.

    Args:
        sync_every: Optimizer steps per round (H). A message has that long to arrive.
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0; the default is ours. Delayed updates need smaller values: if
            every round converges, ``outer_lr`` must be below 1, 0.72, 0.56, 0.25 for momentum 0, 0.3, 0.5, 0.9. A warning is
            given otherwise.
        fragments: As for :func:`eager_diloco`.
        pattern: As for :func:`eager_diloco`.
        codec: As for :func:`eager_diloco`.

    Raises:
        ValueError: an option out of range.

    Source: the baseline of Kale, Douillard, Donchev, arXiv 2502.12996.
    """
    assert not isinstance(codec, str)
    outer = outer_optimizer("delayed_diloco", outer_lr, outer_momentum)
    return fragmented(
        "delayed_diloco", sync_every, fragments, pattern, outer, OneRound(), codec or Identity(), Complete()
    )
