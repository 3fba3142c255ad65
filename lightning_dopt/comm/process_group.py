"""Communication between real processes with ``torch.distributed`` (gloo, NCCL)."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta
from functools import reduce
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor
from typing_extensions import override

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm import direct, groups, hosting, single
from lightning_dopt.comm.contributors import Contributors, PartialGather, PartialReduce, Unclaimed
from lightning_dopt.comm.host import host_buffer, on_host, to_host
from lightning_dopt.comm.leave_out import bytes_sent, make_leave_out
from lightning_dopt.comm.ledger import SENT_AT_ONCE, all_gather_bytes, all_reduce_bytes
from lightning_dopt.comm.link import LinkClock
from lightning_dopt.comm.links import REST, OnLostPeer, make_links
from lightning_dopt.comm.pending import PendingCopy, PendingNeighbors, PendingWork
from lightning_dopt.comm.point_to_point import PointToPoint
from lightning_dopt.comm.rank_zero import RankZeroCollective
from lightning_dopt.comm.threads import batch_threads
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.comm.world import Comm, Pending, SyncError
from lightning_dopt.errors import RefusalError

# torch 2.14 renamed this function.
_all_gather: Callable[..., Any] = getattr(dist, "all_gather_single", None) or dist.all_gather_into_tensor
_LARGE = 2**20
"""Bytes of a message from which its copies cost more than a call for each rank."""
_TINY = 2**14
"""Bytes of a message that cost less than a round trip, even with a copy for each rank of a machine."""
_AWAITED_AT_ONCE = ("consensus", "buffers")
"""The labels of sums that no computing hides. Up to :data:`_LARGE` bytes for each rank, they are sent directly."""
_BEHIND_ROUNDS = ("stop", "fit_link", "control variates")
"""The labels of flags that must arrive as soon as the message of their round, also in a large world."""


class _RoundBegins(Pending):
    """The agreement on the contributors of a round."""

    def __init__(self, world: ProcessGroupWorld, label: str) -> None:
        self.world = world
        self.label = label
        self.step = world.step

    @override
    def wait(self) -> list[int]:
        world = self.world
        start = time.perf_counter()
        world.waiting_step = self.step
        world.ledger.waits.now = Waiting(self.step, f"sync '{self.label}'")
        try:
            ranks = world.agree_on_contributors(self.label)
        except SyncError:  # it is a RuntimeError, and already names the rank
            raise
        except (RuntimeError, dist.DistError) as error:
            raise world.sync_error(self.label, self.step, "some rank", time.perf_counter() - start, error) from error
        world.waiting_step = world.ledger.waits.now = None
        world.ledger.stalled(self.label, time.perf_counter() - start)
        return ranks


class ProcessGroupWorld(PointToPoint):
    """All processes of ``torch.distributed``, in a separate process group.

    Creating it is collective: all ranks must do so at the same point. The default group stays free for loggers and barriers.

    Args:
        timeout: How long a rank waits for others before it raises a :class:`SyncError`.
        backend: Backend of the group; ``None`` takes the default group's.
        clock: A virtual clock to advance with each operation.
        diagnose: Called with (label, step) after a failure. Returns the names of the missing ranks, or an empty string.
        on_lost_peer: ``"end"``: a rank that fails ends the run with a :class:`SyncError`. ``"continue"``: the others
            continue without it, see :class:`~lightning_dopt.comm.links.Links`. Collectives then go through rank 0, and
            the run ends if rank 0 fails. A rank that hangs with open connections still ends the run of those that wait
            for it, after ``timeout``.
        patience: Seconds to wait for a neighbor before its link is paused; ``None`` never pauses links.
        rest: Number of exchanges that are skipped on a paused link.
        group: An existing process group to use, with its own backend and timeout. It must contain this rank and be used
            for nothing else. ``None`` creates one of all processes.
        leave_out: Number of ranks that a round of a plan does not wait for, see
            :class:`~lightning_dopt.comm.leave_out.LeaveOut`; ``patience`` is then the time that it waits for them at first.

    Raises:
        RuntimeError: ``torch.distributed`` is not initialized.
        ValueError: an argument out of range, or a backend other than gloo with ``on_lost_peer="continue"``, ``patience`` or
            ``leave_out``.
    """

    site_backend: str | None = None
    """The backend inside sites, if it is not that between them."""
    closed = False
    """Whether :meth:`close` was called."""

    def __init__(
        self,
        timeout: timedelta = timedelta(minutes=30),
        backend: str | None = None,
        clock: LinkClock | None = None,
        diagnose: Callable[[str, int], str] | None = None,
        on_lost_peer: OnLostPeer = "end",
        patience: float | None = None,
        rest: int = REST,
        group: dist.ProcessGroup | None = None,
        leave_out: int = 0,
    ) -> None:
        if not dist.is_initialized():
            raise RuntimeError("ProcessGroupWorld: call torch.distributed.init_process_group first")
        rank = dist.get_rank(group)
        size = dist.get_world_size(group)
        name = type(self).__name__
        used = backend or dist.get_backend(group)
        timing = make_leave_out(name, leave_out, patience, size, on_lost_peer)
        # With leave_out, patience is the time of a round and pauses no link.
        links = make_links(rank, size, on_lost_peer, None if leave_out else patience, rest, name)
        if (links is not None or timing is not None) and used not in ("gloo", single.BACKEND):
            raise RefusalError(
                f"ProcessGroupWorld(backend={used!r}): on_lost_peer='continue', patience and leave_out need backend 'gloo'"
            )
        super().__init__(rank, size, clock, links)
        self.timeout = timeout
        self.has_parts = size == dist.get_world_size() and links is None
        if group is None:
            group = _new_group(None, timeout, backend)
        # Torch returns a group only to its members, and every rank is one.
        assert isinstance(group, dist.ProcessGroup)
        if size > 1:
            groups.connect(group)
        self.group = group
        self.sends_in_turn = "nccl" in dist.get_backend_config(group)
        if diagnose is not None:
            self.diagnose = diagnose
        self.leave_out = timing
        if timing is not None:
            # A name in the store that no earlier fit has used, drawn without the generators that users seed.
            token = torch.randint(2**62, (1,), generator=torch.Generator().manual_seed(time.time_ns() % 2**62))
            dist.broadcast(token, self._global(0), group=group)
            self._contributors = Contributors(f"dopt/rounds/{int(token)}", rank, size, timing, timeout)
            self._unclaimed = Unclaimed(self)

    def close(self) -> None:
        """Close connections and threads. No communication may be pending. Not collective."""
        for part in self.parts.values():
            assert isinstance(part, ProcessGroupWorld)
            part.close()
        self.parts = {}
        if not self.closed:
            # The backend must be deleted after its group; _cpu_backend says why.
            backend = _cpu_backend(self.group)
            dist.destroy_process_group(self.group)
            # The strategy may exist until the next garbage collection.
            del self.group
            del backend
        self.closed = True

    @override
    def _make_part(self, rows: Sequence[Sequence[int]]) -> ProcessGroupWorld:
        if not self.has_parts:
            raise RefusalError(
                "ProcessGroupWorld: sites need all processes and on_lost_peer='end' without patience; use topology=Complete()"
            )
        # Among relayed ranks, each group gets the backend that suits the machines of its ranks.
        backend: str | None = None if hosting.current().relay else dist.get_backend(self.group)
        are_sites = all(len(row) > 1 and row[-1] - row[0] == len(row) - 1 for row in rows)
        if are_sites and self.site_backend is not None:
            backend = self.site_backend
        # Torch needs all ranks for each group.
        made = [_new_group(list(row), self.timeout, backend) for row in rows]
        own = made[next(k for k, row in enumerate(rows) if self.rank in row)]
        assert isinstance(own, dist.ProcessGroup)
        return ProcessGroupWorld(self.timeout, clock=self.clock, diagnose=self.diagnose, group=own)

    @override
    def begin_round(self, label: str) -> Pending:
        if self.leave_out is None:
            return super().begin_round(label)
        return _RoundBegins(self, label)

    def agree_on_contributors(self, label: str) -> list[int]:
        """Wait until a round ends, and set its contributors."""
        ranks = self._contributors.agree()
        self._unclaimed.begin_round(ranks, label)
        self.set_contributors(ranks)
        return ranks

    @property
    def _partial(self) -> bool:
        """Whether the current round has ended without some ranks."""
        return self.leave_out is not None and self.weights is not None

    def _start(
        self,
        start: Callable[[], list[Any]],
        result: Callable[[], Any],
        label: str,
        peers: str,
        seconds: float,
        keep: object,
        ranks: Sequence[int] = (),
    ) -> Pending:
        """Start an operation of ``torch.distributed``.

        Args:
            start: Starts it, and returns the works to wait for.
            result: Returns the result, once they are complete.
            label: Name in counters and errors.
            peers: The ranks that an error names.
            seconds: Its duration on the virtual clock.
            keep: Tensors that must stay alive until it ends.
            ranks: The global rank that each work waits for, if that is known.
        """
        done = 0.0
        if self.clock is not None and not self.fast:
            done = self.clock.post(seconds)
        pending = PendingWork(self, [], result, label, peers, done, keep)
        travel = self.travel_of(label)
        try:
            with phase("send"):
                works = start()
            if travel is not None and self.clock is not None:
                travel.modelled += seconds
            elif travel is not None and works:
                works = travel.watch(works, dist.get_backend(self.group) == "gloo")
            pending.works = self.ledger.waits.timed(works, pending.step, label, ranks)
        except (RuntimeError, dist.DistError) as error:
            raise self.sync_error(label, pending.step, peers, 0.0, error) from error
        return pending

    @property
    def _via_rank_zero(self) -> bool:
        return self.size > 1 and self.links is not None and self.links.continues

    def rank_zero_collective(
        self,
        mine: Tensor,
        fold: Callable[[int, Tensor], None],
        answer: Callable[[], Tensor],
        result: Callable[[Tensor], Any],
        label: str,
        answer_bytes: int = 0,
        overhead: bool = True,
    ) -> Pending:
        """Start a collective over the remaining ranks, see :class:`RankZeroCollective`. Needs ``on_lost_peer="continue"``.

        Args:
            mine: Bytes of this rank.
            fold: See :class:`RankZeroCollective`.
            answer: See :class:`RankZeroCollective`.
            result: See :class:`RankZeroCollective`.
            label: Name in counters and errors.
            answer_bytes: Length of the answer, for the counters of rank 0.
            overhead: Whether the bytes count as overhead instead of payload.
        """
        if self.rank == 0:
            receivers = self.size - len(self.lost) - 1
            self.ledger.count(label, answer_bytes * receivers, overhead)
        else:
            self.ledger.count(label, len(mine), overhead)
        return RankZeroCollective(self, mine, fold, answer, result, label, self.next_tag())

    def _reduce_via_rank_zero(
        self, tensor: Tensor, into: Callable[[Tensor, Tensor], Any], label: str, overhead: bool
    ) -> Pending:
        """Reduce ``tensor`` over the remaining ranks, in ascending order of the ranks."""
        total: list[Tensor] = []

        def fold(j: int, received: Tensor) -> None:
            value = received.view(tensor.dtype)
            if total:
                into(total[0], value)
            else:
                # The first value is rank 0's own tensor, which must not be changed yet.
                total.append(value.clone())

        def result(out: Tensor) -> Tensor:
            return tensor.copy_(out.view(tensor.dtype).view(tensor.shape))

        mine = _bytes(tensor)
        return self.rank_zero_collective(
            mine, fold, lambda: total[0].view(torch.uint8), result, label, len(mine), overhead
        )

    def _gather_via_rank_zero(self, payload: Tensor, label: str, overhead: bool) -> Pending:
        """Gather the payloads of the remaining ranks."""
        rows: list[Tensor] = []
        mine = _bytes(payload)
        return self.rank_zero_collective(
            mine,
            fold=lambda j, row: rows.append(row),
            answer=lambda: torch.cat(rows),
            result=lambda out: out.view(payload.dtype).view(-1, *payload.shape).to(payload.device),
            label=label,
            answer_bytes=len(mine) * self.size,
            overhead=overhead,
        )

    def _by_host(self, tensor: Tensor) -> bool:
        """Return whether gloo has to send a tensor that is on an accelerator. It needs a host copy then."""
        return not on_host(tensor) and dist.get_backend(self.group) == "gloo"

    def _start_reduce(self, tensor: Tensor, op: Any, label: str) -> Any:
        if self._partial:
            fold = torch.Tensor.add_ if op == dist.ReduceOp.SUM else _maximum_
            return PartialReduce(self, tensor, fold, self._unclaimed)
        if op == dist.ReduceOp.SUM and label in _AWAITED_AT_ONCE and self._suits_direct_sum(tensor):
            return direct.DirectSum(tensor, (self.next_tag(), self.next_tag()), self.group)
        return dist.all_reduce(tensor, op=op, group=self.group, async_op=True)

    def _suits_direct_sum(self, tensor: Tensor) -> bool:
        # Each rank of a machine would send its own copy over the link.
        is_small = tensor.nbytes <= (_LARGE * self.size if self.per_machine == 1 else _TINY)
        return is_small and tensor.is_contiguous() and self._sends_directly(direct.MOST_RANKS)

    def _start_gather(self, out: Tensor, payload: Tensor) -> Any:
        if self._partial:
            return PartialGather(self, out, payload, self._unclaimed)
        return _all_gather(out.view(-1), payload, group=self.group, async_op=True)

    def _reduce_bytes(self, tensor: Tensor) -> int:
        if not self._partial:
            return all_reduce_bytes(tensor.nbytes, self.size)
        return bytes_sent(tensor, self.present, self.rank, self.size)

    def _reduce(self, tensor: Tensor, op: Any, label: str, seconds: float) -> Pending:
        sent = tensor
        if self._by_host(tensor):
            sent = to_host(tensor)

        def start() -> list[Any]:
            if self.size == 1:
                return []
            return [self._start_reduce(sent, op, label)]

        pending = self._start(start, lambda: sent, label, "some rank", seconds, keep=sent)
        if sent is tensor:
            return pending
        return PendingCopy(pending, tensor.copy_)

    @override
    def all_reduce(self, tensor: Tensor, label: str, *, overhead: bool = False) -> Pending:
        if self._via_rank_zero:
            return self._reduce_via_rank_zero(tensor, torch.Tensor.add_, label, overhead)
        self._count_in_ring(label, self._reduce_bytes(tensor), overhead, latencies=2 * (self.size - 1))
        return self._reduce(tensor, dist.ReduceOp.SUM, label, self._all_reduce_seconds(tensor.nbytes))

    @override
    def all_reduce_max(self, tensor: Tensor, label: str) -> Pending:
        if self._via_rank_zero:
            return self._reduce_via_rank_zero(tensor, _maximum_, label, True)
        if self._sends_directly(direct.MOST_RANKS if label in _BEHIND_ROUNDS else SENT_AT_ONCE):
            return self._max_at_once(tensor, label)
        self._count_in_ring(label, self._reduce_bytes(tensor), overhead=True)
        return self._reduce(tensor, dist.ReduceOp.MAX, label, 0.0)

    def _sends_directly(self, most_ranks: int = SENT_AT_ONCE) -> bool:
        return self.size <= most_ranks and not self._partial and dist.get_backend(self.group) == "gloo"

    def _max_at_once(self, tensor: Tensor, label: str) -> Pending:
        """Send flags to all ranks at once: a ring would take ``2 (n - 1)`` latencies, longer than compressed gradients travel."""
        sent = to_host(tensor)
        others = [j for j in range(self.size) if j != self.rank]
        self.ledger.sent(label, 0, all_gather_bytes(tensor.nbytes, self.size))
        self._count_crossing(dict.fromkeys(others, tensor.nbytes))
        received = [torch.empty_like(sent) for _ in others]
        tag = self.next_tag()

        def start() -> list[Any]:
            receive = [self.post(dist.irecv, box, j, tag) for j, box in zip(others, received, strict=True)]
            return receive + [self.post(dist.isend, sent, j, tag) for j in others]

        return self._start(
            start,
            lambda: tensor.copy_(reduce(torch.maximum, received, sent)),
            label,
            "some rank",
            0.0,
            (sent, *received),
        )

    @override
    def all_gather(self, payload: Tensor, label: str, *, overhead: bool = False) -> Pending:
        """Gather ``payload`` from all ranks. If ranks were lost, the result has rows for the remaining ones only."""
        if self._via_rank_zero:
            return self._gather_via_rank_zero(payload, label, overhead)
        nbytes = all_gather_bytes(payload.nbytes, self.size)
        if self._partial and not self.contributes:
            nbytes = 0
        self._count_in_ring(label, nbytes, overhead, latencies=self.size - 1)
        if self._by_host(payload):
            return PendingCopy(self._gather(to_host(payload), label), lambda out: out.to(payload.device))
        return self._gather(payload, label)

    @override
    def all_gather_into(self, out: Tensor, payload: Tensor, label: str) -> Comm[None]:
        is_filled = len(out) == self.size * len(payload) and not (self._via_rank_zero or self._partial)
        # Gloo gathers into a buffer of its own anyway.
        if on_host(payload) or self._by_host(payload) or not is_filled:
            yield from super().all_gather_into(out, payload, label)
            return
        self._count_in_ring(label, all_gather_bytes(payload.nbytes, self.size), False, latencies=self.size - 1)
        yield self._gather(payload, label, out.view(self.size, -1))

    @override
    def broadcast(self, tensor: Tensor, label: str) -> Pending:
        is_last = self.rank == self.size - 1
        self._count_in_ring(label, 0 if is_last else tensor.nbytes, overhead=True)
        sent = to_host(tensor) if self._by_host(tensor) else tensor

        def start() -> list[Any]:
            return [dist.broadcast(sent, self._global(0), group=self.group, async_op=True)]

        pending = self._start(start, lambda: sent, label, f"rank(s) {self._global(0)}", 0.0, keep=sent)
        if sent is tensor:
            return pending
        return PendingCopy(pending, tensor.copy_)

    @override
    def gather_messages(
        self, payload: Tensor, label: str, boxes: Callable[[Mapping[int, int]], Mapping[int, Tensor]]
    ) -> Pending:
        """Gather the payloads of all ranks. Large ones go from rank to rank, since gloo's all-gather keeps all rows twice."""
        is_direct = self.size > 1 and self.links is None and self._sends_directly()
        if not is_direct or payload.nbytes < _LARGE:
            return self.all_gather(payload, label)
        if not on_host(payload):
            return self._gather_by_host(payload, label)
        self.ledger.sent(label, all_gather_bytes(payload.nbytes, self.size), 0, self.size - 1)
        # Each rank sends to a different rank first.
        others = [(self.rank + k) % self.size for k in range(1, self.size)]
        self._count_crossing(dict.fromkeys(others, payload.nbytes))
        received = boxes(dict.fromkeys(others, payload.nbytes))
        tag = self.next_tag()
        rows = [received.get(j, payload) for j in range(self.size)]

        def start() -> list[Any]:
            receive = [self.post(dist.irecv, received[j], j, tag) for j in others]
            return receive + [self.post(dist.isend, payload, j, tag) for j in others]

        seconds = self._all_gather_seconds(payload.nbytes)
        return self._start(start, lambda: rows, label, "some rank", seconds, tuple(rows))

    def _gather_by_host(self, payload: Tensor, label: str) -> Pending:
        """Gather in pinned memory. The device has no work queued meanwhile, so code that synchronizes it does not wait."""

        def boxes(lengths: Mapping[int, int]) -> dict[int, Tensor]:
            return {j: host_buffer(payload) for j in lengths}

        def back(rows: list[Tensor]) -> list[Tensor]:
            return [payload if j == self.rank else row.to(payload.device) for j, row in enumerate(rows)]

        return PendingCopy(self.gather_messages(to_host(payload), label, boxes), back)

    def _gather(self, payload: Tensor, label: str, given: Tensor | None = None) -> Pending:
        out = payload.new_empty(self.size, *payload.shape) if given is None else given
        if self.size == 1:
            out.copy_(payload.unsqueeze(0))

        def start() -> list[Any]:
            if self.size == 1:
                return []
            return [self._start_gather(out, payload)]

        seconds = self._all_gather_seconds(payload.nbytes)
        return self._start(start, lambda: out, label, "some rank", seconds, keep=(payload, out))

    @override
    def exchange(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor] | None = None,
    ) -> Pending:
        given_boxes = boxes or {}
        for tensor in (*send.values(), *given_boxes.values()):
            if self._by_host(tensor):
                return self._exchange_by_host(send, receive, label, given_boxes, tensor.device)
        return self._exchange(send, receive, label, given_boxes)

    def _exchange_by_host(
        self,
        send: Mapping[int, Tensor],
        receive: Mapping[int, int],
        label: str,
        boxes: Mapping[int, Tensor],
        device: torch.device,
    ) -> Pending:
        """Exchange copies in host memory, and copy what arrives to ``device``."""
        # One message may go to several ranks, which then share one copy.
        copies = {id(message): to_host(message) for message in send.values()}
        send_from_host = {j: copies[id(message)] for j, message in send.items()}

        def back(received: dict[int, Tensor]) -> dict[int, Tensor]:
            on_device = {}
            for j, message in received.items():
                if j in boxes:
                    on_device[j] = boxes[j].copy_(message)
                else:
                    on_device[j] = message.to(device)
            return on_device

        return PendingCopy(self._exchange(send_from_host, receive, label, {}), back)

    def _exchange(
        self, send: Mapping[int, Tensor], receive: Mapping[int, int], label: str, given_boxes: Mapping[int, Tensor]
    ) -> Pending:
        nbytes = sum(t.nbytes for t in send.values())
        self.ledger.sent(label, nbytes)
        self._count_crossing({j: t.nbytes for j, t in send.items()})
        self.ledger.neighbors.update({self._global(j): t.nbytes for j, t in send.items()})
        device = next((t.device for t in send.values()), torch.device("cpu"))
        boxes = {}
        for j, length in sorted(receive.items()):
            if j in given_boxes:
                boxes[j] = given_boxes[j]
            else:
                boxes[j] = torch.empty(length, dtype=torch.uint8, device=device)
        seconds = self._exchange_seconds(nbytes, receive)
        if self.links is not None and send.keys() == receive.keys():
            done = self.clock.post(seconds) if self.clock is not None else 0.0
            return PendingNeighbors(self, send, boxes, label, done)
        tag = self.next_tag()
        # One batch: with NCCL, separate sends and receives of two neighbors could wait for each other.
        ops = [dist.P2POp(dist.irecv, box, self._global(j), self.group, tag) for j, box in boxes.items()]
        ops += [dist.P2POp(dist.isend, t, self._global(j), self.group, tag) for j, t in sorted(send.items())]
        peers = f"rank(s) {', '.join(str(self._global(j)) for j in sorted({*send, *receive}))}"
        ranks = [self._global(j) for j in (*boxes, *sorted(send))]

        def start() -> list[Any]:
            if not ops:
                return []
            return dist.batch_isend_irecv(ops)

        return self._start(start, lambda: boxes, label, peers, seconds, keep=(dict(send), boxes), ranks=ranks)


def _new_group(ranks: list[int] | None, timeout: timedelta, backend: str | None) -> Any:
    """Create a process group. Collective."""
    if (backend or dist.get_backend()) != "gloo":
        return groups.new_group(ranks, timeout, backend)
    with batch_threads():
        return groups.new_group(ranks, timeout, backend)


def _cpu_backend(group: dist.ProcessGroup) -> object:
    """Return a reference that lets gloo outlive its group; ``None`` for other backends, or if the private method is gone.

    With torch 2.4 a group holds the GIL while it waits for gloo's threads to end, and these need the GIL to free their last
    tensors. Deleting gloo itself releases the GIL.
    """
    if dist.get_backend(group) != "gloo" or not hasattr(group, "_get_backend"):
        return None
    return group._get_backend(torch.device("cpu"))


def _maximum_(one: Tensor, other: Tensor) -> Tensor:
    return torch.maximum(one, other, out=one)


def _bytes(tensor: Tensor) -> Tensor:
    """Return the bytes of a tensor in host memory, 1-D, without a copy where possible."""
    return tensor.detach().cpu().reshape(-1).view(torch.uint8)
