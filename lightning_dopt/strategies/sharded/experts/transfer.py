"""An all-to-all of rows that starts and ends at different moments, in the forward and in the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import World
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.compress._wire import as_bytes, section
from lightning_dopt.compress.base import Compressor
from lightning_dopt.errors import RefusalError

Wait = Callable[[], Sequence[Tensor]]


@dataclass(frozen=True)
class Transfer:
    """Sends consecutive rows of some matrices to each rank. A rank's own rows are neither sent nor compressed.

    Attributes:
        world: The ranks.
        sent: The number of rows for each rank.
        received: The number of rows from each rank.
        label: In the ledger.
        codec: Compresses the first matrix; ``None`` sends it unchanged.
        seed: Seed of the codec, equal on all ranks.
    """

    world: World
    sent: Sequence[int]
    received: Sequence[int]
    label: str
    codec: Compressor | None
    seed: int

    def back(self, label: str) -> Transfer:
        """Return the transfer of an answer to each row."""
        return replace(self, sent=self.received, received=self.sent, label=label, seed=key(self.seed, len(label)))

    def start(self, *matrices: Tensor) -> Wait:
        """Start to send. Returns a function that waits for the rows of all ranks, through which gradients flow.

        Autograd runs nodes in the reverse of their order, so whatever is computed between start and wait also hides the
        transfer of the gradients.
        """
        flight = _Flight(self)
        link = _Start.apply(flight, *matrices)
        return lambda: _Wait.apply(flight, link)

    def post(self, matrices: Sequence[Tensor]) -> Wait:
        """Like :meth:`start`, without gradients."""
        rank, device = self.world.rank, matrices[0].device
        rows = list(zip(*(torch.split(matrix.detach(), list(self.sent)) for matrix in matrices), strict=True))
        own = rows[rank]
        send = {j: self._encode(rows[j], j) for j, count in enumerate(self.sent) if count and j != rank}
        nbytes = {j: sum(self._lengths(own, count)) for j, count in enumerate(self.received) if count and j != rank}
        boxes = {j: torch.empty(n, dtype=torch.uint8, device=device) for j, n in nbytes.items()}
        pending = self.world.exchange(send, nbytes, self.label, boxes)

        def wait() -> list[Tensor]:
            parts = {j: self._decode(payload, own, j) for j, payload in pending.wait().items()} | {rank: own}
            return [torch.cat(pieces) for pieces in zip(*(parts[j] for j in sorted(parts)), strict=True)]

        return wait

    def _lengths(self, like: Sequence[Tensor], count: int) -> list[int]:
        """The bytes of ``count`` rows of each matrix."""
        lengths = [count * matrix.shape[1] * matrix.element_size() for matrix in like]
        if self.codec is not None:
            lengths[0] = self.codec.payload_bytes((count, like[0].shape[1]))
        return lengths

    def _encode(self, rows: Sequence[Tensor], to: int) -> Tensor:
        first, *others = (matrix.contiguous() for matrix in rows)
        with full_precision(first.device):
            head = (
                as_bytes(first) if self.codec is None else self.codec.encode(first, key(self.seed, self.world.rank, to))
            )
        return torch.cat([head, *map(as_bytes, others)]) if others else head

    def _decode(self, payload: Tensor, like: Sequence[Tensor], source: int) -> Sequence[Tensor]:
        count = self.received[source]
        found: list[Tensor] = []
        for matrix, part in zip(like, torch.split(payload, self._lengths(like, count)), strict=True):
            shape = torch.Size((count, matrix.shape[1]))
            if found or self.codec is None:
                found.append(section(part, 0, shape.numel(), matrix.dtype).view(shape))
                continue
            with full_precision(part.device):
                found.append(self.codec.decode(part, shape, matrix.dtype, key(self.seed, source, self.world.rank)))
        return found


class _Flight:
    """What the two nodes of a transfer share: the pending rows, and later their pending gradients."""

    def __init__(self, transfer: Transfer) -> None:
        self.transfer = transfer
        self.pending: list[Wait] = []


class _Start(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, flight: _Flight, *matrices: Tensor) -> Tensor:
        ctx.flight, ctx.floats = flight, [matrix.is_floating_point() for matrix in matrices]
        flight.pending.append(flight.transfer.post(matrices))
        return matrices[0].new_zeros(())

    @staticmethod
    def backward(ctx: Any, _: Tensor) -> tuple[Tensor | None, ...]:
        gradients = iter(ctx.flight.pending.pop()())
        return None, *(next(gradients) if is_float else None for is_float in ctx.floats)


class _Wait(torch.autograd.Function):
    @staticmethod
    def forward(ctx: Any, flight: _Flight, link: Tensor) -> tuple[Tensor, ...]:
        matrices = flight.pending.pop()()
        ctx.flight, ctx.floats = flight, [matrix.is_floating_point() for matrix in matrices]
        ctx.mark_non_differentiable(*(matrix for matrix in matrices if not matrix.is_floating_point()))
        return tuple(matrices)

    @staticmethod
    def backward(ctx: Any, *gradients: Tensor) -> tuple[None, Tensor]:
        if torch.is_grad_enabled():
            raise RefusalError("ShardedStrategy(split='experts'): has no second derivatives; leave create_graph out")
        transfer: Transfer = ctx.flight.transfer
        floats = [gradient for gradient, is_float in zip(gradients, ctx.floats, strict=True) if is_float]
        ctx.flight.pending.append(transfer.back(f"{transfer.label}/gradients").post(floats))
        return None, floats[0].new_zeros(())
