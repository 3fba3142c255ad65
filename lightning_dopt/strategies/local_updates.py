"""Local updates: ranks train alone for some steps, and then exchange their changes.

The methods are in ``plans/local_sgd.py`` and ``plans/diloco.py``. ``sync/schedules.py`` says when a round ends, and ``outer/`` what
becomes of the mean change. ``slow_link.py`` has the strategy that fits its rounds to the link.
"""

from __future__ import annotations

from typing import Literal

from lightning_dopt import plans
from lightning_dopt._utils.hints import OrName, Unpack
from lightning_dopt.compress.base import Codec
from lightning_dopt.strategies.base.keywords import (
    OptionsButWithin,
    ReplicaOptions,
)
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.topology.base import Topology


class LocalSGDStrategy(ReplicaStrategy):
    """Local SGD: train alone for some steps, then average the weights of all ranks.

    .. code-block:: python

        strategy = LocalSGDStrategy(sync_every=8)
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)  # module: the mean of all replicas afterwards

    Args:
        sync_every: Optimizer steps between two averages, at least 1. A rank sends about twice the size of the model each time.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.local_sgd` for the source.
    """

    def __init__(self, sync_every: int = 8, **options: Unpack[ReplicaOptions]) -> None:
        super().__init__(plan=plans.local_sgd(sync_every), **options)


class DiLoCoStrategy(ReplicaStrategy):
    """DiLoCo: many local steps, then one step of an outer optimizer on the mean change of all ranks.

    .. code-block:: python

        strategy = DiLoCoStrategy(sync_every=100, codec=Int8(), within=8)  # two machines of 8 GPUs
        trainer = Trainer(devices=8, num_nodes=2, max_steps=10_000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        sync_every: Optimizer steps per round, at least 1 and well below those of the run.
        outer_lr: Learning rate of the outer optimizer, above 0; 1 without momentum is :class:`LocalSGDStrategy`.
        outer_momentum: Momentum of the outer optimizer, in [0, 1). With few rounds take less than 0.9.
        nesterov: Nesterov momentum instead of heavy-ball; false if ``outer_momentum`` is 0.
        codec: Packs what is sent, such as ``Int8()`` (a quarter of the bytes) or ``Int4()`` (an eighth). What it loses is
            sent in later rounds. ``None`` sends float32.
        topology: With whom a rank exchanges, such as ``RandomPairs()``; ``None`` means all ranks.
        within: Consecutive ranks with fast links between them, such as the devices of one machine: they average gradients in
            every step, and only the rounds use the slow links. 1 makes every rank a replica of its own. ``"auto"`` means the
            devices of a node if there are several nodes.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.diloco` for the source.
    """

    def __init__(
        self,
        sync_every: int = 500,
        outer_lr: float = 0.7,
        outer_momentum: float = 0.9,
        nesterov: bool = True,
        codec: OrName[Codec] | None = None,
        topology: OrName[Topology] | None = None,
        within: int | Literal["auto"] = 1,
        **options: Unpack[OptionsButWithin],
    ) -> None:
        plan = plans.diloco(sync_every, outer_lr, outer_momentum, nesterov, codec, topology)
        super().__init__(plan=plan, within=within, **options)


class LoFiStrategy(ReplicaStrategy):
    """lo-fi: no communication until one average of all weights at the end, for fine-tuning a pre-trained model.

    .. code-block:: python

        strategy = LoFiStrategy()
        trainer = Trainer(devices=4, max_epochs=3, strategy=strategy)
        trainer.fit(pretrained, data)

    Args:
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.lo_fi` for the source.
    """

    def __init__(self, **options: Unpack[ReplicaOptions]) -> None:
        super().__init__(plan=plans.lo_fi(), **options)
