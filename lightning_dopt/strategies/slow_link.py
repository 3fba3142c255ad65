"""The strategy to take over a slow link."""

from __future__ import annotations

from typing import Any

from lightning_dopt import plans
from lightning_dopt.compress.base import Codec
from lightning_dopt.strategies.replica import ReplicaStrategy


class SlowLinkStrategy(ReplicaStrategy):
    """The first choice over a slow link: streaming DiLoCo in four bits, sent while training continues.

    .. code-block:: python

        strategy = SlowLinkStrategy()  # or Trainer(strategy="slow_link")
        trainer = Trainer(devices=1, num_nodes=2, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        sync_every: Optimizer steps per round, at least 1. Lengthen rounds only if ranks wait for the link (``comm/stall_s``).
        fragments: Parts of the model that are sent at different steps; ``None`` means 2.
        overlap: Optimizer steps that a message may take, below ``sync_every``; ``None`` means three eighths of a round.
        outer_lr: Learning rate of the outer optimizer, above 0.
        outer_momentum: Momentum of the outer optimizer, in [0, 1).
        codec: Packs what is sent; ``None`` means ``ErrorFeedback(E3M0())``, four bits per parameter.
        within: Consecutive ranks with fast links between them, such as the devices of one machine: they average gradients in
            every step, and only the rounds use the slow links. 1 makes every rank a replica of its own.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.slow_link` for the source.
    """

    def __init__(
        self,
        sync_every: int = 8,
        *,
        fragments: int | None = None,
        overlap: int | None = None,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.5,
        codec: Codec | None = None,
        within: int = 1,
        **options: Any,
    ) -> None:
        plan = plans.slow_link(
            sync_every,
            fragments=fragments,
            overlap=overlap,
            outer_lr=outer_lr,
            outer_momentum=outer_momentum,
            codec=codec,
            within=within,
        )
        super().__init__(plan=plan, **options)
