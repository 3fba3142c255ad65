"""Collectives that tolerate lost ranks: all ranks send to rank 0, which sends the result to the remaining ones."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm.point_to_point import PointToPoint
from lightning_dopt.comm.world import Pending


@dataclass(eq=False, repr=False)
class RankZeroCollective(Pending):
    """A collective over the remaining ranks: each sends bytes of any length to rank 0, and all get the same answer.

    Rank 0 alone decides which ranks took part: those from which it received the complete message. So all ranks get the
    same answer even if one fails meanwhile, which the collectives of gloo do not guarantee. Rank 0 receives one message
    from each rank and sends one to each. Sets :attr:`World.present`.

    Args:
        world: The world; its process group must use gloo.
        mine: Bytes of this rank, 1-D ``uint8`` in host memory.
        fold: Called on rank 0 with the bytes of each rank that took part, in ascending order.
        answer: Called on rank 0 afterwards. Returns the bytes that all ranks get.
        result: Converts the answer to the result.
        label: Name in counters and errors.
        tag: Tag of the messages.

    Raises:
        SyncError: from :meth:`wait`, rank 0 is lost, or a rank did not answer in time.
    """

    world: PointToPoint
    mine: Tensor
    fold: Callable[[int, Tensor], None]
    answer: Callable[[], Tensor]
    result: Callable[[Tensor], Any]
    label: str
    tag: int

    def __post_init__(self) -> None:
        self.step = self.world.step

    @override
    def wait(self) -> Any:
        start = time.perf_counter()
        answer = self._gather(start) if self.world.rank == 0 else self._request(start)
        self.world.ledger.stalled(self.label, time.perf_counter() - start)
        return self.result(answer)

    def _request(self, start: float) -> Tensor:
        world = self.world
        head = torch.empty(1 + self.world.size, dtype=torch.int64)
        try:
            works = [world.post(dist.isend, torch.tensor([self.mine.numel()]), 0, self.tag, 2)]
            if self.mine.numel():
                works.append(world.post(dist.isend, self.mine, 0, self.tag))
            works.append(world.post(dist.irecv, head, 0, self.tag, 2))
            for work in works:
                work.wait()
            answer = torch.empty(int(head[0]), dtype=torch.uint8)
            if answer.numel():
                world.post(dist.irecv, answer, 0, self.tag).wait()
        except (RuntimeError, dist.DistError) as error:
            raise world.sync_error(self.label, self.step, "rank 0", time.perf_counter() - start, error) from error
        world.present = [j for j in range(world.size) if head[1 + j]]
        return answer

    def _gather(self, start: float) -> Tensor:
        world = self.world
        links = self.world.links
        assert links is not None
        heads: dict[int, tuple[Tensor, Any]] = {}
        for j in range(1, world.size):
            if j not in links.lost:
                length = torch.empty(1, dtype=torch.int64)
                with world.peer_errors(j, self.label, self.step, start):
                    heads[j] = length, world.post(dist.irecv, length, j, self.tag, 2)
        self.fold(0, self.mine)
        present = [0]
        for j, (length, work) in heads.items():
            with world.peer_errors(j, self.label, self.step, start):
                work.wait()
                payload = torch.empty(int(length), dtype=torch.uint8)
                if payload.numel():
                    world.post(dist.irecv, payload, j, self.tag).wait()
                self.fold(j, payload)
                present.append(j)
        answer = self.answer()
        self._send(present, answer, start)
        world.present = present
        return answer

    def _send(self, present: list[int], answer: Tensor, start: float) -> None:
        world = self.world
        head = torch.tensor([answer.numel(), *(int(j in present) for j in range(world.size))])
        works: dict[int, list[Any]] = {}
        for j in present[1:]:
            with world.peer_errors(j, self.label, self.step, start):
                works[j] = [world.post(dist.isend, head, j, self.tag, 2)]
                if answer.numel():
                    works[j].append(world.post(dist.isend, answer, j, self.tag))
        for j, posted in works.items():  # all sends are posted first, so that a slow rank delays no other
            with world.peer_errors(j, self.label, self.step, start):
                for work in posted:
                    work.wait()
