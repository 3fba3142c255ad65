"""Compression: all ranks communicate in every step, in small messages.

The methods are in ``plans/compressed_ddp.py`` and the files of their names. ``compress/`` has the codecs, and ``compress/memory/``
the error feedback.
"""

from __future__ import annotations

from typing import Literal

from lightning_dopt import plans
from lightning_dopt._utils.hints import OrName, Unpack
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.strategies.base.keywords import (
    ReplicaOptions,
)
from lightning_dopt.strategies.replica import ReplicaStrategy


class CompressedDDPStrategy(ReplicaStrategy):
    """Data parallel training with compressed gradients: replicas stay equal, as with DDP.

    .. code-block:: python

        strategy = CompressedDDPStrategy(LowRank(4))  # PowerSGD
        trainer = Trainer(devices=4, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Args:
        codec: Packs the gradients, such as ``TopK(0.01)`` (the largest hundredth of the elements). What a lossy compressor leaves
            out is sent in later steps (``ErrorFeedback``). ``None`` means ``Int8()``, a quarter of DDP's bytes.
            ``"adaptive"`` follows the link, as ``strategy="adaptive_ddp"`` does.
        outer_step: Whether the outer step of ``slow_link`` follows every fourth step of the optimizer. It uses no link.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.compressed_ddp` for the sources.
    """

    def __init__(
        self, codec: OrName[Codec] | None = None, *, outer_step: bool = False, **options: Unpack[ReplicaOptions]
    ) -> None:
        super().__init__(plan=plans.compressed_ddp(codec, outer_step=outer_step), **options)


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

    def __init__(self, codec: OrName[Compressor] | None = None, **options: Unpack[ReplicaOptions]) -> None:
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
        **options: Unpack[ReplicaOptions],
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
        codec: OrName[Compressor] | None = None,
        **options: Unpack[ReplicaOptions],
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
        codec: OrName[Compressor] | None = None,
        *,
        bias_correction: bool = True,
        scale: Literal["mean", "rms"] = "mean",
        **options: Unpack[ReplicaOptions],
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
        **options: Unpack[ReplicaOptions],
    ) -> None:
        super().__init__(plan=plans.dion(rank, momentum, dense, scale, clip, transpose=transpose), **options)
