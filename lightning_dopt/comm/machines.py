"""A world in which each machine is one rank.

All ranks of a machine hold one replica, so they form the same messages. The first of them sends these over the link, and passes on
what it receives. Their bytes may differ on unlike GPUs, so it also passes on those of its own that enter a mean.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.link import Link
from lightning_dopt.comm.world import Pending, World


class MachineWorld(World):
    """The machines of a world. Creating it is collective.

    Args:
        whole: All ranks.
        within: The number of consecutive ranks on each machine.
    """

    def __init__(self, whole: World, within: int) -> None:
        super().__init__(whole.rank // within, whole.size // within, whole.clock)
        self.whole = whole
        self.ledger = whole.ledger
        self.inside = whole.site(within)
        self.between = whole.counterparts(within)
        self._sends = self.inside.rank == 0

    @property
    @override
    def link(self) -> Link | None:
        return self.between.link

    def _start(self, label: str, send: Callable[[], Pending], empty: Callable[[], Any]) -> Pending:
        """Start an operation between the machines. ``empty`` returns memory for its result, on the ranks that do not send."""
        if self._sends:
            return _PassedOn(self.inside, label, send().wait)
        return _PassedOn(self.inside, label, empty)

    @override
    def all_reduce(self, tensor: Tensor, label: str, *, overhead: bool = False) -> Pending:
        return self._start(label, lambda: self.between.all_reduce(tensor, label, overhead=overhead), lambda: tensor)

    @override
    def all_reduce_max(self, tensor: Tensor, label: str) -> Pending:
        return self._start(label, lambda: self.between.all_reduce_max(tensor, label), lambda: tensor)

    @override
    def all_gather(self, payload: Tensor, label: str) -> Pending:
        shape = (self.size, *payload.shape)
        return self._start(label, lambda: self.between.all_gather(payload, label), lambda: payload.new_empty(shape))

    @override
    def exchange(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor] | None = None,
    ) -> Pending:
        def empty() -> dict[int, Tensor]:
            if boxes is not None:
                return {j: boxes[j] for j in receive}
            device = next((message.device for message in send.values()), None)
            return {j: torch.empty(length, dtype=torch.uint8, device=device) for j, length in receive.items()}

        return self._start(label, lambda: self.between.exchange(send, receive, label, boxes), empty)


class _PassedOn(Pending):
    """A result that the first rank of a machine receives, and then broadcasts: a tensor, or tensors by their senders."""

    def __init__(self, inside: World, label: str, receive: Callable[[], Any]) -> None:
        self.inside = inside
        self.label = label
        self._receive = receive
        self._result: Any = None
        self._parts: list[Tensor] = []
        self._broadcast: Pending | None = None

    @override
    def unite(self, own: Tensor) -> None:
        self._parts.append(own)

    @override
    def pass_on(self) -> None:
        if self._result is not None:
            return
        result = self._result = self._receive()
        parts = self._parts
        parts += [result] if isinstance(result, Tensor) else [result[j] for j in sorted(result)]
        if parts:
            # One broadcast, however many machines have sent something.
            joined = parts[0] if len(parts) == 1 else torch.cat(parts)
            self._broadcast = self.inside.broadcast(joined, f"{self.label}/site")

    @override
    def wait(self) -> Any:
        self.pass_on()
        if self._broadcast is not None:
            joined = self._broadcast.wait()
            if len(self._parts) > 1 and self.inside.rank > 0:
                for part, received in zip(self._parts, joined.split([len(each) for each in self._parts]), strict=True):
                    part.copy_(received)
        return self._result
