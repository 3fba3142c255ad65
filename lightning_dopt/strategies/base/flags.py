"""The few numbers that ranks exchange between two steps, so that all stop, save or restart their plan at the same step."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from datetime import timedelta
from typing import Any, Protocol

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm import direct, groups, outside
from lightning_dopt.comm.host import upload
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.processes.stop_signal import StopSignal
from lightning_dopt.processes.survivors import Survivors
from lightning_dopt.strategies.base.written import WrittenWeights

PendingStop = Callable[[], bool]
"""Waits for an exchange, acts on its result, and returns whether all ranks stop."""
PendingFlags = Callable[[], list[tuple[int, ...]]]
"""Waits for an exchange, and returns for each flag its values on all ranks."""

_WHERE = "agreement between steps"


class SendingRank(Protocol):
    """The attributes of a strategy that :class:`FlagExchange` uses."""

    timeout: timedelta
    ledger: Ledger

    @property
    def root_device(self) -> torch.device:
        """The device of this rank."""


class FlagExchange:
    """Exchanges flags on the default group. Each method starts a collective, and returns a function that waits for it.

    The ledger counts the waits of steps under ``"stop"``.

    Args:
        rank: The strategy.
        name_failed_rank: Makes a context in which errors of communication name the missing rank.
    """

    def __init__(self, rank: SendingRank, name_failed_rank: Callable[[str], AbstractContextManager[None]]) -> None:
        self._rank = rank
        self._name_failed_rank = name_failed_rank

    def reduce_stop(self, stop: bool, signal: StopSignal, writes: WrittenWeights | None) -> PendingStop:
        """Start to exchange whether any rank stops, was warned of SLURM's time limit, or has found written weights."""
        pending = self.gather([stop, signal.requeues], writes)

        def wait() -> bool:
            flags = [max(values) for values in pending()]
            if writes is not None:
                *flags, any_written = flags
                if any_written:
                    writes.restart()
            return _act_on(flags, signal)

        return wait

    def broadcast_stop(self, stop: bool, signal: StopSignal, survivors: Survivors | None) -> PendingStop:
        """Start to send the decision of rank 0, for ranks that take different steps or may be lost."""
        flags = [int(stop), int(signal.requeues)]
        if survivors is not None:
            decided = survivors.broadcast(flags, 0)
            return lambda: _act_on(decided, signal)
        values = upload(flags, torch.int64, self._rank.root_device)
        with self._name_failed_rank(_WHERE):
            work = dist.broadcast(values, 0, async_op=True)
        outside.count_broadcast(values.nbytes, 0)
        return lambda: _act_on(self._wait(work, values), signal)

    def gather(self, flags: list[int], writes: WrittenWeights | None, holds_step: bool = True) -> PendingFlags:
        """Start to gather the flags of all ranks.

        Args:
            flags: Those of this rank.
            writes: If given, one more flag at the end says that weights were written.
            holds_step: Whether a step waits for them, and not a validation or the end of an epoch.
        """
        if writes is None:
            values = upload(flags, torch.int64, self._rank.root_device)
        else:
            values = upload([*flags, 0], torch.int64, self._rank.root_device)
            # This flag may be a tensor on the device. Putting it into the list would wait for the device.
            values[-1] = writes.written
        size = dist.get_world_size()
        rows = values.new_zeros(size, len(values))
        with self._name_failed_rank(_WHERE):
            if direct.is_by_gloo(values):
                # It takes one round trip. Unlike single messages, it also completes if a fit ends without waiting for it.
                work = dist.all_to_all_single(rows, values.repeat(size, 1), async_op=True)
                outside.count_all_gather(values.nbytes)
            else:
                rows[dist.get_rank()] = values
                work = dist.all_reduce(rows, dist.ReduceOp.MAX, async_op=True)
                outside.count_all_reduce(rows.nbytes)
        return lambda: list(zip(*self._wait(work, rows, holds_step), strict=True))

    def _wait(self, work: Any, values: Tensor, holds_step: bool = True) -> list[Any]:
        began = time.perf_counter()
        with self._name_failed_rank(_WHERE):
            if values.is_cpu:
                work.wait()
            else:
                # The values are read next, which would block without a timeout.
                groups.complete(work, self._rank.timeout)
        self._rank.ledger.stalled("stop" if holds_step else "consensus", time.perf_counter() - began)
        return values.tolist()


def _act_on(flags: list[int], signal: StopSignal) -> bool:
    """Save for a requeue if the flags ask for that, and return whether to stop."""
    stops, requeues = flags
    if requeues:
        signal.requeue()
    return bool(stops)
