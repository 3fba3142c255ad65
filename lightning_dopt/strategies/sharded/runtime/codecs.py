"""Compress the collectives of ``fully_shard``: options, and installation in a sharded module."""

from __future__ import annotations

import math
from datetime import timedelta
from functools import partial
from typing import Any, Literal, cast

import torch.distributed as dist
from torch import nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.part import Part, as_part
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.compress.base import Codec, Compressor
from lightning_dopt.compress.dense import Identity
from lightning_dopt.compress.quantize import Int4, Int8
from lightning_dopt.compress.shift import RandomShift
from lightning_dopt.errors import RefusalError

from . import _private
from .collectives import Counter, PackedAllGather, PackedReduceScatter
from .message import Parts


class ShardCodecs(Part):
    """Compresses the messages of fully sharded training.

    Parameters with fewer than two dimensions (norms, biases) are always sent uncompressed.

    Args:
        weights: Compressor for the all-gathers before forward and backward; ``None`` sends weights uncompressed.
        gradients: Compressor for the reduce-scatters after backward, which become all-to-alls of compressed shards; ``None``
            uses torch's reduce-scatter.
        hops: 2 sums gradients within nodes first, then across nodes, which compresses them a second time.
        node_size: Ranks per node, with consecutive rank numbers; for two hops.
        seed: Seed of random rounding.

    Raises:
        ValueError: a codec with a memory, or one that needs single tensors; a compressor of weights that would set some of them
            to zero; ``hops`` and ``node_size`` that do not fit together.
    """

    def __init__(
        self,
        weights: Compressor | None = None,
        gradients: Compressor | None = None,
        hops: Literal[1, 2] = 1,
        node_size: int = 0,
        seed: int = 0,
    ) -> None:
        name = type(self).__name__
        self.weights = _checked(name, "weights", weights)
        self.gradients = _checked(name, "gradients", gradients)
        if self.weights is not None and _leaves_zeros(self.weights):
            raise RefusalError(
                f"{name}(weights={weights!r}): weights that are not sent would become zero; use RandomShift()"
            )
        if hops not in (1, 2) or isinstance(hops, bool):
            raise RefusalError(f"{name}(hops={hops!r}): must be 1 or 2")
        self.hops: Literal[1, 2] = hops
        self.node_size = check_int(name, "node_size", node_size, 0)
        self.seed = check_int(name, "seed", seed, 0)
        if hops == 2 and node_size < 2:
            raise RefusalError(
                f"{name}(hops=2, node_size={node_size!r}): needs the number of ranks per node, at least 2"
            )
        if hops == 2 and gradients is None:
            raise RefusalError(f"{name}(hops=2, gradients=None): two hops need compressed gradients; set a compressor")
        if hops == 1 and node_size:
            raise RefusalError(
                f"{name}(node_size={node_size!r}): has no effect with hops=1; leave it out or use hops=2"
            )

    def check(self, size: int) -> None:
        """Raise ``ValueError`` if the options do not fit the world size, or the installed torch is too old (before 2.9)."""
        if (reason := _private.refusal()) is not None:
            raise RefusalError(f"ShardCodecs: {reason}")
        if self.hops == 2 and (size % self.node_size or size == self.node_size):
            raise RefusalError(
                f"ShardCodecs(node_size={self.node_size!r}): must divide the number of ranks, {size}, into several nodes"
            )

    def attach(self, module: nn.Module, ledger: Ledger | None = None, *, mesh: Mesh | None = None) -> Counter:
        """Install the compressed collectives in all submodules passed to ``fully_shard``. Collective with two hops.

        Args:
            module: A module with at least one sharded submodule.
            ledger: Counts bytes; ``None`` creates one.
            mesh: For two hops: the ranks along the axes ``node`` and ``shard``; ``None`` creates one.

        Returns:
            The counter. Its ``ledger`` counts bytes. Set its ``step`` to the number of finished optimizer steps before each
            forward, on all ranks.

        Raises:
            ValueError: nothing is sharded, or some trainable parameters are not; two hops with hybrid sharding; a torch without
                custom collectives (before 2.9).
        """
        self.check(dist.get_world_size())
        shards = _private.shard_modules(module)
        _check_all_sharded(module, bool(shards))
        counter = Counter(self.seed, ledger if ledger is not None else Ledger())
        hops = self._groups(mesh)
        for index, shard in enumerate(shards):
            group = _private.group_of(shard)
            if group is None:
                continue
            first = _private.parameters_of(group)[0]
            size, replicas = _mesh_sizes(first)
            if hops is not None and size != dist.get_world_size():
                raise RefusalError("ShardCodecs(hops=2): needs parameters sharded over all ranks, without replicas")
            gather = PackedAllGather(self.weights, counter, index, _parts(group, size), size)
            shard.set_custom_all_gather(gather)
            parts = partial(_parts, group, size, trained=True)
            shard.set_custom_reduce_scatter(PackedReduceScatter(self.gradients, counter, index, parts, hops, replicas))
        return counter

    def _groups(self, mesh: Mesh | None) -> tuple[dist.ProcessGroup, dist.ProcessGroup] | None:
        if self.hops == 1:
            return None
        mesh = mesh or Mesh(timedelta(minutes=30), node=dist.get_world_size() // self.node_size, shard=self.node_size)
        return mesh.group("shard"), mesh.group("node")


def qsdp(bits: int = 8, block: int = 1024, seed: int = 0) -> ShardCodecs:
    """QSDP: weights rounded to a randomly shifted grid, gradients rounded stochastically, both unbiased.

    Source: Markov et al., "Quantized Distributed Training of Large Models with Convergence Guarantees", ICML 2023
    (arXiv:2302.02390); 8 bits and buckets of 1024 as published. Gradients are scaled by the largest element of a bucket
    instead of its range.

    Args:
        bits: Bits per weight and per gradient element, 4 or 8.
        block: Elements that share a scale.
        seed: Seed of the shifts and of rounding.
    """
    rounding = Int8(block, stochastic=True) if bits == 8 else Int4(block, stochastic=True)
    return ShardCodecs(RandomShift(bits, block), rounding, seed=seed)


def zeropp(node_size: int = 0, weight_block: int = 2048, gradient_block: int = 256) -> ShardCodecs:
    """ZeRO++'s qwZ and qgZ: int8 weights and int4 gradients in blocks, rounded to nearest.

    Its hpZ is an option of sharding, not of compression: ``ShardedStrategy(after_forward="node")``, or
    ``fully_shard(reshard_after_forward=node_size)``.

    Source: Wang et al., "ZeRO++: Extremely Efficient Collective Communication for Giant Model Training", 2023
    (arXiv:2306.10209), sections 4.1 and 4.3.

    Args:
        node_size: Ranks per node for the published two hops; 0 for one hop.
        weight_block: Weights that share a scale.
        gradient_block: Gradient elements that share a scale.
    """
    return ShardCodecs(Int8(weight_block), Int4(gradient_block), 2 if node_size else 1, node_size)


def _checked(owner: str, option: str, codec: Any) -> Compressor | None:
    if codec is None:
        return None
    codec = as_part(owner, option, codec, Codec)
    if not isinstance(codec, Compressor):
        raise RefusalError(f"{owner}({option}={codec!r}): must be a compressor without a memory, or None")
    if codec.layerwise:
        raise RefusalError(
            f"{owner}({option}={codec!r}): needs single tensors, but shards are flat; use Int8() or Int4()"
        )
    return codec


def _leaves_zeros(codec: Compressor) -> bool:
    """Whether a codec sends only some coefficients (sparsifiers, sketches)."""
    return codec.values_at((4096,)) is not None or (codec.linear and not isinstance(codec, Identity))


def _mesh_sizes(parameter: Any) -> tuple[int, int]:
    """Number of ranks that a parameter is sharded over, and number of replicas of each shard."""
    mesh, sharded = parameter.device_mesh, 1
    for placement, length in zip(parameter.placements, mesh.shape, strict=True):
        sharded *= length if placement.is_shard() else 1
    return sharded, math.prod(mesh.shape) // sharded


def _parts(group: Any, size: int, trained: bool = False) -> Parts:
    """Layout of a shard, padding included: ``ceil(rows / size)`` rows of each parameter."""
    parts = []
    for parameter in _private.parameters_of(group):
        if parameter.requires_grad or not trained:
            dim = next(cast(Any, p).dim for p in parameter.placements if p.is_shard())
            length = -(-parameter.shape[dim] // size)
            parts.append((parameter.numel() // max(1, parameter.shape[dim]) * length, parameter.ndim < 2))
    return parts


def _check_all_sharded(module: nn.Module, some: bool) -> None:
    from torch.distributed.tensor import DTensor

    if not some:
        raise RefusalError(f"{type(module).__name__}: no submodule was passed to fully_shard")
    for name, parameter in module.named_parameters():
        if parameter.requires_grad and not isinstance(parameter, DTensor):
            raise RefusalError(
                f"{type(module).__name__}: {name} is trainable, but in no submodule passed to fully_shard"
            )
