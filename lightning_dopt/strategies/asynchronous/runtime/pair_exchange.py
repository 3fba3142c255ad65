"""Pairwise exchanges in the background: two ranks swap their vectors while both continue to compute."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from datetime import timedelta
from functools import partial
from typing import Literal

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.checks import check_int
from lightning_dopt.comm import limits
from lightning_dopt.comm.groups import new_group
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.point_to_point import first_line
from lightning_dopt.comm.world import SyncError
from lightning_dopt.errors import RefusalError

from .edges import Matchings

_HEADER_TAG, _PAYLOAD_TAG = 1, 2
_REQUEST, _STOP, _END, _LOST = range(4)
_NO_TIMEOUT = timedelta(days=365)  # an expired wait closes all connections of a gloo group, not only the failed one
_Decision = Literal["wait", "skip", "ask", "meet", "stop", "end", "fail"]


class PairExchange:
    """Runs the pairwise exchanges of this rank, in the order of a sequence of matchings that is the same on all ranks.

    One thread runs the exchanges, and one thread per neighbor receives its requests, in a separate gloo group. The training
    thread only sets how many exchanges are allowed (:meth:`allow`). Then this rank requests the next exchange from its partner.
    The partner answers even if its own training is not as far, after all exchanges with a lower index. So the fastest rank sets
    the pace, and no rank waits for another's gradient. An exchange takes place on both ranks or on neither.

    There are no deadlocks: of all requested exchanges that are not finished, the one with the lowest index can always run.

    Creating the object is collective.

    Args:
        matchings: The partner of each rank at each index.
        take: Called as ``take(index)``; returns the CPU tensors to send, which must not change until ``give`` is called.
        give: Called as ``give(received)`` with the partner's tensors, of the same shapes.
        timeout: How long the training thread waits for progress before it aborts.
        max_ahead: How many indexes the training thread may be ahead of the last exchange before it waits.
        ledger: Counts bytes and waiting time; ``None`` creates a new one.

    Raises:
        ValueError: an argument outside its range, or matchings for another world size.
    """

    def __init__(
        self,
        matchings: Matchings,
        take: Callable[[int], list[Tensor]],
        give: Callable[[list[Tensor]], None],
        timeout: timedelta = timedelta(minutes=30),
        max_ahead: int = 8,
        ledger: Ledger | None = None,
    ) -> None:
        if timeout <= timedelta(0):
            raise RefusalError(f"PairExchange(timeout={timeout!r}): must be longer than zero")
        self.max_ahead = check_int("PairExchange", "max_ahead", max_ahead, 1)
        if matchings.n != dist.get_world_size():
            raise RefusalError(
                f"PairExchange(matchings=<{matchings.n} ranks>): must be for world size {dist.get_world_size()}"
            )
        self.matchings, self.take, self.give, self.timeout = matchings, take, give, timeout
        group = new_group(None, _NO_TIMEOUT, "gloo")
        assert isinstance(group, dist.ProcessGroup)  # all ranks are members
        self.group = group
        self.rank = dist.get_rank()
        self.neighbors = matchings.neighbors(self.rank)
        self.ledger = ledger if ledger is not None else Ledger()
        self.meetings = 0
        """Number of exchanges so far."""
        self._changed = threading.Condition()
        self._threads: list[threading.Thread] = []
        self._received: list[Tensor] = []
        self._failure: str | None = None
        self._culprit = -1
        self._reset(0)

    def _reset(self, first: int) -> None:
        self._next = self._limit = first
        self._requested = -1
        self._requests: dict[int, int] = {}
        self._final: int | None = None
        self._finals: dict[int, int] = {}
        self._finished: set[int] = set()
        self._stopping = self._ended = False

    @property
    def running(self) -> bool:
        """Whether exchanges are running."""
        return bool(self._threads)

    # ------------------------------------------------------------------ called by the training thread

    def start(self, first: int = 0) -> None:
        """Start exchanges at index ``first``, which must be the same on all ranks.

        Raises:
            SyncError: an earlier exchange has failed.
            RuntimeError: exchanges are already running.
        """
        self.check()
        if self.running:
            raise RuntimeError("PairExchange.start: already running")
        self._reset(first)
        targets: list[Callable[[], None]] = [self._run]
        targets += [lambda j=j: self._listen(j) for j in self.neighbors]  # type: ignore[misc]
        self._threads = [
            threading.Thread(target=limits.run_unlimited, args=(t,), name="pair exchange", daemon=True) for t in targets
        ]
        for thread in self._threads:
            thread.start()

    def check(self) -> None:
        """Raise an error if the background threads have failed.

        Raises:
            SyncError: a rank failed; the message names it.
        """
        if self._failure is not None:
            raise SyncError(self._failure)

    def allow(self, index: int) -> None:
        """Allow all exchanges below ``index``; waits while the background thread is more than ``max_ahead`` indexes behind.

        Raises:
            SyncError: a rank failed or timed out; the message names it.
        """
        with self._changed:
            self._limit = max(self._limit, index)
            self._changed.notify_all()
            self._wait_until(lambda: index - self._next <= self.max_ahead)

    def stop(self) -> int:
        """Finish all exchanges that this rank or its partners have allowed, then stop. Collective.

        Returns:
            The index after the last exchange. It can differ between ranks; continue at the largest.

        Raises:
            SyncError: a rank failed or timed out; the message names it.
        """
        with self._changed:
            self._stopping = True
            self._changed.notify_all()
            self._wait_until(lambda: self._ended and self._finished == set(self.neighbors))
        for thread in self._threads:
            thread.join()
        self._threads = []
        return self._next

    def abort(self) -> None:
        """Abort: notify the neighbors from the background thread, and let all further calls fail. Does not wait."""
        if self.running:
            self._fail("this rank aborted", self.rank)

    def close(self) -> None:
        """Close the connections, unless threads still use them. Not collective; the object cannot be used afterwards."""
        if not self.running and self._failure is None:
            self._failure = f"rank {self.rank}: this exchange is closed"
            dist.destroy_process_group(self.group)

    def _wait_until(self, done: Callable[[], bool]) -> None:
        start = time.perf_counter()
        seconds = self.timeout.total_seconds()
        good = limits.wait(partial(self._changed.wait_for, lambda: self._failure is not None or done()), self.timeout)
        self.ledger.stalled("pairs", time.perf_counter() - start)
        self.check()
        if not good:
            who = ", ".join(map(str, self._waiting_for())) or "unknown"
            self._fail(f"no answer after {seconds:g} s from rank(s) {who}", -1)
            self.check()

    def _waiting_for(self) -> list[int]:
        partner = self.matchings.partner(self.rank, self._next)
        if partner is not None and self._requested == self._next:
            return [partner]
        return sorted(set(self.neighbors) - self._finished)

    def _fail(self, reason: str, culprit: int) -> None:
        with self._changed:
            if self._failure is None:
                self._failure = f"rank {self.rank}, exchange {self._next}: {reason}"
                self._culprit = culprit
            self._changed.notify_all()

    # ------------------------------------------------------------------ the receiving threads

    def _listen(self, source: int) -> None:
        header = torch.zeros(2, dtype=torch.int64)
        while source not in self._finished:
            try:
                dist.recv(header, src=source, group=self.group, tag=_HEADER_TAG)
            except (RuntimeError, dist.DistError) as error:
                self._fail(f"lost rank {source} ({first_line(error)})", source)
                return
            self._handle(source, int(header[0]), int(header[1]))

    def _handle(self, source: int, kind: int, value: int) -> None:
        with self._changed:
            if kind == _REQUEST:
                self._requests[source] = value
                self._limit = max(self._limit, value + 1)  # a partner's request allows all exchanges up to it
            elif kind == _STOP:
                self._finals[source] = value
            elif kind == _END:
                self._finished.add(source)
            self._changed.notify_all()
        if kind == _LOST:
            others = value not in (source, -1)
            self._fail(f"rank {source} " + (f"reports that rank {value} is lost" if others else "aborted"), value)

    # ------------------------------------------------------------------ the exchange thread

    def _run(self) -> None:
        try:
            while (decision := self._decision()) not in ("end", "fail"):
                if decision == "stop":
                    self._final = max(self._limit, self._next)
                    self._send_all(_STOP, self._final)
                elif decision == "ask":
                    self._requested = self._next
                    self._send(self._partner(), _REQUEST, self._next)
                else:
                    if decision == "meet":
                        self._meet(self._partner())
                    with self._changed:
                        self._next += 1
                        self._changed.notify_all()
            self._send_all(*((_END, 0) if decision == "end" else (_LOST, self._culprit)))
        except Exception as error:  # must be reported to the training thread
            self._fail(f"{type(error).__name__}: {first_line(error)}", -1)
        with self._changed:
            self._ended = True
            self._changed.notify_all()

    def _partner(self) -> int:
        partner = self.matchings.partner(self.rank, self._next)
        assert partner is not None  # ensured by _decide
        return partner

    def _decision(self) -> _Decision:
        partner = self.matchings.partner(self.rank, self._next)
        with self._changed:
            self._changed.wait_for(lambda: self._decide(partner) != "wait")
            return self._decide(partner)

    def _decide(self, partner: int | None) -> _Decision:
        """Decide what to do at the current index.

        Two ranks that have both stopped still exchange at all indexes below the larger of their final indexes. Each knows the
        other's final index before any later request, as messages between two ranks arrive in order.
        """
        index, final = self._next, self._final
        if self._failure is not None:
            return "fail"
        if self._stopping and final is None:
            return "stop"
        all_stopped = final is not None and len(self._finals) == len(self.neighbors)
        if all_stopped and index >= max([final or 0, *self._finals.values()]):
            return "end"
        if partner is None:
            return "skip" if index < self._limit or final is not None else "wait"
        if final is not None and partner in self._finals and index >= max(final, self._finals[partner]):
            return "skip"
        if index >= self._limit:
            return "wait"
        if self._requested != index:
            return "ask"
        return "meet" if self._requests.get(partner) == index else "wait"

    def _send(self, partner: int, kind: int, value: int) -> None:
        try:
            dist.send(torch.tensor([kind, value]), dst=partner, group=self.group, tag=_HEADER_TAG)
        except (RuntimeError, dist.DistError) as error:
            self._fail(f"lost rank {partner} ({first_line(error)})", partner)

    def _send_all(self, kind: int, value: int) -> None:
        for j in self.neighbors:
            if j != self._culprit:
                self._send(j, kind, value)

    def _meet(self, partner: int) -> None:
        sent = self.take(self._next)
        if len(self._received) != len(sent):
            self._received = [torch.empty_like(t) for t in sent]
        try:
            works = [dist.irecv(t, src=partner, group=self.group, tag=_PAYLOAD_TAG) for t in self._received]
            works += [dist.isend(t, dst=partner, group=self.group, tag=_PAYLOAD_TAG) for t in sent]
            for work in works:
                assert work is not None
                work.wait()
        except (RuntimeError, dist.DistError) as error:
            self._fail(f"lost rank {partner} ({first_line(error)})", partner)
            return
        self.give(self._received)
        self.meetings += 1
        self.ledger.sent("pairs", sum(t.nbytes for t in sent))
