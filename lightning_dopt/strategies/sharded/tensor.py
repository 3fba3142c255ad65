"""Connects the groups of ranks that split one replica by tensor to the hooks of the strategy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
import torch.distributed as dist
from torch.optim import Optimizer

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import key
from lightning_dopt._utils.tensors import local
from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.compress.base import Compressor
from lightning_dopt.engine import drift, equal
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, _private, rank_zero_info, rank_zero_warn
from lightning_dopt.strategies.base.inputs import agree_on_inputs
from lightning_dopt.strategies.sharded import guards, start
from lightning_dopt.strategies.sharded.split.chunks import Chunks
from lightning_dopt.strategies.sharded.split.layers import OWNER, Layers, check_layers
from lightning_dopt.strategies.sharded.split.parameters import average_gradients, clip_gradients, is_replicated
from lightning_dopt.strategies.sharded.split.sums import LABEL, Sums
from lightning_dopt.strategies.sharded.split.tensor import TensorSplit
from lightning_dopt.strategies.sharded.split.turns import import_greenlet


class TensorGroups:
    """Splits the module within each group, and averages the gradients of the groups unless a plan runs between them.

    Args:
        strategy: The strategy; it calls these methods from its hooks with similar names.
        layers: See :class:`ShardedStrategy`, also for the other arguments.
        chunks: Parts of a batch.
        tiles: Parts of the output of a row layer.
        activations: Compresses the terms of sums.

    Raises:
        ValueError: an argument that cannot work.
        ImportError: chunks without greenlet.
    """

    def __init__(self, strategy: Any, layers: Layers, chunks: int, tiles: int, activations: Compressor | None) -> None:
        self.strategy, self.layers, self.activations = strategy, check_layers(layers), activations
        self.chunks, self.tiles = chunks, check_int(type(strategy).__name__, "tiles", tiles, 1)
        if chunks > 1:
            import_greenlet()
        self.size = 0
        """Ranks in a group."""
        self._replicas: ProcessGroupWorld | None = None
        self._is_averaged = True
        self._warned = False

    def __repr__(self) -> str:
        return f"size={self.size}, layers={self.layers!r}, tiles={self.tiles}"

    @property
    def split(self) -> TensorSplit:
        """The split of the strategy's module."""
        found = TensorSplit.of(self.strategy.lightning_module)
        assert found is not None
        return found

    # ------------------------------------------------------------------ start and end

    def choose_size(self, node_size: int, devices: int, ranks: int) -> int:
        """Set and return the ranks in a group: by default those of a machine, or all if each machine has one.

        Raises:
            ValueError: groups do not divide the ranks.
        """
        self.size = node_size or (devices if devices > 1 else ranks)
        if self.size < 2 or ranks % self.size:
            raise RefusalError(
                f"{OWNER}: node_size={self.size} must divide the number of ranks, {ranks}, into groups of at least 2"
            )
        return self.size

    def cut(self, module: LightningModule) -> None:
        """Split the weights of rank 0, unless an earlier Trainer has split the module. Collective.

        Raises:
            ValueError: the module cannot be split, or was split in another way.
        """
        s, earlier = self.strategy, TensorSplit.of(module)
        if _private.is_compiled(module) or any(hasattr(part, "_orig_mod") for part in module.modules()):
            raise RefusalError(f"{OWNER}: cannot split a compiled module; leave torch.compile out")
        if earlier is not None:
            if (earlier.size, earlier.layers) != (self.size, self.layers):
                raise RefusalError(f"{OWNER}: the module was split with another node_size or layers; create a new one")
            return
        start.share(list(module.parameters()), s.root_device)
        split = TensorSplit(module, s.device_mesh["tensor_parallel"], s.root_device, self.layers)
        shards = sum(p.numel() for p in module.parameters() if not is_replicated(p))
        share = shards / sum(p.numel() for p in module.parameters())
        rows = sum(len(unit.rows) for unit in split.units)
        rank_zero_info(
            f"{rows} attention layers and MLPs, {share:.0%} of the weights, are split over {self.size} ranks"
        )

    @contextmanager
    def connected(self, mesh: Mesh, averages: bool) -> Iterator[None]:
        """Within the block, the split has the options and the process groups of this strategy. Collective.

        Args:
            mesh: The ranks along the axes ``node`` and ``shard``.
            averages: Whether the gradients of the groups are averaged in every step.
        """
        s, split = self.strategy, self.split

        def world(group: Any) -> ProcessGroupWorld:
            made = ProcessGroupWorld(s.timeout, diagnose=s._diagnose, group=group)
            made.ledger = s.ledger
            return made

        # Calls of the module after the Trainer has ended take the group of the DTensors, which lives as long as they do.
        lasting = s.device_mesh["tensor_parallel"].get_group()
        split.sums, split.before_call = Sums(world(lasting)), partial(guards.wait_or_refuse, "a call", lasting)
        split.chunks, split.tiles = Chunks(self.chunks), self.tiles
        sums = Sums(world(mesh.group("shard")), self.activations)
        replicas = world(mesh.group("node")) if averages and mesh.sizes["node"] > 1 else None
        with (
            patched(split, sums=sums),
            patched(self, _replicas=replicas),
            patched(s.precision_plugin, clip_grad_by_norm=self._clip),
        ):
            yield

    # ------------------------------------------------------------------ steps

    def agree(self, inputs: Any = ()) -> None:
        """Give the ranks of a group one random state, from which dropout and loaders draw. Collective.

        Raises:
            ValueError: the inputs of the ranks differ.
        """
        s, world = self.strategy, self.split.sums.world
        assert isinstance(world, ProcessGroupWorld)
        with s._name_failed_rank("comparison of batches"):
            agree_on_inputs(inputs, world, s.root_device, LABEL, OWNER, "the layers of a model")

    @contextmanager
    def step(self, args: tuple[Any, ...] | None) -> Iterator[None]:
        """Within the block, the module computes. Collective.

        Args:
            args: The arguments of a step of Lightning: the batch and its index. ``None`` in a backward pass.
        """
        s, split = self.strategy, self.split
        if args is not None:
            split.sums.world.step = s.steps + 1
            self.agree(args)
            split.sums.begin(key(s.codecs.seed, s.steps, *(value for value in args[1:] if isinstance(value, int))))
        with patched(split, in_step=True):
            yield

    def after_backward(self, accumulates: bool) -> None:
        """Complete the gradients, unless those of further batches are added first. Collective."""
        self._is_averaged = False
        if not accumulates:
            self.average()

    def average(self) -> None:
        """Complete the gradients, if a backward pass has changed them. Collective."""
        if self._is_averaged:
            return
        s, split = self.strategy, self.split
        average_gradients(split.partial_parameters, split.sums.world, f"{LABEL}/weights", False)
        if self._replicas is not None:
            self._replicas.step = s.steps + 1
            average_gradients(s.lightning_module.parameters(), self._replicas, "replicas", s.find_unused_parameters)
        self._is_averaged = True

    def unite(self) -> None:
        """Compare the weights that are not split, and give a group those of its first rank where they differ. Collective.

        Each rank computes their gradients by itself, and on a GPU sums such as those of embeddings have no fixed order.
        """
        s = self.strategy
        group = s.device_mesh["tensor_parallel"].get_group()
        with torch.no_grad(), s._name_failed_rank("comparison of whole weights"):
            whole = [local(p) for p in s.lightning_module.parameters() if p.requires_grad and is_replicated(p)]
            differed = equal.share(whole, dist.get_global_rank(group, 0), group)
        if differed and not self._warned:
            self._warned = True
            rank_zero_warn(
                f"{OWNER}: step {s.steps}: weights that are not split differ within a group, by rounding or because ranks have "
                f"written different ones; all take those of its first rank, every {drift.EVERY} steps"
            )

    def _clip(self, optimizer: Optimizer, clip_val: float) -> None:
        parameters: Iterator[torch.Tensor] = self.strategy.precision_plugin.main_params(optimizer)
        clip_gradients(parameters, clip_val, self.split.sums.world, LABEL)
