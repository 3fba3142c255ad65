"""Three degrees of sharding: the more often a state travels, the fewer ranks share it."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_int
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import key
from lightning_dopt.comm import outside
from lightning_dopt.comm.groups import device_of
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.compress.dense import Identity
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError

from . import _private
from .collectives import PackedAllGather, PackedReduceScatter
from .message import Message

WITHIN = "gradients_within"
"""Label in the ledger of the gradients that stay within a group."""


class Degrees:
    """Keeps weights and gradients in small groups of ranks between two optimizer steps.

    Optimizer states and the exact weights are sharded over all ranks. Once per optimizer step, weights are gathered from all
    ranks and gradients are summed over all. Every other pass gathers from a copy that ``weights`` consecutive ranks share, and
    adds to sums that ``gradients`` consecutive ranks share.

    Args:
        owner: Name of the strategy, for errors.
        weights: Ranks that share a copy of the weights; 0 keeps none.
        gradients: Ranks that share the accumulated gradients; 0 means all.

    Source: Xu et al., "Scaling Large Language Model Training on Frontier with Low-Bandwidth Partitioning", arXiv 2501.04266,
    where the degrees are the 2 dies of a GPU, the 8 of a node, and all. Reconstructed without the paper's full text.
    """

    def __init__(self, owner: str, weights: int, gradients: int) -> None:
        self.owner = owner
        self.weights = check_int(owner, "weight_degree", weights, 0)
        self.gradients = check_int(owner, "gradient_degree", gradients, 0)
        self._meshes: dict[int, Mesh] = {}
        self._gathers: list[_KeptAllGather] = []
        self._reduces: list[_HeldReduceScatter] = []
        self.training = self.accumulating = False

    def __bool__(self) -> bool:
        return bool(self.weights or self.gradients)

    def check(self, size: int) -> None:
        """Raise ``ValueError`` if a degree does not divide the ranks into several groups."""
        for name, degree in (("weight_degree", self.weights), ("gradient_degree", self.gradients)):
            if degree and (size % degree or degree == size):
                raise RefusalError(
                    f"{self.owner}({name}={degree}): must divide the number of ranks, {size}, into several groups"
                )

    def attach(self, module: nn.Module, timeout: timedelta) -> None:
        """Wrap the collectives that :meth:`ShardCodecs.attach` has installed. Collective.

        Raises:
            ValueError: the module has sharded itself over fewer than all ranks.
        """
        size = dist.get_world_size()
        self._gathers, self._reduces = [], []
        for degree in filter(None, (self.weights, self.gradients)):
            self._meshes.setdefault(degree, Mesh(timeout, across=size // degree, within=degree))
        for shard in _private.shard_modules(module) if self else ():
            if (unit := _private.group_of(shard)) is None:
                continue
            gather, reduce = _private.collectives_of(unit)
            if gather.size != size:
                raise RefusalError(
                    f"{self.owner}(weight_degree, gradient_degree): need parameters sharded over all ranks"
                )
            if self.weights:
                group = self._meshes[self.weights].group("within", purpose="weights")
                self._gathers.append(_KeptAllGather(gather, unit, group, lambda: self.training))
                shard.set_custom_all_gather(self._gathers[-1])
            if self.gradients:
                groups = self._meshes[self.gradients].group("within"), self._meshes[self.gradients].group("across")
                self._reduces.append(_HeldReduceScatter(reduce, unit, groups, lambda: self.accumulating))
                shard.set_custom_reduce_scatter(self._reduces[-1])

    @contextmanager
    def forward(self) -> Iterator[None]:
        """Within the block, a training step uses the copies of the weights, unless a hook has changed a shard. Collective."""
        kept = [gather for gather in self._gathers if gather.is_current]
        if kept:
            changed = torch.tensor(
                [any(gather.has_changed() for gather in kept)], dtype=torch.int32, device=device_of(None)
            )
            dist.all_reduce(changed, dist.ReduceOp.MAX)  # all ranks must gather from the same groups
            outside.count_all_reduce(changed.nbytes, None)
            for gather in kept if changed.item() else ():
                gather.kept = None
        with patched(self, training=True):
            yield

    def backward(self, accumulating: bool) -> AbstractContextManager[None]:
        """Within the block, a backward pass uses the copies; if more follow before the step, gradients stay in their groups."""
        return patched(self, training=True, accumulating=accumulating)

    def flush(self) -> None:
        """Add the gradients of units that the last backward pass of a step has not used. Collective."""
        for reduce in self._reduces:
            reduce.flush()

    def close(self) -> None:
        """Free the copies, and destroy the groups."""
        for gather in self._gathers:
            gather.kept = None
        while self._meshes:
            self._meshes.popitem()[1].close()


class _KeptAllGather:
    """Gathers from all ranks once per optimizer step, and then from the parts that the ranks of a group have kept."""

    def __init__(self, usual: PackedAllGather, unit: Any, group: dist.ProcessGroup, active: Callable[[], bool]) -> None:
        self.usual, self.unit, self.group, self.active, self.allocate = usual, unit, group, active, usual.allocate
        self.kept: Tensor | None = None
        self._step = -1
        self._digests: list[int] = []

    @property
    def is_current(self) -> bool:
        return self.kept is not None and self._step == self.usual.counter.step

    def has_changed(self) -> bool:
        return digests(_private.padded_shards(self.unit)) != self._digests

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        if not self.active() or group.size() != self.usual.size:
            self.usual(output_tensor, input_tensor, group)
        elif self.is_current and self.kept is not None and self.kept.dtype == output_tensor.dtype:
            self.usual(output_tensor, self.kept, self.group)
        else:
            self.usual(output_tensor, input_tensor, group)
            self.kept = output_tensor.view(self.group.size(), -1)[self.group.rank()].clone()
            self._step, self._digests = self.usual.counter.step, digests(_private.padded_shards(self.unit))


class _HeldReduceScatter(PackedReduceScatter):
    """Sums within a group in every backward pass, and across groups only in the last one of a step."""

    first_label = WITHIN

    def __init__(
        self,
        usual: PackedReduceScatter,
        unit: Any,
        groups: tuple[dist.ProcessGroup, dist.ProcessGroup],
        accumulating: Callable[[], bool],
    ) -> None:
        super().__init__(usual.compressor or Identity(), usual.counter, usual.index, usual.parts, groups)
        self.unit, self.accumulating = unit, accumulating
        self._held: tuple[Tensor, Message, list[Any]] | None = None

    def _across(self, message: Message, sums: Tensor, seed: int) -> Tensor:
        trained = [p for p in _private.parameters_of(self.unit) if p.requires_grad]
        # A message that lacks parameters has no known layout, and torch scales one in float16 before and after the sum.
        if sums.shape[1] != sum(n for n, _ in self.parts()) or message.dtype == torch.float16:
            return super()._across(message, sums, seed)
        if self._held is not None and list(map(id, self._held[2])) != list(map(id, trained)):
            return super()._across(message, sums, seed)
        if self._held is not None:
            sums += self._held[0]
        self._held = (sums, message, trained) if self.accumulating() else None
        return super()._across(message, sums, seed) if self._held is None else torch.zeros_like(sums[0])

    @torch.no_grad()
    def flush(self) -> None:
        if self._held is None:
            return
        (sums, message, trained), self._held = self._held, None
        size = dist.get_world_size()
        mean = super()._across(message, sums, key(self._seed(), 3)).div_(size)
        lengths = [p.numel() // max(1, len(p)) * -(-len(p) // size) for p in trained]
        for parameter, padded in zip(trained, torch.split(mean, lengths), strict=True):
            if parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
            local = parameter.grad.to_local()
            local.add_(padded[: local.numel()].view(local.shape).to(local))
