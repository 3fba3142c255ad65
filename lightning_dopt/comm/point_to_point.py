"""Point-to-point messages of ``torch.distributed``, and the error for a message that fails."""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import torch.distributed as dist
from torch import Tensor

from lightning_dopt.comm.world import SyncError, World

TAGS = 65536
"""Number of different tags, which are reused in turn. gloo matches messages by tag, NCCL by order; both work here."""


def no_answer(rank: int, step: int, where: str, who: str, waited: float, error: Exception) -> str:
    """Return the message of a :class:`SyncError`: where this rank waited, for which ranks, and the error of the backend."""
    return f"rank {rank}, step {step}, {where}: no answer after {waited:.1f} s from {who} ({first_line(error)})"


def first_line(error: Exception) -> str:
    """Return the first line of a torch error, without the source location."""
    first = (str(error).splitlines() or [type(error).__name__])[0]
    return re.sub(r"^\[\S*\] ", "", first).partition(". This is typically caused by")[0]


class PointToPoint(World):
    """A world with point-to-point messages over a process group."""

    group: dist.ProcessGroup
    diagnose: Callable[[str, int], str] = staticmethod(lambda label, step: "")
    """Names the missing ranks after a failure, given label and step; returns an empty string if they are not known."""
    _waiting_step: int | None = None
    _tag = 0

    @property
    def waiting_step(self) -> int | None:
        """The optimizer step of the messages that this rank is waiting for; ``None`` while it does not wait."""
        return self._waiting_step

    @waiting_step.setter
    def waiting_step(self, step: int | None) -> None:
        self._waiting_step = step
        if isinstance(self.whole, PointToPoint):
            self.whole.waiting_step = step  # the strategy asks only the whole world

    def sync_error(self, label: str, step: int, peers: str, waited: float, error: Exception) -> SyncError:
        """Return the error to raise after communication with ``peers`` failed."""
        who = self.diagnose(label, step) or peers
        rank = self.rank if self.whole is None else self.whole.rank
        return SyncError(no_answer(rank, step, f"sync '{label}'", who, waited, error))

    @contextmanager
    def peer_errors(self, j: int, label: str, step: int, start: float) -> Iterator[None]:
        """Handle errors of communication with rank ``j``: mark its link as lost, or raise.

        Raises:
            SyncError: lost ranks end the run, or a timeout, after which gloo closes all connections of this rank.
        """
        try:
            yield
        except (RuntimeError, dist.DistError) as error:
            late = re.search("timed out|timeout", first_line(error), re.IGNORECASE)
            if self.links is None or not self.links.continues or late:
                raise self.sync_error(label, step, f"rank(s) {j}", time.perf_counter() - start, error) from error
            self.links.lose(j, step, first_line(error))

    def next_tag(self) -> int:
        """Return the tag of the next operation, the same on all ranks."""
        self._tag = (self._tag + 1) % TAGS
        return self._tag

    def post(self, operation: Callable[..., Any], tensor: Tensor, j: int, tag: int, kind: int = 0) -> Any:
        """Start ``dist.isend`` or ``dist.irecv`` with rank ``j``. Messages with different ``kind`` are not confused."""
        return operation(tensor, self._global(j), group=self.group, tag=tag + kind * TAGS)

    def _global(self, rank: int) -> int:
        return dist.get_global_rank(self.group, rank)
