"""One start of the command. None of its processes outlives it, or the launcher."""

from __future__ import annotations

import asyncio
import shutil
import signal
import subprocess
import sys
import sysconfig
import time
from collections.abc import Mapping, Sequence

from lightning_dopt_command.errors import as_refusal
from lightning_dopt_command.hosted import guard

TICK = 0.05
"""Seconds between two looks at something that is waited for."""


class Child:
    """The running command, as a context manager.

    It has a session of its own. Otherwise a terminal's Ctrl-C would reach it twice, and the second one stops training
    without saving.

    Args:
        command: Its words.
        environment: Its whole environment.
        lock: A file descriptor that stays open for as long as the command may run.

    Raises:
        OSError: the command cannot be started.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], lock: int) -> None:
        watch = [sys.executable, guard.__file__]
        self._guard = subprocess.Popen(watch, stdin=subprocess.PIPE, bufsize=0, pass_fds=[lock], start_new_session=True)
        try:
            self._process = subprocess.Popen(
                [program(command[0]) or command[0], *command[1:]], env=environment, start_new_session=True
            )
        except OSError as error:
            self._guard.communicate()
            raise as_refusal(OSError(f"cannot run {command[0]}: {error.strerror}")) from error
        assert self._guard.stdin is not None
        self._guard.stdin.write(str(self._process.pid).encode())

    def __enter__(self) -> Child:
        return self

    def __exit__(self, *_: object) -> None:
        self._guard.communicate()
        self._process.wait()

    def send(self, number: int) -> None:
        """Send SIGTERM and the user's signals to the first process, and those of a terminal to all, as a terminal does.

        Workers of a data loader that die of SIGTERM would make training fail before it has saved.
        """
        to_first = number in (signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2)
        if to_first and self._process.poll() is None:
            self._process.send_signal(number)
        else:
            guard.signal_group(self._process.pid, number)

    def kill(self) -> None:
        """Kill all its processes."""
        guard.kill(self._process.pid)

    async def status(self) -> int:
        """Wait for the first process, and return its exit status as a shell has it."""
        while (code := self._process.poll()) is None:
            await asyncio.sleep(TICK)
        # A negative code is the signal that has ended the process.
        if code < 0:
            return 128 - code
        return code

    async def rest_ends(self, seconds: float) -> bool:
        """Wait for the processes that the first one has left, and return whether they have ended in time."""
        deadline = time.monotonic() + seconds
        while guard.processes(self._process.pid):
            if time.monotonic() > deadline:
                return False
            await asyncio.sleep(2 * TICK)
        return True


def program(name: str) -> str | None:
    """Find a program, also beside this one: the user may not have activated the environment."""
    return shutil.which(name) or shutil.which(name, path=sysconfig.get_path("scripts"))
