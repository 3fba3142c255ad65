"""Messages between workers and a hub over ``torch.distributed``: a header of four numbers, then one vector per lane."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.random import key
from lightning_dopt.comm import limits
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.comm.point_to_point import first_line
from lightning_dopt.comm.world import SyncError

from .hub import Push
from .hub_messages import PushCodec
from .real_time_hub import Answer, RealTimeHub

HUB = 0
"""The rank of the hub, which trains as well."""

_HEADER, _BODY = 1, 2  # tags
_PUSH, _LAST, _FAILED, _WEIGHTS = range(4)  # kinds of messages


class HubConnection:
    """The worker's side of one exchange with the hub: sends a push and receives the answer.

    Args:
        rank: Rank of the worker.
        step: Its optimizer step, for error messages.
        group: A gloo group of the hub and this worker.
        timeout: How long to wait for the hub.
        ledger: Counts the bytes, under the label ``"hub"``.
    """

    def __init__(self, rank: int, step: int, group: dist.ProcessGroup, timeout: timedelta, ledger: Ledger) -> None:
        self.rank, self.step = rank, step
        self.group, self.timeout, self.ledger = group, timeout, ledger

    def send(self, payloads: list[Tensor], version: int, steps: int, seconds: float, last: bool) -> None:
        """Send a push; without payloads, only the worker's state.

        Args:
            payloads: The encoded message, one vector of bytes per lane.
            version: Version of the reference that the worker started from.
            steps: Optimizer steps since then.
            seconds: Duration of these steps.
            last: Whether the worker leaves.

        Raises:
            SyncError: the hub does not answer.
        """
        header = torch.tensor([_LAST if last else _PUSH, version, steps, int(1e6 * seconds)])
        self.ledger.sent("hub", sum(p.numel() for p in payloads), header.nbytes)
        self._transfer(dist.isend, [header], _HEADER)
        self._transfer(dist.isend, payloads, _BODY)

    def overwrite(self, weights: list[Tensor]) -> None:
        """Send weights that replace the hub's reference. The hub does not answer.

        Raises:
            SyncError: the hub does not take them.
        """
        header = torch.tensor([_WEIGHTS, 0, 0, 0])
        self.ledger.sent("hub", sum(vector.nbytes for vector in weights), header.nbytes)
        self._transfer(dist.isend, [header], _HEADER)
        self._transfer(dist.isend, weights, _BODY)

    def receive(self, reference: list[Tensor]) -> Answer:
        """Wait for the hub's answer to the last push, and write its reference to ``reference``.

        Raises:
            SyncError: the hub does not answer, or another worker failed.
        """
        header = torch.zeros(4, dtype=torch.int64)
        self._transfer(dist.irecv, [header], _HEADER)
        kind, version, steps, done = header.tolist()
        if kind == _FAILED:
            lost = f", lost rank {version}" if version >= 0 else ""
            raise SyncError(f"rank {self.rank}: the hub has aborted{lost}")
        self._transfer(dist.irecv, reference, _BODY)
        return Answer(reference, version, steps, bool(done))

    def _transfer(self, operation: Callable[..., Any], tensors: list[Tensor], tag: int) -> None:
        try:
            for work in [operation(t, HUB, group=self.group, tag=tag) for t in tensors]:
                limits.wait_for_work(work, self.timeout)
        except (RuntimeError, dist.DistError) as error:
            raise SyncError(
                f"rank {self.rank}, step {self.step}: no answer from rank {HUB}, the hub, within "
                f"{self.timeout.total_seconds():g} s ({first_line(error)})"
            ) from error


@torch.no_grad()
def serve(desk: RealTimeHub, worker: int, group: dist.ProcessGroup, pack: PushCodec, ledger: Ledger) -> None:
    """The hub's side: answers the pushes of one worker until it leaves. Blocks; the hub runs it in one thread per worker.

    Errors are reported to ``desk``, which raises them in all other threads.

    Args:
        desk: Owns the hub.
        worker: The rank to answer.
        group: A gloo group of the hub and this worker.
        pack: Decodes the pushes.
        ledger: Counts the bytes, under the label ``"hub"``.
    """
    pushes, last = desk.pushes_of(worker), False
    try:
        while not last:
            push, last = _receive_push(desk, worker, group, pack, pushes)
            pushes += push is not None  # counted as the worker does, for the same seed
            _send_answer(desk.hand_in(worker, push, last), worker, group, ledger)
    except SyncError:
        failed = torch.tensor([_FAILED, desk.culprit, 0, 0])
        with suppress(RuntimeError, dist.DistError):  # this worker may have failed as well
            dist.send(failed, dst=worker, group=group, tag=_HEADER)
    except Exception as error:  # must be reported to all waiting threads, and to the training thread
        desk.fail(f"rank {HUB}, the hub: lost rank {worker} ({first_line(error)})", worker)


def push_seed(worker: int, number: int) -> int:
    """Return the seed for random rounding in a worker's push with index ``number``, from 0."""
    return key(key(0, worker), number)


def _receive_push(
    desk: RealTimeHub, worker: int, group: dist.ProcessGroup, pack: PushCodec, number: int
) -> tuple[Push | None, bool]:
    """Receive the next push. Returns it (``None`` if the worker has taken no steps), and whether the worker leaves."""
    header = torch.zeros(4, dtype=torch.int64)
    dist.recv(header, src=worker, group=group, tag=_HEADER)
    kind, version, steps, micros = header.tolist()
    if kind == _WEIGHTS:
        weights = [torch.empty_like(vector) for vector in desk.hub.reference]
        for vector in weights:
            dist.recv(vector, src=worker, group=group, tag=_BODY)
        desk.overwrite(weights)
        return _receive_push(desk, worker, group, pack, number)
    if not steps:
        return None, kind == _LAST
    payloads = pack.receive_buffers()
    for payload in payloads:
        dist.recv(payload, src=worker, group=group, tag=_BODY)
    message = pack.decode(payloads, push_seed(worker, number))
    return Push(worker, message, version, steps, 1e-6 * micros), kind == _LAST


def _send_answer(answer: Answer, worker: int, group: dist.ProcessGroup, ledger: Ledger) -> None:
    header = torch.tensor([_PUSH, answer.version, answer.steps, int(answer.done)])
    ledger.sent("hub", sum(t.nbytes for t in answer.reference), header.nbytes)
    dist.send(header, dst=worker, group=group, tag=_HEADER)
    for vector in answer.reference:
        dist.send(vector, dst=worker, group=group, tag=_BODY)
