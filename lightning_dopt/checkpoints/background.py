"""Saves with ``AsyncCheckpointIO``: all ranks write in the background, and the main file still comes last."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.errors import as_refusal
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import AsyncCheckpointIO, CheckpointIO

_TIMEOUT = 1800.0
"""Seconds that the main file waits for the files of other ranks."""
_GRACE = 20.0
"""Seconds that it still waits for them once the run has failed."""
_WRITTEN = "written"


class Background:
    """Runs file operations in the thread of an ``AsyncCheckpointIO``, in order. After one has failed, none runs.

    The plugin raises the error at the next save, or when training ends.

    Args:
        io: The plugin.
        interrupted: Whether the run has failed, so that other ranks may never answer.
    """

    def __init__(self, io: CheckpointIO, interrupted: Callable[[], bool]) -> None:
        self.io = io
        self._interrupted = interrupted
        self._store: Any = default_store()
        self._failed = False

    @staticmethod
    def suits(io: CheckpointIO) -> bool:
        """Return whether a plugin writes this package's files in the background."""
        plain = type(io) is AsyncCheckpointIO and type(whole_files.direct(io)) is whole_files.WholeFiles
        return plain and default_store() is not None

    def run(self, action: Callable[[], None]) -> None:
        """Run an action after all earlier ones."""

        def guarded() -> None:
            if not self._failed:
                self._failed = True  # stays set if the action raises
                action()
                self._failed = False

        self.io.save_checkpoint({}, "", storage_options=guarded)  # WholeFiles runs it in the plugin's thread

    def report(self, tag: str, rank: int, what: str, write: Callable[[], None]) -> None:
        """Write the file of a rank, and tell rank 0 the outcome. ``what`` begins the error."""

        def reported() -> None:
            try:
                write()
            except Exception as error:
                self._store.set(_key(tag, rank), f"{what}: {first_line(error)}")
                raise
            self._store.set(_key(tag, rank), _WRITTEN)

        self.run(reported)

    def after(self, tag: str, ranks: Sequence[int], write: Callable[[], None]) -> None:
        """Write the main file when these ranks have written theirs."""

        def wait_and_write() -> None:
            self._wait_for_files(tag, ranks)
            write()

        self.run(wait_and_write)

    def _wait_for_files(self, tag: str, ranks: Sequence[int]) -> None:
        deadline = time.monotonic() + _TIMEOUT
        for rank in ranks:
            # Waiting in get() would block the store for the other threads.
            while not self._store.check([_key(tag, rank)]):
                if self._interrupted():
                    deadline = min(deadline, time.monotonic() + _GRACE)
                if time.monotonic() > deadline:
                    message = f"rank {rank} has not written its file of {tag}; the checkpoint before stays"
                    raise as_refusal(TimeoutError(message))
                time.sleep(0.02)
            outcome = self._store.get(_key(tag, rank)).decode()
            if outcome != _WRITTEN:
                raise as_refusal(OSError(outcome))


def _key(tag: str, rank: int) -> str:
    return f"dopt/saves/{tag}/{rank}"
