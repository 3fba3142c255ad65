"""DiLoCo with workers that may fail, miss rounds, leave and join."""

from __future__ import annotations

from datetime import timedelta
from typing import Literal

from lightning_dopt import plans
from lightning_dopt._utils.hints import OrName, Unpack
from lightning_dopt.compress.base import Codec
from lightning_dopt.strategies.base.keywords import (
    CommonOptions,
)
from lightning_dopt.strategies.elastic.runtime import Missed
from lightning_dopt.strategies.elastic.strategy import ElasticStrategy


class _ElasticOptions(CommonOptions, total=False):
    workers: int | None
    worker: int | None
    lighthouse: str | None
    min_workers: int
    on_missed_round: Missed
    joiner_optimizer: Literal["peer", "fresh"]
    start_timeout: timedelta | float
    evaluate: Literal["consensus", "local"]
    offload: bool
    clock: int


class ElasticDiLoCoStrategy(ElasticStrategy):
    """DiLoCo with workers that may fail, miss rounds, leave and join. See :func:`lightning_dopt.plans.diloco`.

    Args:
        sync_every: Optimizer steps per round (H).
        outer_lr: Outer learning rate.
        outer_momentum: Outer momentum in [0, 1).
        nesterov: Nesterov momentum instead of heavy-ball; must be false when ``outer_momentum`` is 0.
        codec: Compresses messages; ``None`` sends floats.
        **options: Those of :class:`ElasticStrategy`, except ``plan``.
    """

    def __init__(
        self,
        sync_every: int = 500,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        nesterov: bool = True,
        codec: OrName[Codec] | None = None,
        **options: Unpack[_ElasticOptions],
    ) -> None:
        super().__init__(plan=plans.diloco(sync_every, outer_lr, outer_momentum, nesterov, codec), **options)
