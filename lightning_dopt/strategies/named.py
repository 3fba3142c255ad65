"""Strategies with a name, for the most frequent plans."""

from __future__ import annotations

from datetime import timedelta
from typing import Any, Literal

from lightning_dopt import plans
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.corrections import Correction
from lightning_dopt.plans.gossip import CorrectionName, Order
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.topology import NodeRule, UndirectedGraph
from lightning_dopt.topology.base import Topology

Evaluate = Literal["consensus", "local"]
BufferPolicy = Literal["average", "local"]
HALF_HOUR = timedelta(minutes=30)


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

    def __init__(self, sync_every: int = 8, **options: Any) -> None:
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
        codec: Codec | None = None,
        topology: Topology | None = None,
        within: int | Literal["auto"] = 1,
        **options: Any,
    ) -> None:
        plan = plans.diloco(sync_every, outer_lr, outer_momentum, nesterov, codec, topology)
        super().__init__(plan=plan, within=within, **options)


class GossipStrategy(ReplicaStrategy):
    """Decentralized SGD: average with a few neighbors in every step, never with all ranks.

    .. code-block:: python

        strategy = GossipStrategy(Ring(), correction="gradient_tracking")
        trainer = Trainer(devices=8, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        topology: With whom a rank exchanges, such as ``Ring()``; ``None`` means ``OnePeerExponential()``, one neighbor per step.
        codec: Packs what is sent, such as ``Int8()``; a lossy compressor is wrapped in ``Difference``. ``None`` sends float32.
        correction: Removes the bias of non-IID data: ``"exact_diffusion"`` or ``"gradient_tracking"``; ``"none"`` does not.
        order: ``"atc"`` averages after the optimizer step, ``"cta"`` before the forward pass, ``"awc"`` while computing;
            ``None`` is what suits the correction. ``"auto"`` is the same, but ``"awc"`` on several machines without a correction.
            ``strategy="gossip"`` sets it, and ``within="auto"``.
        sync_every: Optimizer steps between two averages, at least 1.
        rounds: Exchanges with neighbors per average, at least 1; more bring replicas closer together and send more.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.gossip` for the sources.
    """

    def __init__(
        self,
        topology: Topology | None = None,
        codec: Codec | None = None,
        correction: CorrectionName | Correction = "none",
        order: Literal["atc", "cta", "awc", "auto"] | None = None,
        sync_every: int = 1,
        rounds: int = 1,
        **options: Any,
    ) -> None:
        plan = plans.gossip(topology, codec, correction, None if order == "auto" else order, sync_every, rounds)
        super().__init__(plan=plan, **options)
        if order == "auto":
            self._replicas.overlaps = True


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
        topology: UndirectedGraph | None = None,
        shares: list[float] | None = None,
        counts: list[int] | None = None,
        weighting: Literal["row_stochastic", "loss"] = "row_stochastic",
        rule: NodeRule = "metropolis",
        correction: CorrectionName = "none",
        order: Order | None = None,
        **options: Any,
    ) -> None:
        plan = plans.weighted_gossip(topology, shares, counts, weighting, rule, correction, order)
        super().__init__(plan=plan, **options)


class CompressedDDPStrategy(ReplicaStrategy):
    """Data parallel training with compressed gradients: replicas stay equal, as with DDP.

    .. code-block:: python

        strategy = CompressedDDPStrategy(LowRank(4))  # PowerSGD
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        codec: Packs the gradients, such as ``TopK(0.01)`` (the largest hundredth of the elements). What a lossy compressor leaves
            out is sent in later steps (``ErrorFeedback``). ``None`` means ``Int8()``, a quarter of DDP's bytes.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.compressed_ddp` for the sources.
    """

    def __init__(self, codec: Codec | None = None, **options: Any) -> None:
        super().__init__(plan=plans.compressed_ddp(codec), **options)


class EfficientAdamStrategy(ReplicaStrategy):
    """Efficient-Adam: ranks average the steps of the module's optimizer, in one bit per parameter.

    .. code-block:: python

        strategy = EfficientAdamStrategy()
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        codec: Compresses the steps; ``None`` means ``DRIVE()``.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.efficient_adam` for the source.
    """

    def __init__(self, codec: Compressor | None = None, **options: Any) -> None:
        super().__init__(plan=plans.efficient_adam(codec), **options)


