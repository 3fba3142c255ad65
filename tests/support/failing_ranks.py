"""Fits in which a rank fails."""

from __future__ import annotations

import re
from collections.abc import Callable
from datetime import timedelta
from typing import Any

from lightning_dopt import Plan, ReplicaStrategy
from tests.support.broken import (
    Ended,
    Processes,
)
from tests.support.trainer_tools import Regressor, regression, trainer

SOON = 40.0  # processes share two busy cores; the timeouts that these tests must not wait for are 60 s


def fit(
    module: Regressor, plan: Plan, n: int, timeout: float = 60.0, val: bool = False, **options: Any
) -> Callable[[int], None]:
    """A job for every rank: 16 steps, validation after 8 and 16 if asked for."""

    def job(rank: int) -> None:
        strategy = ReplicaStrategy(plan=plan, timeout=timedelta(seconds=timeout))
        fitter = trainer(strategy, n, **({"max_epochs": 2} | options))
        fitter.fit(module, regression(32 * n), regression(8 * n) if val else None)

    return job


def run(job: Callable[[int], None], n: int, within: float = SOON) -> dict[int, Ended]:
    with Processes(job, n) as processes:
        return processes.join(within)


def only_line(ended: Ended, pattern: str) -> None:
    """The rank failed with one error, which reads as the pattern says and fits in one line."""
    assert ended.code == 1, ended.text
    assert len(ended.errors) == 1, ended.text
    line = ended.errors[0].removeprefix("lightning_dopt.comm.world.SyncError: ")
    assert re.fullmatch(pattern, line), line
    assert ended.text.rstrip().splitlines()[-1].endswith(line) or "two lines" in ended.text
