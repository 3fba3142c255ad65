"""Errors of failed communication in one line: where this rank waited, for which rank, and what to do."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta

import torch.distributed as dist

from lightning_dopt.comm import SyncError
from lightning_dopt.comm.point_to_point import no_answer
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.lightning import ParallelStrategy, rank_zero_warn
from lightning_dopt.strategies import _private
from lightning_dopt.strategies.processes.watch import Watch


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
        who = watch.diagnose(where, step) if watch is not None else ""
        raise SyncError(no_answer(rank, step, where, who or "some rank", waited, error)) from error
    finally:
        if watch is not None:
            watch.collective = None


@contextmanager
def rendezvous(strategy: ParallelStrategy, timeout: timedelta) -> Iterator[None]:
    """Within the block, errors name the address at which the processes connect to each other.

    Args:
        strategy: Knows the address and, after the block, the rank.
        timeout: How long processes wait for each other.

    Raises:
        SyncError: instead of a lost connection; all other errors pass.
    """
    try:
        yield
    except (RuntimeError, dist.DistError) as error:
        if not _private.is_lost_connection(error):
            raise
        place = strategy.cluster_environment
        assert place is not None
        first = (str(error).splitlines() or [type(error).__name__])[0]
        raise SyncError(
            f"rank {strategy.global_rank} of {strategy.world_size} could not connect to the others at {place.main_address}:"
            f"{place.main_port} within {timeout.total_seconds():g} s: start all processes with the same "
            f"address, port and numbers of nodes and devices ({first})"
        ) from error
