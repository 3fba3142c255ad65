"""Compressed all-gather and reduce-scatter, with the interface of ``fully_shard``'s custom collectives."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import cast

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm import outside
from lightning_dopt.comm.ledger import Ledger, all_gather_bytes
from lightning_dopt.compress.base import Compressor
from lightning_dopt.errors import RefusalError

from .message import Message, Parts

GATHERED, SECONDARY, REDUCED, REPLICATED = "weights", "secondary", "gradients", "replicas"


class Counter:
    """State shared by all collectives of a model: the step, which seeds them, and the count of bytes.

    Args:
        seed: Seed of all random rounding.
        ledger: Counts bytes.
    """

    def __init__(self, seed: int, ledger: Ledger) -> None:
        self.seed, self.ledger = seed, ledger
        self.step = 0
        """Optimizer steps so far. Weights gathered twice within a step are rounded the same way both times."""

    @contextmanager
    def sending(self, label: str, nbytes: int) -> Iterator[None]:
        """Count ``nbytes`` sent by this rank in a collective, and the time it takes on the host."""
        start = time.perf_counter()
        yield
        self.ledger.sent(label, nbytes)
        self.ledger.stalled(label, time.perf_counter() - start)


class _Comm:
    def __init__(self, compressor: Compressor | None, counter: Counter, index: int) -> None:
        self.compressor, self.counter, self.index = compressor, counter, index

    def allocate(self, size: Sequence[int], *, dtype: torch.dtype, device: torch.device) -> Tensor:
        """Allocate a buffer with torch's default allocator."""
        return torch.empty(*size, dtype=dtype, device=device)


class PackedAllGather(_Comm):
    """All-gather of compressed weights: each rank encodes its shard, and all ranks decode it, including its owner.

    So all ranks compute with the same weights, ``decode(encode(w))``, while the shards themselves stay exact. The seed is a
    function of the optimizer step and the owner, so backward uses the same weights as forward.

    Args:
        compressor: ``None`` sends shards uncompressed.
        counter: See :class:`Counter`.
        index: Index of the group of parameters; part of the seed.
        parts: Layout of a shard.
        size: Number of shards. A gather over fewer ranks is that of a secondary copy, which was decoded before and is sent
            uncompressed.
    """

    def __init__(self, compressor: Compressor | None, counter: Counter, index: int, parts: Parts, size: int) -> None:
        super().__init__(compressor, counter, index)
        self.parts, self.size = parts, size

    def __call__(
        self, output_tensor: Tensor, input_tensor: Tensor, group: dist.ProcessGroup, async_op: bool = False
    ) -> None:
        """Fill ``output_tensor`` with the shards of all ranks, in rank order; complete when it returns."""
        size = group.size()
        if self.compressor is None or size != self.size:
            sent = all_gather_bytes(input_tensor.numel() * input_tensor.dtype.itemsize, size)
            with self.counter.sending(GATHERED if size == self.size else SECONDARY, sent):
                _collective("all_gather_single", "all_gather_into_tensor")(output_tensor, input_tensor, group=group)
            return
        numel, known = input_tensor.numel(), sum(n for n, _ in self.parts)
        if known != numel:
            raise RuntimeError(f"a message of fully_shard has {numel} elements, but its parameters have {known}")
        message = Message(self.compressor, self.parts, input_tensor.dtype)
        own = message.pack(input_tensor, self._seed(group.rank()))
        payloads = own.new_empty(size * own.numel())
        with self.counter.sending(GATHERED, all_gather_bytes(own.numel(), size)):
            _collective("all_gather_single", "all_gather_into_tensor")(payloads, own, group=group)
        output_tensor.zero_()
        for owner, (payload, share) in enumerate(
            zip(payloads.view(size, -1), output_tensor.view(size, -1), strict=True)
        ):
            message.unpack_add(payload, share, self._seed(owner))

    def _seed(self, owner: int) -> int:
        return key(self.counter.seed, 0, self.counter.step, self.index, owner)


