"""The sum of a short vector over all ranks, in four bits.

It takes the two phases of :class:`~lightning_dopt.sync.transport.TwoPhase`. But each block is one row of bytes with its own scale,
so that a few operations code the chunks of all ranks, however many there are.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import pad

from lightning_dopt.compress.quantize import SMALLEST_STEP

BLOCK = 64
_HALF = BLOCK // 2
ROW_BYTES = _HALF + torch.bfloat16.itemsize
_LEVELS = 7
Swap = Callable[[Mapping[int, Tensor], Mapping[int, int], Tensor], Generator[Any, Any, dict[int, Tensor]]]
"""Sends and receives bytes. It may replace the last argument by the bytes that another device has sent in this one's place."""


def blocks_of(count: int) -> int:
    """Return the number of blocks that hold so many values."""
    return -(-count // BLOCK)


def join_stacks(stacks: Sequence[Tensor]) -> Tensor:
    """Return one vector in which each tensor of each stack begins a block, since a shared scale would wipe out small tensors."""
    zeros = stacks[0].new_zeros(BLOCK)
    parts = []
    for stack in stacks:
        rows = stack.reshape(len(stack), stack[0].numel())
        gap = -rows.shape[1] % BLOCK
        if len(rows) == 1 or not gap:
            parts += [rows.flatten(), zeros[:gap]]
        else:
            parts.append(pad(rows, (0, gap)).flatten())
    return torch.cat(parts)


def split_stacks(vector: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Return views of a vector of :func:`join_stacks`, in the shapes of its stacks."""
    stacks = []
    for stack in like:
        count = stack[0].numel()
        width = BLOCK * blocks_of(count)
        part, vector = vector.tensor_split([len(stack) * width])
        stacks.append(part.view(len(stack), width)[:, :count].view(stack.shape))
    return stacks


def hops(size: int) -> int:
    """Return the transfers of one sum. Two ranks just swap their vectors."""
    return 2 if size > 2 else 1


def chunk_bytes(count: int, size: int) -> int:
    """Return the bytes that a rank sends to each other rank in each hop, for a vector of ``count`` values."""
    chunks = size if hops(size) == 2 else 1
    return ROW_BYTES * -(-blocks_of(count) // chunks)


def rounded_sum(vector: Tensor, size: int, rank: int, swap: Swap) -> Generator[Any, Any, Tensor]:
    """Return the sum, with equal bits on all ranks. ``vector`` is overwritten, such that those of all ranks add up to it."""
    nbytes = chunk_bytes(len(vector), size)
    others = [j for j in range(size) if j != rank]

    def from_all(chunks: Tensor) -> Generator[Any, Any, Tensor]:
        outgoing = chunks.view(-1, nbytes).expand(size, nbytes)
        received = yield from swap({j: outgoing[j] for j in others}, dict.fromkeys(others, nbytes), chunks)
        return _decode(torch.cat([outgoing[j] if j == rank else received[j] for j in range(size)])).view(size, -1)

    length = nbytes // ROW_BYTES * BLOCK
    payload = _encode(pad(vector, (0, -len(vector) % (length * size if hops(size) == 2 else length))))
    rows = yield from from_all(payload)
    total = rows.sum(0)
    if hops(size) == 2:
        own = _decode(payload).flatten()
        sums = yield from from_all(_encode(total))
        own.view(size, length)[rank] += sums[rank] - total
        total = sums.flatten()
    else:
        own = rows[rank]
    vector.copy_(own[: len(vector)])
    return total[: len(vector)].to(vector.dtype)


def _encode(vector: Tensor) -> Tensor:
    """Return the bytes of whole blocks."""
    blocks = vector.view(-1, BLOCK)
    steps = blocks.abs().amax(1, keepdim=True).div_(_LEVELS).clamp_(min=SMALLEST_STEP).bfloat16()
    codes = (blocks / steps).round_()
    pairs = torch.add(codes[:, :_HALF], codes[:, _HALF:], alpha=16).to(torch.int8)
    return torch.cat([pairs.view(torch.uint8), steps.view(torch.uint8)], 1).view(-1)


def _decode(payload: Tensor) -> Tensor:
    rows = payload.view(-1, ROW_BYTES)
    pairs = rows[:, :_HALF].view(torch.int8).float()
    second = (pairs / 16).round_()
    return torch.cat([pairs.sub_(second, alpha=16), second], 1).mul_(rows[:, _HALF:].view(torch.bfloat16))
