"""Notices that a worker was cut off from the lighthouse, and that the link is back."""

from __future__ import annotations

import os
import socket
import struct
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

from lightning_dopt.comm.reminder import AGAIN, FIRST, say

_EVERY = 2.0
"""Seconds between two tries, and for each."""
_PATIENCE = 30.0
"""Seconds that the old connections get to recover."""


class Outages:
    """Tries new connections to the lighthouse, because the ones that exist may be dead without an error.

    TCP retries them only minutes after a long outage, and torchft does not replace one that was reset. A worker
    that is stuck in this way exits, so that it is restarted.

    Args:
        worker: Number of this worker.
        address: Host and port of the lighthouse.
        on_return: Called when the lighthouse answers again after an outage.
    """

    def __init__(self, worker: int, address: tuple[str, int], on_return: Callable[[], None]) -> None:
        self.worker, self.address, self.on_return = worker, address, on_return
        self._since: float | None = None
        self._next_line = 0.0
        self._returned: float | None = None
        self.asked: float | None = None
        """When the present wait for a quorum has begun."""
        self.cut_off = False
        """Whether there is an outage now."""

    def start(self, stop: threading.Event) -> None:
        """Try in the background until ``stop`` is set."""

        def run() -> None:
            while not stop.wait(_EVERY):
                began = time.monotonic()
                error = self._try()
                if stop.is_set():
                    return
                self.note(began, error)
                if self.is_stuck(time.monotonic()):
                    self._exit()

        threading.Thread(target=run, name="dopt-outages", daemon=True).start()

    @contextmanager
    def asking(self) -> Iterator[None]:
        """Within the block, the worker waits for a quorum. If it gets one, its connections work."""
        self.asked = time.monotonic()
        try:
            yield
            self._returned = None
        finally:
            self.asked = None

    def is_stuck(self, now: float) -> bool:
        """Whether the first quorum after an outage takes too long, although the lighthouse answers."""
        asked, returned = self.asked, self._returned
        if asked is None or returned is None or self.cut_off:
            return False
        return now - max(asked, returned) > _PATIENCE

    def _exit(self) -> None:
        say(
            f"worker {self.worker} exits: it has found no round in the {_PATIENCE:.0f} s since it reaches the lighthouse "
            "again. `dopt workers` restarts it, and it joins with the state of a member"
        )
        _discard_unsent(self.address[1])
        os._exit(1)  # nothing can interrupt torchft's wait

    def _try(self) -> OSError | None:
        try:
            socket.create_connection(self.address, _EVERY).close()
        except OSError as error:
            return error
        return None

    def note(self, now: float, error: OSError | None) -> None:
        """Act on the result of a try. A busy link may lose single ones, so only a refusal counts at once."""
        where = "the lighthouse at {}:{}".format(*self.address)
        if error is None:
            was_cut_off, self.cut_off = self.cut_off, False
            self._since, self._next_line = None, 0.0
            if was_cut_off:
                say(f"worker {self.worker} reaches {where} again")
                self._returned = now
                self.on_return()
            return
        if self._since is None:
            self._since = now
        waited = now - self._since
        self.cut_off |= waited >= FIRST or isinstance(error, ConnectionError)
        if waited >= FIRST and now >= self._next_line:
            self._next_line = now + AGAIN
            say(f"worker {self.worker} has not reached {where} for {waited:.0f} s ({error}); it keeps trying")


def _discard_unsent(port: int) -> None:
    """Let the connections to a port drop their data when the process ends.

    The system would otherwise deliver an old request later, and the others would wait for a member that no longer exists.
    """
    if not os.path.isdir("/dev/fd"):
        return
    for name in os.listdir("/dev/fd"):
        with suppress(OSError, IndexError), socket.fromfd(int(name), socket.AF_INET6, socket.SOCK_STREAM) as copy:
            if copy.getpeername()[1] == port:
                copy.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
