"""Errors of failed communication in one line: where this rank waited, for which rank, and what to do."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager

import torch.distributed as dist

from lightning_dopt.comm import SyncError
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.lightning import _private, rank_zero_warn
from lightning_dopt.plan import Plan
from lightning_dopt.processes.watch import Watch


def warn_of_stale_addresses() -> None:
    """Warn if processes that torchrun restarts may read addresses of the processes before them.

    The store of torchrun's agent lives longer than the processes, with everything they have written (torch 2.5 and later).
    """
    restarts = int(os.environ.get("TORCHELASTIC_MAX_RESTARTS", "0"))
    if restarts and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") == "True":
        rank_zero_warn(
            f"torchrun --max-restarts={restarts}: set TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 where torchrun is started, or workers "
            "that are started again may look for the ones before them"
        )


def may_spoil_weights(plan: Plan) -> bool:
    """Return whether a plan sums messages in place, so that a failure may leave half a sum in the weights."""
    return any(sync.codec.exact and sync.what.slot != "gradients" for sync in plan)


@contextmanager
def answers(where: str, rank: int, step: int, watch: Watch | None) -> Iterator[None]:
    """Within the block, errors of communication outside the plan name the missing rank.

    Args:
        where: The communication, in words, such as ``"broadcast"``.
        rank: This rank.
        step: The current optimizer step, counted from 1; 0 before there is an engine.
        watch: Knows which rank failed first; ``None`` before it runs.

    Raises:
        SyncError: instead of a lost connection; all other errors pass.
    """
    start = time.perf_counter()
    if watch is not None:
        watch.collective = Waiting(step, where)
    try:
        yield
    except (RuntimeError, dist.DistError) as error:
        if not _private.is_lost_connection(error):
            raise
        waited = time.perf_counter() - start
        missing = ""
        if watch is not None:
            missing = watch.diagnose(where, step)
        raise SyncError(no_answer(rank, step, where, missing or "some rank", waited, error)) from error
    finally:
        if watch is not None:
            watch.collective = None
