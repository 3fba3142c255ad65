"""SparseLoCo: DiLoCo that sends the largest changes only, in two bits each."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.combine import MeanOfSenders, Mixing
from lightning_dopt.compress import BlockTopK, Compose, Sign
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.outer import SGD
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.sync.schedules import Every


@method_options
def sparseloco(
    sync_every: int = 30,
    ratio: float = 1 / 64,
    decay: float = 0.95,
    outer_lr: float = 1.0,
    block: int = 4096,
    codec: OrName[Compressor] | None = None,
    *,
    mean: Literal["ranks", "senders"] = "ranks",
) -> Plan:
    """SparseLoCo: DiLoCo with top-k sparsification, 2-bit values and error feedback instead of outer momentum.

    Use it for large models over the internet: with the defaults a message has less than 1/100 of the bytes of the model.

    At the end of a round each rank computes ``v = decay e + anchor - x`` and sends ``c = C(v)``, the elements of largest magnitude
    in each block. The rest, ``e = v - c``, is kept for later rounds. The anchor moves by ``-outer_lr`` times the mean ``c``. The
    residual continues earlier changes, as momentum does, so the outer optimizer has none.

    Our choices: a block is a run of consecutive elements of the whole model, where the authors cut each matrix into squares of 64
    by 64. The four values of two bits follow from mean magnitudes, see :class:`~lightning_dopt.compress.Sign`.

    The mean is over all ranks, so that no change is lost or counted twice. The authors' code divides each element by the number of
    its senders: ``mean="senders"``. An element that ``k`` of ``n`` ranks have sent then moves ``n / k`` times as far, and ranks
    mostly send different elements. So an ``outer_lr`` of theirs is worth up to ``n`` times as much with the mean over ranks.

    Args:
        sync_every: Optimizer steps per round (H); 15 to 100 in the paper.
        ratio: Fraction of each block that is sent, in (0, 1]; 1 to 3 % in the paper, more for longer rounds.
        decay: Fraction of the residual that is kept from round to round, in (0, 1].
        outer_lr: Outer learning rate.
        block: Elements per block, up to 65536.
        codec: Compresses the values that are sent; ``None`` means ``Sign(bits=2)``.
        mean: Divide the sum of an element by the number of all ``"ranks"``, or of its ``"senders"``.

    Raises:
        ValueError: an option out of range.

    Source: Sarfi et al., "Communication Efficient LLM Pre-training with SparseLoCo", arXiv 2508.15706.
    """
    assert not isinstance(codec, str)
    check_int("sparseloco", "sync_every", sync_every, 1)
    check_float("sparseloco", "outer_lr", outer_lr, 0.0, open_low=True)
    largest = Compose(BlockTopK(ratio, block), codec if codec is not None else Sign(bits=2))
    by_senders = check_choice("sparseloco", "mean", mean, ("ranks", "senders")) == "senders"
    combine = MeanOfSenders() if by_senders else Mixing()
    memory = ErrorFeedback(largest, decay)
    return Plan([Sync(Every(sync_every), signal="delta", codec=memory, combine=combine, outer=SGD(outer_lr))])
