"""End the waits of relayed ranks after a time in which no bytes have moved between any two machines.

Gloo times each wait as a whole. On a slow link that would end a large save, also on ranks that only wait for their turn.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import timedelta
from typing import Any
from weakref import WeakSet

from lightning_dopt.comm import groups, limits
from lightning_dopt.comm.relayed.stores import LauncherStore
from lightning_dopt_command.relay import client

BACKSTOP = 48
"""Gloo's own timeout, in limits. It ends the waits within torch's C++, such as those of ``DTensor``, which no thread sees."""
_LONGEST_PAUSE = 30.0
_FOR_EVER = timedelta(days=100)


class ProgressWatcher:
    """Has two threads, since the one that asks the other machines blocks while the link is down or full.

    Args:
        store: A store of all ranks, for this object alone.
        timeout: The limit.
    """

    def __init__(self, store: LauncherStore, timeout: timedelta) -> None:
        self._store = store
        self._timeout = timeout
        self._groups: WeakSet[Any] = WeakSet()
        self._waits: dict[int, float] = {}
        """The start of each present wait, by its thread."""
        self._carried = 0
        """The launcher's count of the parts of transfers."""
        self._has_expired = False
        limits.has_watcher = True
        for target in (self._exchange_reports, self._end_idle_waits):
            threading.Thread(target=target, name="dopt-progress", daemon=True).start()

    def timeout_of_gloo(self, wanted: timedelta | None) -> timedelta:
        """Return the timeout for a new group. A wait does not tell its group, so the longest wanted limit holds for all."""
        if wanted is not None and wanted >= _FOR_EVER:
            return wanted
        self._timeout = max(self._timeout, wanted or self._timeout)
        return BACKSTOP * self._timeout

    def add_group(self, group: Any) -> None:
        """Note a group whose connections are closed when the limit has passed."""
        self._groups.add(group)

    @contextmanager
    def waiting(self) -> Iterator[None]:
        """Within the block, this thread waits for an operation.

        Raises:
            RuntimeError: the limit has passed.
        """
        thread = threading.get_ident()
        if limits.is_limited():
            self._waits[thread] = time.monotonic()
        try:
            yield
        except RuntimeError as error:
            if not self._has_expired:
                raise
            seconds = self._timeout.total_seconds()
            raise RuntimeError(f"Timed out: gloo has moved no bytes between the machines for {seconds:g} s") from error
        finally:
            self._waits.pop(thread, None)

    def _pause(self) -> None:
        time.sleep(min(self._timeout.total_seconds() / 8, _LONGEST_PAUSE))

    def _exchange_reports(self) -> None:
        """Tell all ranks that this machine's bytes have moved, and learn that of the others."""
        told = reports = 0
        with suppress(OSError, RuntimeError):  # the launcher has ended this start of the command
            while True:
                self._pause()
                carried = self._carried
                count = self._store.add("reports", int(carried != told))
                if count != reports:
                    limits.note_progress()
                told, reports = carried, count

    def _end_idle_waits(self) -> None:
        while True:
            self._pause()
            with suppress(OSError):
                carried = client.ask("carried")
                if carried != self._carried:
                    self._carried = carried
                    limits.note_progress()
            starts = list(self._waits.values())
            if starts and limits.idle_since(min(starts)) > self._timeout.total_seconds():
                self._has_expired = True
                for group in list(self._groups):
                    groups.disconnect(group)
