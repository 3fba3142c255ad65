"""Threads of gloo do not interrupt training; other threads keep their policy."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any

import pytest

from lightning_dopt import ProcessGroupWorld
from lightning_dopt.comm.threads import batch_threads

if not hasattr(os, "SCHED_BATCH"):
    pytest.skip("only Linux has a scheduling policy for batch jobs", allow_module_level=True)


def policies(_: ProcessGroupWorld, policy: int) -> tuple[int, set[int]]:
    """The policy of the thread that creates a world, and those of the new threads."""
    usual, before = os.sched_getscheduler(0), set(os.listdir("/proc/self/task"))
    os.sched_setscheduler(0, policy, os.sched_param(0))
    world = ProcessGroupWorld()
    new = {os.sched_getscheduler(int(thread)) for thread in set(os.listdir("/proc/self/task")) - before}
    own = os.sched_getscheduler(0)
    world.close()
    os.sched_setscheduler(0, usual, os.sched_param(0))
    return own, new


@pytest.mark.parametrize("policy", [os.SCHED_OTHER, os.SCHED_BATCH])
def test_only_the_threads_of_gloo_change(ranks: Callable[..., list[Any]], policy: int) -> None:
    assert ranks(policies, 2, policy) == 2 * [(policy, {os.SCHED_BATCH})]


def test_a_sandbox_may_refuse_it(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []

    def refuse(thread: int, policy: int, parameters: object) -> None:
        asked.append(policy)
        raise PermissionError

    monkeypatch.setattr(os, "sched_getscheduler", lambda _: os.SCHED_OTHER)
    monkeypatch.setattr(os, "sched_setscheduler", refuse)
    with batch_threads():
        pass
    assert asked == [os.SCHED_BATCH]
