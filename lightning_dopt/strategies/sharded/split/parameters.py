"""Parameters that are DTensors to optimizers and checkpoints, and this rank's plain shards to the model's code."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.tensors import local
from lightning_dopt.comm.world import World

from . import _private

BUCKET = 2**25
"""Bytes of gradients in one message."""


@dataclass(frozen=True)
class Cut:
    """The layout of a parameter in a group of ranks. By default all have the whole parameter, and compute its whole gradient.

    Attributes:
        dim: The dimension that is cut into shards.
        parts: The number of matrices that are fused along it. A rank has a shard of each.
        partial: The parameter is whole, but each rank computes only a term of its gradient.
        summed: The parameter is whole, and added to results that the ranks sum: a bias.
    """

    dim: int | None = None
    parts: int = 1
    partial: bool = False
    summed: bool = False

    def shard(self, whole: Tensor, rank: int, size: int) -> Tensor:
        """Return a copy of a rank's part of a whole value."""
        if self.dim is not None:
            whole = torch.cat(whole.chunk(self.parts * size, self.dim)[rank::size], self.dim)
        return whole.clone(memory_format=torch.contiguous_format)

    def distribute(self, parameter: Tensor, mesh: Any, device: torch.device) -> nn.Parameter:
        """Return a parameter as a DTensor on a mesh of one dimension. Nothing is sent."""
        from torch.distributed.tensor import DTensor, Replicate, Shard

        place: Any = Replicate()
        if self.dim is not None:
            place = Shard(self.dim) if self.parts == 1 else _private.strided_shard(self.dim, self.parts)
        own = self.shard(parameter.detach(), mesh.get_local_rank(), mesh.size())
        own = own if own.is_meta else own.to(device)
        stride = torch.empty(parameter.shape, device="meta").stride()
        spread = DTensor.from_local(own, mesh, [place], run_check=False, shape=parameter.shape, stride=stride)
        return nn.Parameter(spread, parameter.requires_grad)


WHOLE = Cut()


class Views(dict[str, Any]):
    """The table of a module's parameters. While the model computes, their attributes are plain tensors.

    ``parameters()`` and ``state_dict()`` iterate over the table, and so always find the parameters themselves.

    Args:
        parameters: By name.
        cuts: Cuts of those that are not :data:`WHOLE`.
        size: The number of ranks in the group.
        computes: Tells whether the code that is running may take this rank's part of a parameter with this cut.
    """

    def __init__(
        self, parameters: Mapping[str, Any], cuts: Mapping[str, Cut], size: int, computes: Callable[[Cut], bool]
    ) -> None:
        super().__init__(parameters.items())
        self.cuts, self.size, self.computes = cuts, size, computes

    def __getitem__(self, key: str) -> Any:
        parameter, cut = super().__getitem__(key), self.cuts.get(key, WHOLE)
        if parameter is None or not self.computes(cut):
            return parameter
        own = local(parameter)
        if cut.summed:
            return _Scaled.apply(own, 1 / self.size, 1)
        if cut.partial:  # their mean is taken, which can be repeated while gradients accumulate
            return _Scaled.apply(own, 1, self.size)
        if own.grad_fn is not None and parameter.grad is not None:
            own.grad = local(parameter.grad)  # for a step that optimizes by hand
        return own


class _Scaled(torch.autograd.Function):
    """Multiplies a value by one factor, and its gradient by another."""

    @staticmethod
    def forward(ctx: Any, value: Tensor, factor: float, gradient_factor: float) -> Tensor:
        ctx.factor = gradient_factor
        return value * factor

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None, None]:
        return gradient * ctx.factor, None, None


def is_replicated(tensor: Any) -> bool:
    """Return whether all ranks of a group have the whole tensor."""
    return all(place.is_replicate() for place in getattr(tensor, "placements", ()))


# ---------------------------------------------------------------------- gradients


@torch.no_grad()
def average_gradients(parameters: Iterable[Tensor], world: World, label: str, find_unused: bool) -> None:
    """Replace this rank's part of each gradient by its mean over some ranks. Collective.

    Args:
        parameters: The same on all ranks.
        world: The ranks.
        label: In the ledger.
        find_unused: Whether only some ranks may have a gradient. The others then count as zero.
    """
    trained = [p for p in parameters if p.requires_grad]
    if find_unused and trained:
        used = torch.tensor([p.grad is not None for p in trained], dtype=torch.uint8).to(trained[0].device)
        for parameter, anywhere in zip(trained, world.all_reduce_max(used, label).wait().tolist(), strict=True):
            if anywhere and parameter.grad is None:
                parameter.grad = torch.zeros_like(parameter)
    for bucket in _buckets([local(p.grad) for p in trained if p.grad is not None]):
        flat = torch.cat([gradient.reshape(-1) for gradient in bucket]).div_(world.size)
        means = torch.split(world.all_reduce(flat, label).wait(), [gradient.numel() for gradient in bucket])
        for gradient, mean in zip(bucket, means, strict=True):
            gradient.copy_(mean.view(gradient.shape))


def _buckets(tensors: Sequence[Tensor]) -> Iterator[list[Tensor]]:
    for dtype in dict.fromkeys(tensor.dtype for tensor in tensors):
        bucket, nbytes = [], 0
        for tensor in (tensor for tensor in tensors if tensor.dtype == dtype):
            bucket.append(tensor)
            nbytes += tensor.nbytes
            if nbytes >= BUCKET:
                yield bucket
                bucket, nbytes = [], 0
        if bucket:
            yield bucket


@torch.no_grad()
def clip_gradients(parameters: Iterable[Tensor], limit: float, world: World, label: str) -> None:
    """Do what ``clip_grad_norm_`` does to whole gradients, with one message; on DTensors it sends one for each. Collective."""
    gradients = [p.grad for p in parameters if p.grad is not None]
    if not gradients:
        return
    own = [local(gradient) for gradient in gradients]
    dtype = torch.promote_types(own[0].dtype, torch.float32)
    # A gradient that all ranks hold counts once, on rank 0.
    counted = [part for part, whole in zip(own, gradients, strict=True) if not (world.rank and is_replicated(whole))]
    squares = own[0].new_zeros(1, dtype=dtype)
    if counted:
        squares += torch.stack([torch.linalg.vector_norm(part, dtype=dtype) for part in counted]).square().sum()
    norm = world.all_reduce(squares, label, overhead=True).wait()[0].sqrt()
    torch._foreach_mul_(own, (limit / (norm + 1e-6)).clamp(max=1.0))