class PackedReduceScatter(_Comm):
    """Reduce-scatter of compressed gradients: an all-to-all of compressed shards, decoded and summed in float32.

    In one hop every gradient is compressed once. In two hops shards are first summed within nodes; then the sums are compressed
    again and summed across nodes. Each rank compresses its own shard, too.

    Args:
        compressor: ``None`` uses torch's reduce-scatter.
        counter: See :class:`Counter`.
        index: Index of the group of parameters; part of the seed.
        parts: Returns the layout of a shard of the currently trainable parameters.
        hops: The process groups of the two hops: the ranks of this node, and the ranks with the same position in all nodes;
            ``None`` for one hop.
        replicas: Ranks with the same shard (hybrid sharding), over which torch averages afterwards, uncompressed.
    """

    first_label = REDUCED
    """In the ledger, of the first of two hops."""

    def __init__(
        self,
        compressor: Compressor | None,
        counter: Counter,
        index: int,
        parts: Callable[[], Parts],
        hops: tuple[dist.ProcessGroup, dist.ProcessGroup] | None = None,
        replicas: int = 1,
    ) -> None:
        super().__init__(compressor, counter, index)
        self.parts, self.hops, self.replicas = parts, hops, replicas
        self._last = (-1, 0)

    def __call__(
        self,
        output_tensor: Tensor,
        input_tensor: Tensor,
        group: dist.ProcessGroup,
        op: dist.ReduceOp | dist.ReduceOp.RedOpType,
        async_op: bool = False,
    ) -> None:
        """Fill ``output_tensor`` with the sum or mean of this rank's shard; complete when it returns."""
        size, itemsize = group.size(), input_tensor.dtype.itemsize
        if self.replicas > 1:
            shared = -(-2 * (self.replicas - 1) * output_tensor.numel() * itemsize // self.replicas)
            self.counter.ledger.sent(REPLICATED, shared)
        if self.compressor is None:
            with self.counter.sending(REDUCED, (size - 1) * output_tensor.numel() * itemsize):
                _collective("reduce_scatter_single", "reduce_scatter_tensor")(
                    output_tensor, input_tensor, group=group, op=op
                )
            if dist.get_backend(group) == "gloo":  # which all-reduces the whole input, and so sends twice as much
                outside.count((size - 1) * output_tensor.nbytes)
            return
        if op not in (dist.ReduceOp.SUM, dist.ReduceOp.AVG):
            raise RefusalError(f"set_gradient_divide_factor: compressed gradients are summed or averaged, not {op}")
        parts = self.parts()
        if sum(n for n, _ in parts) != output_tensor.numel():  # some parameters had no gradient in this step
            parts = [(output_tensor.numel(), False)]
        message, seed = Message(self.compressor, parts, input_tensor.dtype), self._seed()
        shares = input_tensor.view(size, -1)
        if self.hops is None:
            total = self._hop(message, shares[:, None], group, key(seed, 0))[0]
        else:
            local, across = self.hops
            chunks = shares.view(across.size(), local.size(), -1).transpose(0, 1)
            sums = self._hop(message, chunks, local, key(seed, 1, across.rank()), self.first_label)
            total = self._across(message, sums, seed)
        output_tensor.copy_(total.div_(size) if op == dist.ReduceOp.AVG else total)

    def _across(self, message: Message, sums: Tensor, seed: int) -> Tensor:
        """Run the second hop on the sums of this node, one for each node."""
        assert self.hops is not None
        local, across = self.hops
        return self._hop(message, sums.to(message.dtype)[:, None], across, key(seed, 2, local.rank()))[0]

    def _hop(
        self, message: Message, chunks: Tensor, group: dist.ProcessGroup, seed: int, label: str = REDUCED
    ) -> Tensor:
        """Send ``chunks[i]`` (several shards) to rank ``i`` of the group; returns the float32 sums of the received ones."""
        size, count, length = chunks.shape
        rank = group.rank()
        own = torch.stack(
            [
                torch.cat([message.pack(chunks[to, c], key(seed, rank, to, c)) for c in range(count)])
                for to in range(size)
            ]
        )
        arrived = torch.empty_like(own)
        with self.counter.sending(label, (size - 1) * own.shape[1]):
            dist.all_to_all_single(arrived, own, group=group)
        sums = torch.zeros(count, length, dtype=torch.float32, device=chunks.device)
        for origin, payloads in enumerate(arrived):
            for c, payload in enumerate(payloads.view(count, -1)):
                message.unpack_add(payload, sums[c], key(seed, origin, rank, c))
        return sums

    def _seed(self) -> int:
        """A new seed for every message, also within a step (gradient accumulation)."""
        step, number = self._last
        self._last = (self.counter.step, number + 1 if step == self.counter.step else 0)
        return key(self.counter.seed, 1, *self._last, self.index)


def _collective(name: str, older: str) -> Callable[..., object]:
    """Get a collective by its name since torch 2.14, which warns about the older one, or by the older one."""
    return cast(Callable[..., object], getattr(dist, name, None) or getattr(dist, older))
