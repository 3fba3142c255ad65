"""Find and kill the processes of a command. As a script it does so when its launcher has ended, even by SIGKILL."""

from __future__ import annotations

import os
import signal
import sys
from contextlib import suppress

import psutil


def processes(session: int) -> list[int]:
    """Return the living processes of a session, and those that they have started in other sessions, as torchrun does."""
    found: list[int] = []
    others: dict[int, list[int]] = {}
    for pid in psutil.pids():
        with suppress(psutil.Error, OSError):  # it has just ended, or belongs to another user
            details = psutil.Process(pid)
            if details.status() == psutil.STATUS_ZOMBIE:
                continue
            if os.getsid(pid) == session:
                found.append(pid)
            else:
                others.setdefault(details.ppid(), []).append(pid)
    # The list grows during the loop, so it also gets the children of children.
    for process in found:
        found += others.pop(process, [])
    return found


def signal_group(leader: int, number: int) -> None:
    """Send a signal to a process group, if it still exists."""
    with suppress(ProcessLookupError, PermissionError):
        os.killpg(leader, number)


def kill(session: int) -> None:
    """Kill all processes of a command that was started in a session of its own."""
    signal_group(session, signal.SIGSTOP)  # so that none starts another, or leaves its children without a parent
    for process in processes(session):
        with suppress(ProcessLookupError, PermissionError):
            os.kill(process, signal.SIGKILL)
    signal_group(session, signal.SIGKILL)


if __name__ == "__main__":
    _session = sys.stdin.read()  # returns when the launcher closes the pipe, or dies
    if _session:
        kill(int(_session))
