"""Point-to-point messages between the ranks of a pipeline, in several processes or in one."""

from __future__ import annotations

import time
from abc import ABC, abstractmethod
from collections import defaultdict, deque
from collections.abc import Callable, Generator, Sequence
from datetime import timedelta
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm import Ledger, SyncError, single
from lightning_dopt.comm.groups import connect, device_backend, new_group
from lightning_dopt.comm.host import host_buffer, on_host, to_host
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.comm.world import Pending
from lightning_dopt.errors import RefusalError

T = TypeVar("T")

BOTH = "cpu:gloo,cuda:nccl"
"""Backends of a process group that sends over gloo, and over NCCL where torch's engine sends tensors on GPUs."""


def backends(default: str) -> str:
    """The backends of a pipeline's process group, given those of the default group."""
    return f"cpu:gloo,{device_backend()}" if "nccl" in default else "gloo"


class PendingReceive(Pending):
    """A pending receive."""

    @abstractmethod
    def ready(self) -> bool:
        """Whether the message has arrived."""

    @abstractmethod
    def wait(self) -> Tensor:
        """Wait for the message and return it.

        Raises:
            SyncError: The message did not arrive.
        """


Comm = Generator[PendingReceive, Tensor, T]
"""Communication coroutine of a pipeline: yields each pending receive, and is sent its message."""


class P2P(ABC):
    """Sends tensors to the other ranks of the pipeline, and receives tensors from them."""

    def __init__(self, rank: int, size: int) -> None:
        self.rank, self.size = rank, size
        self.ledger = Ledger()
        self.step = 0
        """The optimizer step, for error messages."""

    @abstractmethod
    def isend(self, peer: int, tag: int, tensor: Tensor, label: str) -> None:
        """Send without waiting; the tensor must not change any more."""

    @abstractmethod
    def irecv(self, peer: int, tag: int, buffer: Tensor, label: str) -> PendingReceive:
        """Start to receive a message of known size into ``buffer``."""

    @abstractmethod
    def finish(self) -> None:
        """Wait for all pending sends.

        Raises:
            SyncError: A receiver failed.
        """


class _LocalReceive(PendingReceive):
    def __init__(self, queue: deque[Tensor], buffer: Tensor) -> None:
        self.queue, self.buffer = queue, buffer

    def ready(self) -> bool:
        return bool(self.queue)

    def wait(self) -> Tensor:
        return self.buffer.copy_(self.queue.popleft())


class LocalP2P(P2P):
    """All ranks in one process; create them with :meth:`create` and run them with :func:`run_simulated`."""

    def __init__(self, rank: int, size: int, queues: defaultdict[tuple[int, int, int], deque[Tensor]]) -> None:
        super().__init__(rank, size)
        self.queues = queues

    @classmethod
    def create(cls, size: int) -> list[LocalP2P]:
        """Create ``size`` ranks that can exchange messages."""
        queues: defaultdict[tuple[int, int, int], deque[Tensor]] = defaultdict(deque)
        return [cls(rank, size, queues) for rank in range(size)]

    def isend(self, peer: int, tag: int, tensor: Tensor, label: str) -> None:
        """See :meth:`P2P.isend`."""
        self.ledger.sent(label, tensor.nbytes)
        self.queues[self.rank, peer, tag].append(tensor.clone())

    def irecv(self, peer: int, tag: int, buffer: Tensor, label: str) -> PendingReceive:
        """See :meth:`P2P.irecv`."""
        return _LocalReceive(self.queues[peer, self.rank, tag], buffer)

    def finish(self) -> None:
        """Nothing to wait for."""


class _ProcessReceive(PendingReceive):
    def __init__(self, p2p: ProcessP2P, work: Any, buffer: Tensor, target: Tensor, peer: int, label: str) -> None:
        self.p2p, self.work, self.buffer, self.target, self.peer, self.label = p2p, work, buffer, target, peer, label

    def ready(self) -> bool:
        return False  # never called: a process waits instead

    def wait(self) -> Tensor:
        self.p2p.wait(self.work, self.peer, self.label)
        return self.buffer if self.target is self.buffer else self.buffer.copy_(self.target)


