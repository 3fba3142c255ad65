"""Pending operations of ``torch.distributed``: wait for them, count the time, and name the rank that failed."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm.point_to_point import PointToPoint
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.comm.world import Pending


class PendingWork(Pending):
    """One or several asynchronous operations of ``torch.distributed`` and their result."""

    def __init__(
        self,
        world: PointToPoint,
        works: list[Any],
        result: Callable[[], Any],
        label: str,
        peers: str,
        done: float,
        keep: object = None,
    ) -> None:
        self.world, self.works, self.result, self.label, self.peers = world, works, result, label, peers
        self.step = world.step  # errors name the step of the send, not that of the wait
        self.done = done
        self.keep = keep  # tensors that must stay alive until the transfer ends
        self.device = _device_of(keep)

    def wait(self) -> Any:
        """See :meth:`Pending.wait`."""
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
        self.pending, self.back = pending, back

    def wait(self) -> Any:
        """See :meth:`Pending.wait`."""
        return self.back(self.pending.wait())


class PendingNeighbors(Pending):
    """An exchange over links that may be lost or paused. Waits for each neighbor separately.

    No timeout is passed to gloo, since a timeout would close the connections to all other ranks, too.
    """

    def __init__(
        self, world: PointToPoint, send: Mapping[int, Tensor], boxes: dict[int, Tensor], label: str, done: float
    ) -> None:
        assert world.links is not None
        self.world, self.links, self.send, self.boxes, self.label, self.done = (
            world, world.links, dict(send), boxes, label, done,
        )  # fmt: skip
        self.step, tag = world.step, world.next_tag()
        start = time.perf_counter()
        self.flags = {j: self.links.flag(j, self.step) for j in boxes} if self.links.patience is not None else {}
        self.bytes = {j: torch.tensor([flag, 0], dtype=torch.uint8) for j, flag in self.flags.items()}
        self.works: dict[int, list[Any]] = {}
        for j, box in boxes.items():
            with world.peer_errors(j, label, self.step, start):
                self.works[j] = [world.post(dist.irecv, box, j, tag), world.post(dist.isend, send[j], j, tag)]
                if j in self.bytes:
                    mine, theirs = self.bytes[j][:1], self.bytes[j][1:]
                    self.works[j] += [
                        world.post(dist.irecv, theirs, j, tag, 1),
                        world.post(dist.isend, mine, j, tag, 1),
                    ]
                self.works[j] = world.ledger.waits.timed(self.works[j], self.step, label, [j] * len(self.works[j]))

    def wait(self) -> dict[int, Tensor]:
        """See :meth:`Pending.wait`."""
        start = now = time.perf_counter()
        got = {}
        for j, works in self.works.items():
            with self.world.peer_errors(j, self.label, self.step, start):
                for work in works:
                    work.wait()
                got[j] = self.boxes[j]
            before, now = now, time.perf_counter()  # excludes the time spent waiting for other neighbors
            if j in got and j in self.flags:
                self.links.record_exchange(j, self.world.step, self.flags[j], int(self.bytes[j][1]), now - before)
        self.world.ledger.skip(self.label, len(self.boxes) - len(got))
        self.world.ledger.stalled(self.label, now - start)
        if self.world.clock is not None:
            self.world.clock.wait(self.done)
        self.send = {}
        return got


def _device_of(kept: object) -> torch.device | None:
    """Return the device of the first tensor in a tensor, tuple or dictionary."""
    if isinstance(kept, Tensor):
        return kept.device
    parts = kept.values() if isinstance(kept, dict) else kept if isinstance(kept, tuple) else ()
    return next((device for part in parts if (device := _device_of(part)) is not None), None)


def _timed_event(device: torch.device | None) -> Any | None:
    """Record a timed event on an accelerator; ``None`` on the CPU."""
    if device is None or device.type == "cpu":
        return None
    event = getattr(torch, device.type).Event(enable_timing=True)
    event.record()
    return event
