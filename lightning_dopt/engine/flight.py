"""A message in flight: sent, advanced from one wait to the next, and combined with those of other ranks."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.world import Comm, Pending
from lightning_dopt.engine.side_stream import SideStream
from lightning_dopt.flat.slots import Lane

_SMALL = 2**22
"""Buffers up to this number of bytes are kept even if rounds are far apart."""


class Flight:
    """A message between its send and its apply.

    Attributes:
        own: This rank's message as receivers decode it (``None`` if it is not needed).
        sent: The live tensor when the message was sent (``None`` if it is not needed).
        step: The optimizer step of the send.
        buffers: Memory of the channel that the message uses, see :class:`BufferPool`.
        terms: Payloads with their weights, if the apply adds them to the live tensor. The result is empty then.
        hops: How many waits there are until the result is complete.
        done: How many of the ``hops`` are over.
        pending: The present hop.
        side: The stream that packs and unpacks the message; ``None``: the current one.
    """

    def __init__(self, comm: Comm[Tensor], step: int, side: SideStream | None = None) -> None:
        self.step = step
        self.side = side
        self.own: Tensor | None = None
        self.sent: Tensor | None = None
        self.buffers: list[Tensor] = []
        self.terms: list[tuple[float, Tensor]] = []
        self.hops = 1
        self.done = 0
        self._comm = comm
        self.pending: Pending | None = None
        self._result: Tensor | None = None

    def start(self) -> None:
        """Encode and send the message, up to the first wait."""
        with phase("encode"):
            self._continue(None)

    def _continue(self, answer: object) -> None:
        """Continue the coroutine with the result of the last hop, on the flight's stream."""
        if self.side is None:
            # At the end this drops the last transfer, which frees the bytes that were received.
            self.pending = self._run_to_next_wait(answer)
            return
        with self.side.work():
            pending = self._run_to_next_wait(answer)
        # Here the last transfer is kept, since the side stream may still be reading its bytes.
        if pending is not None:
            self.pending = self.side.waiting(pending)

    def _run_to_next_wait(self, answer: object) -> Pending | None:
        """Return the next transfer that the coroutine waits for, or ``None`` once it has its result."""
        try:
            return self._comm.send(answer)
        except StopIteration as stop:
            self._result = stop.value
            return None

    @property
    def is_complete(self) -> bool:
        """Whether the result is complete."""
        return self._result is not None

    @property
    def is_on_first_hop(self) -> bool:
        """Whether the message has been sent, and nothing of it was waited for."""
        return self.pending is not None and self.done == 0

    def finish(self) -> Comm[Tensor]:
        """Wait for the rest and return the combined result; calling it again returns the same."""
        while self._result is None:
            yield from self.advance()
        if self.side is not None:
            # The caller reads the result on the current stream.
            self.side.join()
        return self._result

    def advance(self) -> Comm[None]:
        """Wait for the pending communication, and start the next one if the message needs several."""
        if self._result is not None:
            return
        # A channel that sends serially has not started its flight.
        if self.pending is None:
            self.start()
            return
        answer = yield self.pending
        self.done += 1
        with phase("decode"):
            self._continue(answer)

    def state_dict(self) -> dict[str, object]:
        """A complete result (see :meth:`finish`) for a checkpoint."""
        assert self._result is not None, "finish the flight first"
        return {"step": self.step, "own": self.own, "sent": self.sent, "result": self._result, "terms": self.terms}

    @classmethod
    def from_state_dict(cls, state: Mapping[str, Any], device: torch.device | None = None) -> Flight:
        """The complete result of a checkpoint, on ``device``; ``None`` leaves its tensors where they are."""
        flight = cls(_complete(), int(state["step"]))
        tensors = {name: state[name].to(device) for name in ("own", "sent", "result") if state[name] is not None}
        flight.own = tensors.get("own")
        flight.sent = tensors.get("sent")
        flight._result = tensors.get("result")
        flight.terms = [(weight, payload.to(device)) for weight, payload in state.get("terms", ())]
        return flight


def _complete() -> Comm[Tensor]:
    raise RuntimeError("a restored flight is complete already")
    yield


class BufferPool:
    """Memory that the messages of a lane use one after the other.

    Args:
        lane: Layout of the messages.
        every_step: Whether each step has a message. Otherwise large buffers are freed after each round.
    """

    def __init__(self, lane: Lane, every_step: bool = True) -> None:
        self.lane = lane
        self.keeps = every_step or lane.numel * lane.message_dtype.itemsize <= _SMALL
        self._free: list[Tensor] = []
        self._boxes: dict[tuple[int, int], Tensor] = {}

    def take(self, taken: list[Tensor]) -> Tensor:
        """Return an uninitialized tensor for one message, and append it to ``taken``, the buffers of its flight."""
        if not self._free:
            self._free.append(self.lane.live.new_empty(self.lane.numel, dtype=self.lane.message_dtype))
        buffer = self._free.pop()
        taken.append(buffer)
        return buffer

    def give_back(self, flight: Flight) -> None:
        """Take back the buffers of a flight, once its result has been used."""
        if self.keeps:
            self._free.extend(flight.buffers)
        else:
            self._boxes.clear()
        flight.buffers = []

    def boxes(self, lengths: Mapping[int, int]) -> dict[int, Tensor]:
        """Return a receive buffer for each rank, given ``{rank: bytes}``. The next call returns the same memory again."""
        found = {}
        for place, (rank, length) in enumerate(sorted(lengths.items())):
            if (place, length) not in self._boxes:
                self._boxes[place, length] = torch.empty(length, dtype=torch.uint8, device=self.lane.live.device)
            found[rank] = self._boxes[place, length]
        return found
