"""The sums of a split layer: of its output in the forward pass, and of its input's gradient in the backward pass."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.autograd.function import once_differentiable
from torch.nn import functional

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import World
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.compress.base import Compressor

from . import _private

LABEL = "tensor"
FORWARD, BACKWARD, CHECK = f"{LABEL}/activations", f"{LABEL}/gradients", f"{LABEL}/check"
Wait = Callable[[], Tensor]


class Sums:
    """Sums tensors over the ranks of a group. All ranks get the same bits, also with a codec.

    Args:
        world: The group.
        codec: Compresses the terms; ``None`` sends them unchanged.
    """

    def __init__(self, world: World, codec: Compressor | None = None) -> None:
        self.world, self.codec = world, codec
        self.checking = False
        """Whether a check is running. Its sums are exact, and count as overhead."""
        self.begin(0)

    def begin(self, seed: int) -> None:
        """Begin a step, with a seed for the codec that is equal on all ranks."""
        self._seed, self._messages, self._entries = seed, 0, 0

    def start(self, term: Tensor, label: str) -> Wait:
        """Start to sum a tensor. Returns a function that waits for the sum. Collective."""
        if self.codec is None or self.checking:
            total = term.detach().clone(memory_format=torch.contiguous_format)  # the sum is in place
            return self.world.all_reduce(total, CHECK if self.checking else label, overhead=self.checking).wait
        self._messages += 1
        flat, shape, dtype = term.detach().reshape(-1), term.shape, term.dtype
        flat = flat.to(torch.promote_types(dtype, torch.float32))
        start = self._gathered if self.world.size == 2 else self._scattered
        wait = start(flat, label, key(self._seed, self._messages))
        return lambda: wait()[: shape.numel()].view(shape).to(dtype)

    def _gathered(self, flat: Tensor, label: str, seed: int) -> Wait:
        """Send the compressed term to all ranks, each of which decodes all terms, also its own."""
        pending = self.world.all_gather(self._encode(flat, key(seed, self.world.rank)), label)
        length, dtype = len(flat), flat.dtype
        return lambda: self._added(pending.wait(), length, dtype, seed)

    def _scattered(self, flat: Tensor, label: str, seed: int) -> Wait:
        """Sum a piece on each rank, and compress it again. The bytes of gathering whole terms grow with the number of ranks."""
        world, dtype = self.world, flat.dtype
        pieces = functional.pad(flat, (0, -len(flat) % world.size)).view(world.size, -1)
        length = pieces.shape[1]
        send = {j: self._encode(piece, key(key(seed, j), world.rank)) for j, piece in enumerate(pieces)}
        own = send.pop(world.rank)
        pending = world.exchange(send, dict.fromkeys(send, len(own)), label)

        def wait() -> Tensor:
            terms = pending.wait() | {world.rank: own}
            piece = self._added([terms[j] for j in range(world.size)], length, dtype, key(seed, world.rank))
            sums = world.all_gather(self._encode(piece, key(key(seed, -1, world.rank), 0)), label).wait()
            return torch.cat([self._added([sums[j]], length, dtype, key(seed, -1, j)) for j in range(world.size)])

        return wait

    def _encode(self, flat: Tensor, seed: int) -> Tensor:
        assert self.codec is not None
        with full_precision(flat.device):
            return self.codec.encode(flat, seed)

    def _added(self, payloads: Sequence[Tensor] | Tensor, length: int, dtype: torch.dtype, seed: int) -> Tensor:
        assert self.codec is not None
        total = torch.zeros(length, dtype=dtype, device=payloads[0].device)
        with full_precision(total.device):
            for j, payload in enumerate(payloads):
                self.codec.decode_add(payload, total, 1.0, key(seed, j))
        return total

    def enter(self, x: Tensor) -> Tensor:
        """Return the input of column layers, such that the backward pass sums its gradient.

        One node starts the sum, and another waits for it. Autograd runs all other work that is ready before it waits, such as that
        of another chunk, and waits first for the sum that began first.
        """
        if not (x.requires_grad and torch.is_grad_enabled()):
            return x
        kind = x.device.type
        is_cast = torch.is_autocast_enabled(kind) and x.dtype == torch.float32
        dtype = torch.get_autocast_dtype(kind) if is_cast else x.dtype  # in which the layers compute the gradient
        waits: list[Wait] = []
        waiting = _Backward.apply(x, lambda gradient: waits.pop()().to(gradient.dtype))
        self._entries += 1
        _private.postpone(waiting, self._entries)

        def start(gradient: Tensor) -> Tensor:
            waits.append(self.start(gradient.to(dtype), BACKWARD))
            return gradient

        return _Backward.apply(waiting, start)


class _Backward(torch.autograd.Function):
    """Changes nothing in the forward pass, and passes the gradient through a function."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, function: Callable[[Tensor], Tensor]) -> Tensor:
        ctx.function = function
        return x.view_as(x)

    @staticmethod
    @once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return ctx.function(gradient), None


class Total(torch.autograd.Function):
    """The sum that a term has gone into. All ranks compute the same loss from it, so its gradient is that of the term."""

    @staticmethod
    def forward(ctx: Any, term: Tensor, wait: Wait) -> Tensor:
        """Wait for the sum."""
        return wait().detach()  # not a view, which could not be changed in place

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        """Pass the gradient on unchanged."""
        return gradient, None