class ProcessP2P(P2P):
    """One rank per process, over ``torch.distributed``. Creating it is collective.

    Messages go over gloo, which matches them by tag. NCCL needs the same order at both ends, and blocks if two ranks send to each
    other in different orders. Tensors on a GPU are copied to host memory before they are sent, and back after they are received.

    Args:
        timeout: How long a rank waits for another one before it raises an error; with a ``group``, that of the group applies.
        group: The process group; ``None`` creates one of all processes.

    Raises:
        RuntimeError: ``torch.distributed`` is not initialized.
        ValueError: gloo is not a backend of the group, or this process is not in ``group``.
    """

    def __init__(self, timeout: timedelta = timedelta(minutes=30), group: dist.ProcessGroup | None = None) -> None:
        if not dist.is_initialized():
            raise RuntimeError("Pipeline: call torch.distributed.init_process_group first")
        if group is not None and dist.get_rank(group) < 0:
            raise RefusalError(f"Pipeline(group=...): rank {dist.get_rank()} is not in this group")
        if "gloo" not in str(dist.get_backend(group)) and not single.is_active():
            raise RefusalError(
                f"Pipeline(backend={dist.get_backend(group)!r}): needs 'gloo', or '{BOTH}' for torch's engine on GPUs"
            )
        super().__init__(dist.get_rank(group), dist.get_world_size(group))
        made = group if group is not None else new_group(None, timeout, backends(dist.get_backend()))
        assert isinstance(made, dist.ProcessGroup)  # every rank is in the group
        if self.size > 1 and device_backend(made) is not None:
            connect(made)
        self.group = made
        self.ranks = dist.get_process_group_ranks(made)
        """The global rank of each rank in the group."""
        self.diagnose: Callable[[str, int], str] = lambda label, step: ""
        """Called with (label, step) after a failure; returns a description of the missing ranks, or an empty string."""
        self._sends: list[tuple[Any, Tensor, int, str]] = []

    def isend(self, peer: int, tag: int, tensor: Tensor, label: str) -> None:
        """See :meth:`P2P.isend`."""
        self.ledger.sent(label, tensor.nbytes)
        if not on_host(tensor):
            tensor = to_host(tensor)
        try:
            work = dist.isend(tensor, self.ranks[peer], group=self.group, tag=tag)
        except (RuntimeError, dist.DistError) as error:
            raise self._failure(peer, label, 0.0, error) from error
        self._sends.append((work, tensor, peer, label))  # the tensor must live until the send completes

    def irecv(self, peer: int, tag: int, buffer: Tensor, label: str) -> PendingReceive:
        """See :meth:`P2P.irecv`."""
        target = buffer if on_host(buffer) else host_buffer(buffer)
        try:
            work = dist.irecv(target, self.ranks[peer], group=self.group, tag=tag)
            return _ProcessReceive(self, work, buffer, target, peer, label)
        except (RuntimeError, dist.DistError) as error:
            raise self._failure(peer, label, 0.0, error) from error

    def wait(self, work: Any, peer: int, label: str) -> None:
        """Wait for one send or receive.

        Raises:
            SyncError: It failed, or took longer than the timeout.
        """
        start = time.perf_counter()
        try:
            work.wait()
        except (RuntimeError, dist.DistError) as error:
            raise self._failure(peer, label, time.perf_counter() - start, error) from error
        self.ledger.stalled(label, time.perf_counter() - start)

    def finish(self) -> None:
        """See :meth:`P2P.finish`."""
        sends, self._sends = self._sends, []
        for work, _, peer, label in sends:
            self.wait(work, peer, label)

    def _failure(self, peer: int, label: str, waited: float, error: Exception) -> SyncError:
        where = f"pipeline, {label}"
        who = self.diagnose(where, self.step) or f"rank {self.ranks[peer]}"
        return SyncError(no_answer(self.ranks[self.rank], self.step, where, who, waited, error))


def run_simulated(comms: Sequence[Comm[T]]) -> list[T]:
    """Run the coroutines of all ranks in one process, each until it needs a message that has not been sent.

    Raises:
        SyncError: Deadlock: all ranks wait.
    """
    results: dict[int, T] = {}
    waiting: dict[int, PendingReceive | None] = dict.fromkeys(range(len(comms)))
    while waiting:
        moved = False
        for k, pending in list(waiting.items()):
            try:
                while pending is None or pending.ready():
                    moved = True
                    pending = waiting[k] = next(comms[k]) if pending is None else comms[k].send(pending.wait())
            except StopIteration as stop:
                results[k] = stop.value
                del waiting[k]
        if not moved:
            raise SyncError(f"ranks {', '.join(map(str, waiting))} wait for each other")
    return [results[k] for k in range(len(comms))]
