"""The calls of a loop that all ranks must make, such as ``run.save``, and the errors for a rank that makes one alone."""

from __future__ import annotations

import contextlib
import json
import os
import sys
from collections.abc import Iterator, Mapping
from typing import Any

import torch.distributed as dist

from lightning_dopt.comm import SyncError
from lightning_dopt.comm.reminder import waiting_for
from lightning_dopt.processes import rendezvous
from lightning_dopt.processes.watch import Watch

FINISH = "run.finish()"
_ADVICE = "make this call on all ranks, after the same number of steps"


class OutOfStepError(SyncError):
    """Ranks wait in different places. Under this name, other ranks report it as the cause of their own error."""


class CallMonitor:
    """Finds a call that some ranks wait in, while others have continued to train and wait for their messages.

    Args:
        store: Key-value store of all ranks, with keys of this run only.
        watch: Its thread must call :meth:`poll`.
    """

    def __init__(self, store: Any, watch: Watch) -> None:
        self._store = store
        self._watch = watch
        self._calls_made = 0
        self._waiting_step: int | None = None
        """The step in which this rank waited for messages at the last poll."""

    @contextlib.contextmanager
    def waiting(self, call: str, steps: int) -> Iterator[None]:
        """Within the block, this rank waits in a call for all others."""
        self._calls_made += 1
        if call == FINISH:
            with self._watch.resting(steps):
                yield
            return
        with contextlib.suppress(RuntimeError):  # rank 0 has ended, which the wait is about to report
            self._store.set("call", json.dumps([self._calls_made, self._watch.rank, call, steps]))
        yield

    def poll(self) -> None:
        """End the process if this rank waits for messages that will never come, and say why."""
        before = self._waiting_step
        self._waiting_step = self._watch.waiting_step()
        # Only a wait that has lasted from one poll to the next counts.
        if self._waiting_step is None or self._waiting_step != before:
            return
        if not self._store.check(["call"]):
            return
        number, rank, call, steps = json.loads(self._store.get("call"))
        has_missed_call = number > self._calls_made and steps < self._waiting_step
        if has_missed_call:
            error = OutOfStepError(
                f"rank {self._watch.rank} waits in step {self._waiting_step}, but rank {rank} waits in {call} after {steps} steps; "
                f"{_ADVICE}"
            )
            self._watch.failed(error, self._waiting_step)
            print(f"OutOfStepError: {error}", file=sys.stderr, flush=True)
            os._exit(1)  # the main thread is blocked, and would not see an exception


def before_the_run(call: str) -> contextlib.AbstractContextManager[None]:
    """Within the block, say now and then that this rank waits for the others. From the start of a run, its watch does that."""
    if not dist.is_initialized() or dist.get_world_size() == 1:
        return contextlib.nullcontext()
    rank = dist.get_rank()
    return waiting_for(rank, f"{rendezvous.named([], rank, dist.get_world_size())} in {call}")


def refuse_unequal(calls: Mapping[int, tuple[str, int]]) -> None:
    """Check that all ranks make the same call after the same number of steps.

    Raises:
        SyncError: they do not.
    """
    ranks: dict[tuple[str, int], list[str]] = {}
    for rank, (call, steps) in calls.items():
        ranks.setdefault((call, steps), []).append(str(rank))
    if len(ranks) == 1:
        return
    places = [f"rank(s) {', '.join(these)} in {call} after {steps} steps" for (call, steps), these in ranks.items()]
    advice = "Make each of these calls on all ranks"
    if len({call for call, _ in ranks}) == 1:
        advice = f"Give all ranks the same number of batches, or use {rendezvous.own_pace()}"
    raise SyncError(f"ranks are out of step: {'; '.join(places)}. {advice}")
