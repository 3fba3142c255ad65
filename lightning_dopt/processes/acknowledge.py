"""One line as soon as a signal arrives, also while the main thread computes or waits outside Python."""

from __future__ import annotations

import os
import signal
import socket
import threading
from collections.abc import Mapping
from contextlib import suppress

from lightning_dopt.comm.reminder import say

_listening: list[socket.socket] = []


class Acknowledgment:
    """Prints the line of a signal once, from its handler or from a thread, whichever is first.

    Python runs a handler only when the main thread returns to it, but writes the signal's number to a socket at once.

    Args:
        lines: What to print, by signal.
    """

    def __init__(self, lines: Mapping[int, str]) -> None:
        self._lines = dict(lines)
        self._writer: socket.socket | None = None
        if not lines or threading.current_thread() is not threading.main_thread():
            return
        reader, writer = socket.socketpair()
        writer.setblocking(False)
        previous = signal.set_wakeup_fd(writer.fileno(), warn_on_full_buffer=False)
        if previous != -1:
            # A process has only one such socket, and an event loop is using it.
            signal.set_wakeup_fd(previous)
            reader.close()
            writer.close()
            return
        self._writer = writer
        _listening.append(writer)
        self._thread = threading.Thread(target=self._listen, args=(reader,), name="dopt-signals", daemon=True)
        self._thread.start()

    def _listen(self, reader: socket.socket) -> None:
        with reader, suppress(OSError):
            while number := reader.recv(1):
                self.tell(number[0])

    def tell(self, number: int) -> None:
        """Print the line of a signal, unless that has happened."""
        line = self._lines.pop(number, None)
        if line is not None:
            say(line)

    def close(self) -> None:
        """Stop listening."""
        writer, self._writer = self._writer, None
        if writer is None or writer not in _listening:
            return
        _listening.remove(writer)
        previous = signal.set_wakeup_fd(-1)
        if previous != writer.fileno():
            signal.set_wakeup_fd(previous)
        with writer:
            writer.shutdown(socket.SHUT_WR)  # forked workers of a loader may still hold the socket
        self._thread.join()


def _forget() -> None:
    """Stop listening in a forked process, since its signals are not those of the rank."""
    if _listening:
        _listening.clear()
        signal.set_wakeup_fd(-1)


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)
