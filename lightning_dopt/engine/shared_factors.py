"""Low ranks in four bits between machines, whose devices divide the products and the residual.

Each device holds the same share of a bucket as with quantized gradients, and multiplies only the rows that it covers. The thin
products are summed within the machine, and then cross the link as if one device had found them.
"""

from __future__ import annotations

from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.random import key
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.compress._held import Held
from lightning_dopt.compress.memory import ErrorFeedback
from lightning_dopt.engine.channel import Channel, RoundWire
from lightning_dopt.engine.two_levels import share_of
from lightning_dopt.flat.slots import Lane
from lightning_dopt.plan import Sync


class SharedFactorsChannel(Channel):
    """Averages the gradients of a machine's devices, and then those of the machines.

    Args:
        sync: What to do between the machines.
        lane: A bucket.
        world: The machines.
        *others: See :class:`Channel`.
        inside: The ranks of this machine.
        shared_memory: See :class:`Channel`.
    """

    memory: ErrorFeedback

    def __init__(
        self,
        sync: Sync,
        lane: Lane,
        world: World,
        *others: Any,
        inside: World,
        shared_memory: bool = False,
        **options: Any,
    ) -> None:
        super().__init__(sync, lane, world, *others, shared_memory=True, **options)
        self.averages_in = self.transfers.sums_in = inside
        self.sends_serially = False
        share = share_of(lane, inside.size)
        self._own = slice(inside.rank * share.numel, (inside.rank + 1) * share.numel)
        self.memory_start = self._own.start
        if not shared_memory:
            self.state.memory = {"residual": lane.live.new_zeros(share.numel, dtype=lane.message_dtype)}

    @property
    @override
    def hops(self) -> int:
        return super().hops + self.encoder.compressor.sums_per_message

    @override
    def is_inside(self, hop: int) -> bool:
        # The mean of the bucket comes first, and then each sum begins inside.
        hops_of_sum = self.hops // self.encoder.compressor.sums_per_message
        return hop == 0 or (hop - 1) % hops_of_sum == 0

    @override
    def _send_mean(self, inside: World, wire: RoundWire, message: Tensor) -> Comm[Tensor]:
        yield inside.all_reduce(message, f"{self.label}/site")
        own = message[self._own]
        residual = self.state.memory["residual"][: len(own)]
        own.div_(inside.size).add_(residual.to(own.device), alpha=self.memory.decay)
        seed = key(self.seed, wire.step)
        rounds = self.encoder.packing.rounds(
            message, self.state.codec, seed, self.world.size, message, (message, -1.0), Held(own, residual)
        )
        yield from self.transfers.sum_rounds(rounds, rounded=True)
        return message
