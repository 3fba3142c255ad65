"""Where the agents are: on an axis of one tensor, or each on its own rank. Both forms count the same bytes."""

from __future__ import annotations

from collections.abc import Callable, Mapping

import torch
from torch import Tensor

from lightning_dopt.comm.world import World
from lightning_dopt.compress import as_bytes, section
from lightning_dopt.compress._wire import pack_signs, unpack_signs
from lightning_dopt.contrib.messages.coding import Coding
from lightning_dopt.errors import RefusalError

Count = Callable[[str, int | Tensor], None]
"""Adds bytes under a label."""


class Agents:
    """The agents of one call of :class:`Messages`, as a ``choose`` module sees them.

    Attributes:
        size: The number of all agents.
        local: The agents in this process: all in training, one if agents are ranks.
        own: Shape (local agents, size); true where both indices are the same agent.
    """

    def __init__(self, size: int, local: slice, device: torch.device, count: Count) -> None:
        self.size, self.local, self._count = size, local, count
        index = torch.arange(size, device=device)
        self.own = index[local, None] == index

    def swap(self, outgoing: Tensor, label: str) -> Tensor:
        """Send ``outgoing[:, i, j]`` from each local agent ``i`` to agent ``j``, uncompressed, and count it under ``label``.

        Returns:
            The same shape, (batch, local agents, size, ...), with what ``i`` has received from ``j``.
        """
        self._count(label, outgoing.numel() * outgoing.element_size() // self.size * (self.size - 1))
        return outgoing.transpose(1, 2)

    def _deliver(self, values: Tensor, links: Tensor, coding: Coding) -> Tensor:
        """Return the decoded messages, shape (batch, size, width). ``links`` says which of them the local agents get."""
        per_sample = links.dim() == 3
        used = (links & ~self.own).sum() * (1 if per_sample else len(values))
        if per_sample:
            self._count("choices", self.size * (self.size - 1) * -(-len(values) // 8))
        self._count("messages", used * coding.bytes)
        return values if coding.codec.exact else coding.roundtrip(values.detach())


class Ranks(Agents):
    """One agent on each rank of a world."""

    def __init__(self, world: World, values: Tensor, count: Count) -> None:
        super().__init__(world.size, slice(world.rank, world.rank + 1), values.device, count)
        self.world = world
        self.others = [j for j in range(world.size) if j != world.rank]
        if world.links is not None:
            raise RefusalError(
                "Messages(world=...): agents cannot be lost or paused; use ReplicaStrategy() for prediction"
            )
        own = torch.tensor([*values.shape, values.element_size()], device=values.device)
        high, low = world.all_reduce_max(torch.cat([own, -own]), "comparison").wait().view(2, -1).tolist()
        if high != [-size for size in low] or high[1] != 1:
            raise RefusalError(
                f"Messages(world=...): each rank is one agent, and needs the same shape (batch, 1, width) and dtype; "
                f"rank {world.rank} has {tuple(values.shape)}, the largest are {tuple(high[:3])}"
            )

    def _exchange(self, send: Mapping[int, Tensor], lengths: Mapping[int, int], label: str) -> dict[int, Tensor]:
        self._count(label, sum(len(payload) for payload in send.values()))
        boxes = {j: self.own.new_empty(length, dtype=torch.uint8) for j, length in lengths.items()}
        return self.world.exchange(send, lengths, label, boxes).wait()

    def swap(self, outgoing: Tensor, label: str) -> Tensor:
        """See :meth:`Agents.swap`."""
        send = {j: as_bytes(outgoing[:, 0, j]) for j in self.others}
        incoming = outgoing.clone(memory_format=torch.contiguous_format)
        for j, payload in self._exchange(send, {j: len(send[j]) for j in send}, label).items():
            place = incoming[:, 0, j]
            place.copy_(section(payload, 0, place.numel(), place.dtype).view(place.shape))
        return incoming

    def _deliver(self, values: Tensor, links: Tensor, coding: Coding) -> Tensor:
        batch, rank = len(values), self.world.rank
        if links.dim() == 3:  # only the receiver knows its choice: it sends each agent one bit per sample
            wanted = {j: links[:, 0, j] for j in self.others}
            bits = {j: pack_signs(wanted[j].float() - 0.5) for j in self.others}
            told = self._exchange(bits, {j: len(bits[j]) for j in bits}, "choices")
            asked = {j: unpack_signs(told[j], batch) > 0 for j in self.others}
        else:
            wanted = {j: links[rank, j].expand(batch) for j in self.others}
            asked = {j: links[j, rank].expand(batch) for j in self.others}
        incoming, outgoing = _samples(wanted), _samples(asked)
        send = {j: coding.encode(values[:, 0], samples, rank) for j, samples in outgoing.items()}
        lengths = {j: len(samples) * coding.bytes for j, samples in incoming.items()}
        decoded = values.new_zeros(batch, self.size, coding.width)
        for j, payload in self._exchange(send, lengths, "messages").items():
            decoded[incoming[j], j] = coding.decode(payload, incoming[j], j)
        return decoded


def _samples(flags: Mapping[int, Tensor]) -> dict[int, list[int]]:
    """Return the indices of the true flags, for the ranks that have some."""
    found = {j: [k for k, flag in enumerate(row.tolist()) if flag] for j, row in flags.items()}
    return {j: samples for j, samples in found.items() if samples}
