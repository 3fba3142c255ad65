"""Packs the messages of a channel into bytes, and unpacks those that it receives."""

from __future__ import annotations

from collections.abc import Sequence

import torch
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import Comm, Pending, World
from lightning_dopt.compress.allocation import RankAllocation, allocation_of
from lightning_dopt.compress.base import Codec, Share
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.compress.packing import Packing
from lightning_dopt.flat.slots import Lane

_ERRORS_KEY = 1 << 20
"""Sets the seeds of measured errors apart from those of messages."""


class Encoder:
    """The compressor of a sync for the tensors of one lane.

    Args:
        codec: A compressor, or a memory around one.
        lane: Layout of the messages.
        world: The ranks, which add up the errors that a budget depends on.
        label: Name in the ledger.
        share: Part of the sync's elements that are in this lane.
    """

    def __init__(self, codec: Codec, lane: Lane, world: World, label: str, share: float = 1.0) -> None:
        self.lane = lane
        self.world = world
        self.label = label
        self.compressor, memory = as_compressor(codec)
        self.shapes = [f.shape for f in lane.fields]
        self._has_memory = memory is not None
        scale = memory.scale if memory is not None else None
        self.allocation = allocation_of(self.compressor, self.shapes, share, scale)
        """The choice of a budget, if the compressor has one."""
        self.packing = Packing(self.parts(), self.shapes, scale)
        """How the tensors of the next message are packed; it changes only between messages."""

    @property
    def exact(self) -> bool:
        """Whether messages are the tensors as they are, see :attr:`Codec.exact`."""
        return self.compressor.exact

    @property
    def nbytes(self) -> int:
        """Length of the next message."""
        if self.exact:
            return self.lane.numel * self.lane.message_dtype.itemsize
        return self.packing.nbytes

    @property
    def checked(self) -> Packing | None:
        """The layout against which received messages are checked; ``None`` for exact ones, where any bytes are valid."""
        if self.exact:
            return None
        return self.packing

    def parts(self) -> list[Share]:
        """Return each compressor with the tensors that it packs."""
        if self.allocation is None:
            return self.compressor.parts(self.shapes)
        return self.allocation.parts()

    def encode(self, value: Tensor, seed: int, room: Tensor | None = None) -> Tensor:
        """The bytes of a flat tensor; ``room`` is scratch, see :meth:`Packing.encode`."""
        if not self.exact:
            # Receivers know the first seed; the second makes the ranks' random rounding independent.
            return self.packing.encode(value, seed, key(seed, self.world.rank), room)
        if self._has_memory:
            # The value may be the memory's own tensor, which is updated before the transfer ends.
            value = value.clone()
        return value.view(torch.uint8)

    def decode_add(self, payload: Tensor, seed: int, out: Tensor, weight: float) -> None:
        """Add ``weight`` times the decoded message to the flat tensor ``out``."""
        if self.exact:
            out.add_(payload.view(out.dtype), alpha=weight)
        else:
            self.packing.decode_add(payload, out, weight, seed)

    def decode_sum(self, messages: Sequence[tuple[float, Tensor]], seed: int, out: Tensor) -> Tensor:
        """Overwrite the flat tensor ``out`` with the weighted sum of the decoded messages, and return it."""
        if not self.exact:
            return self.packing.decode_sum(messages, out, seed)
        out.zero_()
        for weight, payload in messages:
            self.decode_add(payload, seed, out, weight)
        return out

    def measure(self, values: Sequence[Tensor], round_: int, seed: int) -> Pending | Tensor | None:
        """If a budget chooses again after this round, begin to sum the errors of its options over all ranks."""
        if self.allocation is None or not self.allocation.budget.due(round_):
            return None
        if isinstance(self.allocation, RankAllocation):
            self.allocation.sending()
            return None
        return self._start_sum(self.allocation.measure(values, key(seed, _ERRORS_KEY)))

    def _start_sum(self, errors: Tensor) -> Pending | Tensor:
        if self.world.size > 1:
            return self.world.all_reduce(errors, self.label)
        return errors

    def choose(self, errors: Pending | Tensor | None, mixed: Tensor) -> Comm[None]:
        """From the next message on, pack as the budget chooses for the errors of :meth:`measure`, or for the round's result."""
        if isinstance(self.allocation, RankAllocation):
            errors = self._start_sum(self.allocation.measure([mixed], 0))
        if errors is None or self.allocation is None:
            return
        if isinstance(errors, Tensor):
            self.allocation.update(errors)
        else:
            self.allocation.update((yield errors))
        self.packing = self.packing.repacked(self.parts())

    def load(self, choice: Tensor) -> None:
        """Restore the budget's choice of compressors from a checkpoint."""
        assert self.allocation is not None
        self.allocation.load(choice)
        self.packing = self.packing.repacked(self.parts())
