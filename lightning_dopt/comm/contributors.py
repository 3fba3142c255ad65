"""Rounds of real processes that end without the slowest ranks: who contributes, and messages that wait for late ranks."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm.leave_out import LeaveOut, parts
from lightning_dopt.comm.point_to_point import PointToPoint

AHEAD = 16
"""Number of rounds that the others may be ahead of a late rank, whose messages they keep; then they wait for it."""
_BACK, _ASKS, _ENDED = 1 << 16, 1 << 32, 1 << 48
"""Added to the number of ranks that have come: by each that missed the last round, by each that asks all ranks to synchronize, and
when the round ends."""
_POLL = 0.05
"""Time between two looks whether the missing ranks have come, as a fraction of the time that a rank has waited for them."""


def default_store() -> Any | None:
    """Return the key-value store of the default process group; ``None`` if it cannot be had.

    torch has no public way to reach the store that ``init_process_group`` made.
    """
    try:
        from torch.distributed.distributed_c10d import _get_default_store
    except ImportError:
        return None
    if dist.is_initialized():
        return _get_default_store()
    return None


class Contributors:
    """Agrees with the other ranks on the contributors of each round, through the key-value store of the process group.

    A rank that has its contribution counts itself in the store. The last rank that a round needs waits for the missing ones
    for a while, then ends the round in the store. That takes three round trips and some hundred bytes of each rank.

    Args:
        name: Name of the rounds in the store, different for each process group.
        rank: This rank.
        size: World size.
        timing: Timing of this rank.
        timeout: How long to wait for other ranks.
    """

    def __init__(self, name: str, rank: int, size: int, timing: LeaveOut, timeout: timedelta) -> None:
        self.rank = rank
        self.size = size
        self.timing = timing
        self.rounds = 0
        self._name = name
        self._store = _own_connection(timeout)
        self._written: deque[list[str]] = deque()
        self._absent = 0

    def agree(self) -> list[int]:
        """Wait until the current round ends. Returns its contributors; without this rank if it came too late.

        Raises:
            RuntimeError: the store has not answered in time.
        """
        number = self.rounds
        self.rounds = self.rounds + 1
        if self.timing.began is None:  # the same on all ranks
            self.timing.end_round(time.monotonic(), 0.0, True)
            return list(range(self.size))
        key = f"{self._name}/{number}"
        # One atomic add both counts this rank and tells it its place.
        come = self._store.add(f"{key}/come", 1 + _BACK * self.timing.absent + _ASKS * self.timing.asks)
        ended = come >= _ENDED
        place = come % _BACK
        if not ended and place == self.size:
            self._end(key, come)
        elif not ended and place == self.size - self.timing.ranks:
            back = come % _ASKS // _BACK
            self._wait_for_missing(key, known=self._absent - back == self.timing.ranks)
        count, asking, micros = map(int, self._store.get(f"{key}/ended").decode().split())
        self.timing.end_round(time.monotonic(), 1e-6 * micros, not ended)
        self.timing.asked = asking > 0
        self._absent = self.size - count
        if not self._absent:
            ranks = list(range(self.size))
        elif ended:
            ranks = self._names(key, None, count)
        else:
            ranks = self._names(key, place, count)
        if self.rank == 0:
            written = [f"{key}/come", f"{key}/ended"]
            if self._absent:
                written += [f"{key}/{k + 1}" for k in range(count)]
            self._delete_old(written)
        return ranks

    def _wait_for_missing(self, key: str, known: bool) -> None:
        """End the round; before, wait for the missing ranks for a while, unless they were ``known`` to be missing."""
        start = now = time.monotonic()
        end = now if known else self.timing.wait_until(now)
        while now < end:
            if self._store.check([f"{key}/ended"]):
                return
            time.sleep(min(0.0002 + _POLL * (now - start), end - now))
            now = time.monotonic()
        come = self._store.add(f"{key}/come", _ENDED) - _ENDED
        if come % _BACK < self.size:  # otherwise the last one has ended the round
            self._end(key, come)

    def _end(self, key: str, come: int) -> None:
        """Tell all ranks that a round has ended with those that had come, and how long it took."""
        began = self.timing.began
        assert began is not None
        self._store.set(f"{key}/ended", f"{come % _BACK} {come // _ASKS} {1e6 * (time.monotonic() - began):.0f}")

    def _names(self, key: str, place: int | None, count: int) -> list[int]:
        """Exchange who the first ``count`` ranks are. ``place`` is that of this rank, if it is one of them."""
        if place is not None:
            self._store.set(f"{key}/{place}", str(self.rank))
        keys = [f"{key}/{k}" for k in range(1, count + 1)]
        if self._store.has_extended_api():
            return sorted(int(name) for name in self._store.multi_get(keys))
        return sorted(int(self._store.get(each)) for each in keys)

    def _delete_old(self, written: list[str]) -> None:
        """Delete the keys of old rounds. No rank needs them, since none is more than :data:`AHEAD` rounds behind."""
        self._written.append(written)
        if len(self._written) > 2 * AHEAD:
            for key in self._written.popleft():
                self._store.delete_key(key)


def _own_connection(timeout: timedelta) -> Any:
    """Connect to the store of the default process group again: a thread that waits for a key blocks its connection."""
    store = default_store()
    if store is None:
        raise RuntimeError("leave_out: this version of torch does not give access to its key-value store")
    inner: Any = store
    while hasattr(inner, "underlying_store"):
        inner = inner.underlying_store
    if hasattr(inner, "port"):
        connect: Any = type(inner)
        return connect(inner.host, inner.port, is_master=False, wait_for_workers=False, timeout=timeout)
    return store


class Unclaimed:
    """Messages to late ranks, which receive them when they come.

    Args:
        world: The ranks.
    """

    def __init__(self, world: PointToPoint) -> None:
        self.world = world
        self._rounds: list[deque[list[tuple[Any, Tensor]]]] = [deque() for _ in range(world.size)]

    def begin_round(self, contributors: list[int], label: str) -> None:
        """Forget the messages that contributors have received, and wait for ranks that are ``AHEAD`` rounds behind.

        Raises:
            SyncError: a rank that is so far behind does not come.
        """
        for rank, rounds in enumerate(self._rounds):
            with self.world.peer_errors(rank, label, self.world.step, time.perf_counter()):
                while rounds and (rank in contributors or len(rounds) >= AHEAD):
                    for work, _ in rounds.popleft():
                        work.wait()
            if rank not in contributors:
                rounds.append([])

    def add(self, rank: int, work: Any, message: Tensor) -> None:
        """Keep a message to a late rank until it has been received."""
        self._rounds[rank][-1].append((work, message))


class PartialReduce:
    """All-reduce over the contributors of a round. Late ranks get the result, too.

    A contributor sums a part of the tensor in ascending order of the ranks, and sends the sum to all ranks. So all get the same
    bits, and of a large tensor each contributor sends about as much as in a ring.

    Args:
        world: The ranks, over gloo.
        tensor: The contribution, in host memory; replaced by the result. Ignored if this rank is late.
        fold: Adds its second argument to the first, in place.
        unclaimed: Keeps messages to late ranks.
    """

    def __init__(
        self, world: PointToPoint, tensor: Tensor, fold: Callable[[Tensor, Tensor], Any], unclaimed: Unclaimed
    ) -> None:
        self.world = world
        self.fold = fold
        self.unclaimed = unclaimed
        self.ranks = list(world.present)
        self.tag = world.next_tag()
        flat = tensor.view(-1)
        self.parts = {j: flat[first:last] for j, (first, last) in parts(tensor, self.ranks).items()}
        self.own = self.parts.get(world.rank)
        self.boxes: dict[int, Tensor] = {}
        self.works: list[Any] = []
        if not world.contributes:
            return
        others = [j for j in self.ranks if j != world.rank]
        if self.own is not None:
            self.boxes = {j: torch.empty_like(self.own) for j in others}
        self.works = [world.post(dist.irecv, box, j, self.tag) for j, box in self.boxes.items()]
        self.works += [world.post(dist.isend, self.parts[j], j, self.tag) for j in others if j in self.parts]

    def wait(self) -> None:
        """Wait for the result."""
        world = self.world
        for work in self.works:
            work.wait()
        works = [world.post(dist.irecv, p, j, self.tag, 1) for j, p in self.parts.items() if j != world.rank]
        if self.own is not None:
            total = self._total(self.own)
            works += send_to_all(world, total, self.tag, self.unclaimed)
            self.own.copy_(total)
        for work in works:
            work.wait()

    def _total(self, own: Tensor) -> Tensor:
        first, *others = [own if j == self.world.rank else self.boxes[j] for j in self.ranks]
        total = first.clone()  # late ranks may receive it long after `own` has changed
        for part in others:
            self.fold(total, part)
        return total


class PartialGather:
    """All-gather of the messages of a round's contributors. Late ranks get them, too.

    Args:
        world: The ranks, over gloo.
        out: Receives the messages, shape (size, length); rows of late ranks become zero.
        payload: The message, in host memory. Ignored if this rank is late.
        unclaimed: Keeps messages to late ranks.
    """

    def __init__(self, world: PointToPoint, out: Tensor, payload: Tensor, unclaimed: Unclaimed) -> None:
        tag = world.next_tag()
        out.zero_()
        self.works = [world.post(dist.irecv, out[j], j, tag, 1) for j in world.present if j != world.rank]
        if world.contributes:
            out[world.rank] = payload
            # A copy, since late ranks receive it after the caller has reused the payload.
            self.works += send_to_all(world, payload.clone(), tag, unclaimed)

    def wait(self) -> None:
        """Wait for the messages."""
        for work in self.works:
            work.wait()


def send_to_all(world: PointToPoint, message: Tensor, tag: int, unclaimed: Unclaimed) -> list[Any]:
    """Send a message to all ranks. Returns the operations to wait for; late ranks receive it when they come."""
    works = []
    for j in range(world.size):
        if j == world.rank:
            continue
        work = world.post(dist.isend, message, j, tag, 1)
        if j in world.present:
            works.append(work)
        else:
            unclaimed.add(j, work, message)
    return works
