"""Pending operations of ``torch.distributed``: wait for them, count the time, and name the rank that failed."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.point_to_point import PointToPoint
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.comm.world import Pending


@dataclass(eq=False, repr=False)
class PendingWork(Pending):
    """One or several asynchronous operations of ``torch.distributed`` and their result."""

    world: PointToPoint
    works: list[Any]
    result: Callable[[], Any]
    label: str
    peers: str
    done: float
    """The time on the virtual clock at which the transfer ends."""
    keep: object = None
    """Tensors that must stay alive until the transfer ends."""

    def __post_init__(self) -> None:
        # Errors name the step of the send, not that of the wait.
        self.step = self.world.step
        self.device = _device_of(self.keep)

    @override
    def wait(self) -> Any:
        start = time.perf_counter()
        self.world.waiting_step = self.step
        begun = _timed_event(self.device)
        try:
            for work in self.works:
                work.wait()
        except (RuntimeError, dist.DistError) as error:
            waited = time.perf_counter() - start
            raise self.world.sync_error(self.label, self.step, self.peers, waited, error) from error
        self.world.waiting_step = None
        if begun is None:
            self.world.ledger.stalled(self.label, time.perf_counter() - start)
        else:  # the accelerator waits, not this process
            ended = _timed_event(self.device)
            self.world.ledger.stalled_between(self.label, begun, ended)
            self.world.ledger.waits.on_device(ended, Waiting(self.step, f"sync '{self.label}'"))
        if self.world.clock is not None:
            self.world.clock.wait(self.done)
        self.keep = None
        return self.result()


class PendingCopy(Pending):
    """A result in host memory that is copied back to an accelerator."""

    def __init__(self, pending: Pending, back: Callable[[Any], Any]) -> None:
        self.pending = pending
        self.back = back

    @override
    def wait(self) -> Any:
        return self.back(self.pending.wait())


class PendingNeighbors(Pending):
    """An exchange over links that may be lost or paused. Waits for each neighbor separately.

    No timeout is passed to gloo, since a timeout would close the connections to all other ranks, too.
    """

    def __init__(
        self, world: PointToPoint, send: Mapping[int, Tensor], boxes: dict[int, Tensor], label: str, done: float
    ) -> None:
        assert world.links is not None
        self.world = world
        self.links = world.links
        self.send = dict(send)
        self.boxes = boxes
        self.label = label
        self.done = done
        self.step = world.step
        tag = world.next_tag()
        start = time.perf_counter()
        self.flags: dict[int, int] = {}
        """With ``patience``, the byte that tells each neighbor about the state of the link."""
        if self.links.patience is not None:
            self.flags = {j: self.links.flag(j, self.step) for j in boxes}
        self._sent_flags = {j: torch.tensor([flag], dtype=torch.uint8) for j, flag in self.flags.items()}
        self._received_flags = {j: torch.zeros(1, dtype=torch.uint8) for j in self.flags}
        self.works: dict[int, list[Any]] = {}
        for j in boxes:
            with phase("send"), world.peer_errors(j, label, self.step, start):
                self._post(j, tag)

    def _post(self, j: int, tag: int) -> None:
        """Start the transfers from and to one neighbor."""
        world = self.world
        self.works[j] = [world.post(dist.irecv, self.boxes[j], j, tag), world.post(dist.isend, self.send[j], j, tag)]
        if j in self.flags:
            self.works[j] += [
                world.post(dist.irecv, self._received_flags[j], j, tag, 1),
                world.post(dist.isend, self._sent_flags[j], j, tag, 1),
            ]
        self.works[j] = world.ledger.waits.timed(self.works[j], self.step, self.label, [j] * len(self.works[j]))

    @override
    def wait(self) -> dict[int, Tensor]:
        start = now = time.perf_counter()
        received = {}
        for j, works in self.works.items():
            with self.world.peer_errors(j, self.label, self.step, start):
                for work in works:
                    work.wait()
                received[j] = self.boxes[j]
            # A neighbor is not blamed for the time spent waiting for earlier ones.
            before = now
            now = time.perf_counter()
            if j in received and j in self.flags:
                their_flag = int(self._received_flags[j])
                self.links.record_exchange(j, self.world.step, self.flags[j], their_flag, now - before)
        self.world.ledger.skip(self.label, len(self.boxes) - len(received))
        self.world.ledger.stalled(self.label, now - start)
        if self.world.clock is not None:
            self.world.clock.wait(self.done)
        self.send = {}
        return received


def _device_of(kept: object) -> torch.device | None:
    """Return the device of the first tensor in a tensor, tuple or dictionary."""
    if isinstance(kept, Tensor):
        return kept.device
    if isinstance(kept, dict):
        kept = tuple(kept.values())
    if isinstance(kept, tuple):
        for part in kept:
            device = _device_of(part)
            if device is not None:
                return device
    return None


def _timed_event(device: torch.device | None) -> Any | None:
    """Record a timed event on an accelerator; ``None`` on the CPU."""
    if device is None or device.type == "cpu":
        return None
    event = getattr(torch, device.type).Event(enable_timing=True)
    event.record()
    return event
