"""DiLoCoX: DiLoCo with outer updates one round late and low-rank, 4-bit messages."""

from __future__ import annotations

from typing import Literal

from lightning_dopt._utils.checks import check_choice, check_float, check_int
from lightning_dopt._utils.hints import OrName
from lightning_dopt.compress import Factors, Int4, KeepEnergy, LowRank, MeanRank
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.plans._options import method_options
from lightning_dopt.plans.streaming_diloco import outer_optimizer
from lightning_dopt.sync.apply import OneRound
from lightning_dopt.sync.schedules import ByBytes, ByRank, Every, When


@method_options
def dilocox(
    sync_every: int = 100,
    rank: int = 64,
    keep: float | None = 0.9,
    window: int = 10,
    least: int | None = None,
    outer_lr: float = 0.4,
    outer_momentum: float = 0.5,
    codec: OrName[Compressor] | None = None,
    *,
    rule: Literal["energy", "paper"] = "energy",
) -> Plan:
    """DiLoCoX: DiLoCo with an overlapped outer step and low-rank, quantized messages.

    Use it for large models over very slow links: a message may take a whole round.

    At the end of round ``k`` each rank waits for the result of round ``k - 1`` and sends ``c = C(anchor - x + e)`` with the
    residual ``e``. Nesterov momentum moves the anchor along the mean ``c`` of round ``k - 1``, and the next round starts from
    there. ``C`` sends the low-rank factors of each matrix in 4 bits per element, if that is smaller than the matrix. Vectors are
    sent uncompressed.

    With ``rule="paper"`` all matrices have one rank ``r``: the mean of the ranks of the last ``window`` averaged messages. Rounds
    then have ``sync_every (rank - r) / rank`` steps. See :class:`~lightning_dopt.compress.MeanRank` and
    :class:`~lightning_dopt.sync.schedules.ByRank`. ``rule="energy"`` is ours: every ``window`` rounds, each matrix gets the
    smallest rank that keeps the fraction ``keep`` of its energy, and ranks never grow.

    The paper also uses pipeline parallelism: ``PipelineStrategy(pipeline_size=2, plan=plans.dilocox())`` combines both. The
    default values are ours.

    Args:
        sync_every: Optimizer steps of the first round (H). A message has that long to arrive.
        rank: Initial and largest rank of the low-rank factors.
        keep: Fraction of a matrix's energy (squared singular values) that its factors must keep, in (0, 1); ``None`` keeps the
            rank fixed.
        window: Rounds between updates of the ranks, or in their mean (5 in the paper).
        least: Smallest number of optimizer steps per round. With ``rule="energy"``, if it is given, rounds get shorter as
            messages get smaller, with constant traffic per step. With the paper's rule ``None`` means 1.
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1), Nesterov unless 0. Delayed updates need smaller values: if every round
            converges, ``outer_lr`` must be below 1, 0.72, 0.56, 0.25 for momentum 0, 0.3, 0.5, 0.9. A warning is given otherwise.
        codec: Compresses the factors; ``None`` means ``Int4()``.
        rule: How ranks and round lengths change, see above.

    Raises:
        ValueError: an option out of range.

    Source: Qi et al., "DiLoCoX: A Low-Communication Large-Scale Training Framework for Decentralized Cluster", arXiv
    2506.21263. There ``e`` is the difference to the mean message; here it is the difference to this rank's.
    """
    assert not isinstance(codec, str)
    check_int("dilocox", "sync_every", sync_every, 1)
    check_int("dilocox", "rank", rank, 1)
    check_int("dilocox", "window", window, 1)
    if keep is not None:
        check_float("dilocox", "keep", keep, 0.0, 1.0, open_low=True, open_high=True)
    if least is not None and check_int("dilocox", "least", least, 1) > sync_every:
        raise RefusalError(f"dilocox(least={least}, sync_every={sync_every}): must be at most sync_every")
    factors = Factors(LowRank(rank, min_ratio=1.0), codec if codec is not None else Int4())
    compressor: Compressor = factors
    when: When = Every(sync_every) if least is None else ByBytes(sync_every, least)
    if check_choice("dilocox", "rule", rule, ("energy", "paper")) == "paper":
        if keep is None or rank == 1:
            raise RefusalError(
                f"dilocox(rule='paper', keep={keep}, rank={rank}): adapts the rank; needs keep and a rank above 1"
            )
        compressor, when = MeanRank(factors, keep, window), ByRank(sync_every, least or 1)
    elif keep is not None and rank > 1:
        compressor = KeepEnergy(factors, keep, every=window)
    outer = outer_optimizer("dilocox", outer_lr, outer_momentum)
    return Plan([Sync(when, signal="delta", codec=ErrorFeedback(compressor), outer=outer, apply=OneRound())])
