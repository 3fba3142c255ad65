"""The few numbers that ranks exchange between two steps, so that all restart their plan or follow a change at the same step."""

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
from lightning_dopt.strategies.base.written import WrittenWeights

Pending = Callable[[], None]
"""Waits for an exchange, and acts on its result."""
PendingFlags = Callable[[], list[tuple[int, ...]]]
"""Waits for an exchange, and returns for each flag its values on all ranks."""

_WHERE = "agreement between steps"


class SendingRank(Protocol):
    """The attributes of a strategy or a run that :class:`FlagExchange` uses."""

    timeout: timedelta
    ledger: Ledger

    @property
    def root_device(self) -> torch.device:
        """The device of this rank."""


class FlagExchange:
    """Exchanges flags on the default group. Each method starts a collective, and returns a function that waits for it.

    The ledger counts the waits of steps under ``"stop"``.

    Args:
        rank: The strategy or the run.
        name_failed_rank: Makes a context in which errors of communication name the missing rank.
    """

    def __init__(self, rank: SendingRank, name_failed_rank: Callable[[str], AbstractContextManager[None]]) -> None:
        self._rank = rank
        self._name_failed_rank = name_failed_rank

    def share_writes(self, writes: WrittenWeights) -> Pending:
        """Start to exchange whether any rank has found written weights, in which case all restart their plan."""
        pending = self.gather([], writes)

        def wait() -> None:
            (written,) = pending()
            if any(written):
                writes.restart()

        return wait

    def gather(self, flags: list[int], writes: WrittenWeights, holds_step: bool = True) -> PendingFlags:
        """Start to gather the flags of all ranks.

        Args:
            flags: Those of this rank.
            writes: One more flag at the end says that weights were written.
            holds_step: Whether a step waits for them, and not a validation or the end of an epoch.
        """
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


class AtSyncs:
    """Exchanges flags before each step in which all ranks synchronize anyway.

    Args:
        is_due: Whether the next step is such a one; the same on all ranks.
        start: Starts the exchange. Collective.
        late: Whether its result is used only before the next such step, so that no step waits for it.
    """

    def __init__(self, is_due: Callable[[], bool], start: Callable[[], Pending], late: bool = False) -> None:
        self._is_due = is_due
        self._start = start
        self.late = late
        self._pending: Pending | None = None

    def before_batch(self) -> None:
        """End the last exchange and start the next, if one is due. Collective."""
        if not self._is_due():
            return
        self.end_earlier()
        pending = self._start()
        if self.late:
            self._pending = pending
        else:
            pending()

    def close(self) -> None:
        """Let go of the last exchange, which would keep its process group and the threads of that alive."""
        self._pending = None

    def end_earlier(self) -> None:
        """End the last exchange, if the next one is due. Collective."""
        if self._pending is not None and self._is_due():
            earlier, self._pending = self._pending, None
            earlier()
