"""Gossip: each rank averages with a few neighbors, and never with all.

The methods are in ``plans/gossip.py``. ``topology/`` says who the neighbors are, ``combine/`` how their weights are mixed, and
``corrections/`` what removes the bias of non-IID data. Gossip without a common step is in ``asynchronous/``.
"""

from __future__ import annotations

from functools import partial
from typing import Literal

from lightning_dopt import plans
from lightning_dopt._utils.hints import OrName, Unpack
from lightning_dopt.compress.base import Codec
from lightning_dopt.corrections import Correction
from lightning_dopt.plans.gossip import CorrectionName, Order
from lightning_dopt.strategies.base.keywords import OptionsButWithin, ReplicaOptions
from lightning_dopt.strategies.base.replicas import Replicas
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.topology import NodeRule, RoundRobin, UndirectedGraph
from lightning_dopt.topology.base import Topology


class GossipStrategy(ReplicaStrategy):
    """Decentralized SGD: average with a few neighbors in every step, never with all ranks.

    .. code-block:: python

        strategy = GossipStrategy(Ring(), correction="gradient_tracking")
        trainer = Trainer(devices=8, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Without a topology, the devices of each node form one replica, as under ``strategy="gossip"``. With one, each rank is a
    replica unless you pass ``within``.

    Args:
        topology: With whom a rank exchanges, such as ``Ring()``; ``None`` means ``OnePeerExponential()``, one neighbor per step.
            With ``on_lost_peer="continue"`` or ``patience`` it means ``RoundRobin()``, in which all pairs of ranks take turns.
        codec: Packs what is sent, such as ``Int8()``; a lossy compressor is wrapped in ``Difference``. ``None`` sends float32.
        correction: Removes the bias of non-IID data: ``"exact_diffusion"`` or ``"gradient_tracking"``; ``"none"`` does not.
        order: ``"atc"`` averages after the optimizer step, ``"cta"`` before the forward pass, ``"awc"`` while computing;
            ``"auto"`` is what suits the correction, and ``"awc"`` on several machines without one. ``None`` is the same, except
            that it never chooses ``"awc"`` for the machines if you give a topology or ``within=1``.
        sync_every: Optimizer steps between two averages, at least 1.
        rounds: Exchanges with neighbors per average, at least 1; more bring replicas closer together and send more.
        within: The ranks of a replica, or ``"auto"`` for the devices of a node; ``None`` is ``"auto"`` without a topology.
        scale_tables: Whether Adam takes longer steps, which makes up for the averaging of replicas: on embedding tables, and
            with an outer step and three or more replicas on all weights.
        outer_step: Whether each replica takes outer steps on its own progress, as under ``"fast_gossip"``. With ``sync_every``
            above 1, the weights then travel in as many fragments, one in each step. It makes ``evaluate="auto"`` the default.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.gossip` for the sources.
    """

    def __init__(
        self,
        topology: OrName[Topology] | None = None,
        codec: OrName[Codec] | None = None,
        correction: CorrectionName | Correction = "none",
        order: Literal["atc", "cta", "awc", "auto"] | None = None,
        sync_every: int = 1,
        rounds: int = 1,
        *,
        within: int | Literal["auto"] | None = None,
        scale_tables: bool = True,
        outer_step: bool = False,
        **options: Unpack[OptionsButWithin],
    ) -> None:
        fixed_order = None if order == "auto" else order
        over = partial(
            plans.gossip,
            codec=codec,
            correction=correction,
            order=fixed_order,
            sync_every=sync_every,
            rounds=rounds,
            scale_tables=scale_tables,
            outer_step=outer_step,
        )
        plan = over(topology)
        may_lose_links = options.get("on_lost_peer") == "continue" or options.get("patience") is not None
        if topology is None and may_lose_links and plan.syncs[-1].topology.directed:
            plan = over(RoundRobin())
        replicas = Replicas.of_name(type(self).__name__, "gossip", within, topology=topology, order=order)
        super().__init__(plan=plan, within=replicas.within, **options)
        self._replicas = replicas


class WeightedGossipStrategy(ReplicaStrategy):
    """Gossip in which each rank counts in proportion to the size of its data.

    .. code-block:: python

        strategy = WeightedGossipStrategy(Ring())
        trainer = Trainer(devices=8, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)  # prints the weights, and the topology that suits them

    Args:
        topology: An undirected graph; ``None`` means the ring.
        shares: One positive weight for each rank, summing to one. Without ``shares`` and ``counts``, the examples of each rank
            are counted when a fit starts. A resumed run keeps its weights.
        counts: Instead of ``shares``, one positive integer for each rank.
        weighting: ``"row_stochastic"`` puts the weights into the mixing matrix, and ``"loss"`` into the losses.
        rule: How the matrix is computed; see :class:`~lightning_dopt.topology.NodeWeighted`.
        correction: As for :class:`GossipStrategy`.
        order: ``"atc"``, ``"cta"`` or ``"awc"``, as for :class:`GossipStrategy`.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.weighted_gossip` for the source.
    """

    def __init__(
        self,
        topology: OrName[UndirectedGraph] | None = None,
        shares: list[float] | None = None,
        counts: list[int] | None = None,
        weighting: Literal["row_stochastic", "loss"] = "row_stochastic",
        rule: NodeRule = "metropolis",
        correction: CorrectionName = "none",
        order: Order | None = None,
        **options: Unpack[ReplicaOptions],
    ) -> None:
        plan = plans.weighted_gossip(topology, shares, counts, weighting, rule, correction, order)
        super().__init__(plan=plan, **options)