class DistributedLionStrategy(ReplicaStrategy):
    """Distributed Lion: the Lion optimizer, with one bit per parameter and step.

    .. code-block:: python

        strategy = DistributedLionStrategy()
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)  # learning rate: a third to a tenth of AdamW's

    Args:
        combine: ``"vote"`` steps by the sign of the majority, ``"mean"`` by the mean of the signs.
        beta1: Weight of the momentum in what is sent, in [0, 1).
        beta2: Decay of the momentum, in [0, 1).
        clip: Largest L2 norm of each rank's gradient; ``None`` does not clip.
        spread: Send random signs with a mean in proportion to the momentum, up to this value; 0 sends its signs.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.distributed_lion` for the source.
    """

    def __init__(
        self,
        combine: Literal["vote", "mean"] = "vote",
        beta1: float = 0.9,
        beta2: float = 0.99,
        clip: float | None = None,
        spread: float = 0.0,
        **options: Any,
    ) -> None:
        super().__init__(plan=plans.distributed_lion(combine, beta1, beta2, clip, spread), **options)


class DeMoStrategy(ReplicaStrategy):
    """DeMo: decoupled momentum, of which each rank sends the largest frequencies only.

    .. code-block:: python

        strategy = DeMoStrategy(k=8)
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        k: Coefficients that are sent of each chunk, at least 1.
        chunk: Longest side of a chunk, 1 to 256.
        beta: Decay of the momentum, in (0, 1].
        clip: Largest L2 norm of each rank's gradient; ``None`` does not clip.
        codec: Packs the values that are sent, such as ``BF16()``; ``None`` sends them in float32.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.demo` for the source.
    """

    def __init__(
        self,
        k: int = 32,
        chunk: int = 64,
        beta: float = 0.999,
        clip: float | None = None,
        codec: Compressor | None = None,
        **options: Any,
    ) -> None:
        super().__init__(plan=plans.demo(k, chunk, beta, clip, codec), **options)


class OneBitAdamStrategy(ReplicaStrategy):
    """1-bit Adam: DDP with the module's Adam at first, then messages of one bit per parameter.

    .. code-block:: python

        strategy = OneBitAdamStrategy(dense_steps=2000)
        trainer = Trainer(devices=4, max_steps=10_000, strategy=strategy)
        trainer.fit(module, data)  # module: trains with torch.optim.Adam or AdamW

    Args:
        dense_steps: Steps with uncompressed gradients, at least 1: 15 to 20 % of the run, and longer than the warm-up.
        stable: End them earlier, once Adam's variance changes by less than this factor, such as 0.96; ``None`` does not.
        clip: Largest L2 norm of each rank's gradient; ``None`` does not clip.
        codec: Compresses the momentum; ``None`` means ``Sign()``.
        bias_correction: ``False`` leaves out Adam's bias corrections, as DeepSpeed does; steps are then longer.
        scale: Scale of the signs: the ``"mean"`` magnitude in blocks, or ``"rms"`` of each tensor, as in DeepSpeed.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.one_bit_adam` for the source.
    """

    def __init__(
        self,
        dense_steps: int = 1000,
        stable: float | None = None,
        clip: float | None = None,
        codec: Compressor | None = None,
        *,
        bias_correction: bool = True,
        scale: Literal["mean", "rms"] = "mean",
        **options: Any,
    ) -> None:
        plan = plans.one_bit_adam(dense_steps, stable, clip, codec, bias_correction=bias_correction, scale=scale)
        super().__init__(plan=plan, **options)


class DionStrategy(ReplicaStrategy):
    """Dion: orthonormalized steps of matrices, as with Muon, from thin factors that the ranks sum.

    .. code-block:: python

        strategy = DionStrategy(rank=32)
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        rank: Rank of the factors; a matrix takes ``4 rank (rows + columns)`` bytes.
        momentum: Momentum of matrices, in [0, 1).
        dense: Pattern on names of the parameters that the module's optimizer trains, besides vectors, embeddings and the
            output layer. An empty pattern gives matrix steps to all matrices.
        scale: ``"adamw"`` for learning rates as for AdamW, ``"spectral"`` for those as published, near 0.01.
        clip: Largest L2 norm of each rank's gradient; ``None`` does not clip.
        transpose: Factor the transpose of matrices with fewer rows than columns, as the authors' code does.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.dion` for the source.
    """

    def __init__(
        self,
        rank: int = 16,
        momentum: float = 0.95,
        dense: str = "*embed*|*wte*|*wpe*|*head.*",
        scale: Literal["adamw", "spectral"] = "adamw",
        clip: float | None = None,
        *,
        transpose: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(plan=plans.dion(rank, momentum, dense, scale, clip, transpose=transpose), **options)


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

    def __init__(self, **options: Any) -> None:
        super().__init__(plan=plans.lo_fi(), **options)
