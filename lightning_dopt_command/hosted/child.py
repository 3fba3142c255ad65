"""One start of the command. None of its processes outlives it, or the launcher."""

from __future__ import annotations

import asyncio
import shutil
import sysconfig
import time
from collections.abc import Callable, Mapping, Sequence

from lightning_dopt_command.errors import as_refusal
from lightning_dopt_command.hosted.folder import Folder
from lightning_dopt_command.system.tree import Tree

TICK = 0.05
"""Seconds between two looks at something that is waited for."""
_LONGEST_PAUSE = 0.25
"""The same for a command that has run for a while. Each look takes the processor from it."""


class Child(Tree):
    """The running command, until it is closed.

    Args:
        command: Its words.
        environment: Its whole environment.
        folder: This machine's folder, which stays locked for as long as the command may run.

    Raises:
        OSError: the command cannot be started.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str], folder: Folder) -> None:
        try:
            super().__init__([program(command[0]) or command[0], *command[1:]], environment, folder.path, folder.lock)
        except OSError as error:
            raise as_refusal(OSError(f"cannot run {command[0]}: {error.strerror}")) from error

    async def ends(self) -> int:
        """Wait for the first process, and return its exit status."""
        pause = TICK
        while (status := self.status()) is None:
            await asyncio.sleep(pause)
            pause = min(1.02 * pause, _LONGEST_PAUSE)
        return status

    async def rest_ends(self, seconds: float) -> bool:
        """Wait for the processes that the first one has left, and return whether they have ended in time."""
        await until(lambda: not self.is_alive(), seconds, 2 * TICK)
        return not self.is_alive()


async def until(condition: Callable[[], object], seconds: float = float("inf"), pause: float = TICK) -> None:
    """Wait until a condition holds, but no longer than so many seconds."""
    deadline = time.monotonic() + seconds
    while not condition() and time.monotonic() < deadline:
        await asyncio.sleep(pause)


def program(name: str) -> str | None:
    """Find a program, also beside this one: the user may not have activated the environment."""
    return shutil.which(name) or shutil.which(name, path=sysconfig.get_path("scripts"))
