"""Requests to stop. Windows cannot send a signal to another process, so there a file carries a launcher's requests.

Interpreters without this package run this file too, so it imports only the standard library.
"""

from __future__ import annotations

import functools
import os
import signal
import sys
import threading
import time
from contextlib import suppress

REQUESTS = "DOPT_STOP_REQUESTS"
"""The variable that names the file. Each of its bytes is the number of a signal."""
CAN_SEND = sys.platform != "win32"
"""Whether a process can ask another one to stop. Otherwise the attempt kills that."""
_LOOK_SECONDS = 0.1
_CONSOLE_CLOSES = 2
_CLOSING_SECONDS = 30.0
"""Longer than Windows waits for the processes of a console that closes."""


def _present(*names: str) -> list[int]:
    return [getattr(signal, name) for name in names if hasattr(signal, name)]


def ending() -> list[int]:
    """Return the signals that ask this process to end. Windows has SIGBREAK for Ctrl-Break."""
    numbers = _present("SIGINT", "SIGTERM", "SIGBREAK")
    return numbers + [number for number in _present("SIGHUP") if signal.getsignal(number) != signal.SIG_IGN]  # nohup


def of_users() -> list[int]:
    """Return the signals to which programs give their own meaning."""
    return _present("SIGUSR1", "SIGUSR2")


def suspending() -> list[int]:
    """Return the signal of Ctrl-Z, if there is one."""
    return _present("SIGTSTP")


def request(file: str, number: int) -> None:
    """Send a signal to the processes that :func:`listen` to a file."""
    with open(file, "ab") as requests:
        requests.write(bytes([number]))


def listen() -> None:
    """Receive the requests of this process's launcher as signals, if it sends them by a file."""
    file = os.environ.get(REQUESTS)
    if file:
        threading.Thread(target=_receive, args=(file, len(_read(file))), name="dopt requests", daemon=True).start()
        request_when_console_closes(file)


@functools.cache  # which also keeps the handler alive
def request_when_console_closes(file: str) -> object:
    """On Windows, turn the closing of the console into a request to stop, and keep this process alive meanwhile."""
    if sys.platform != "win32":
        return None
    import ctypes

    handler = ctypes.WINFUNCTYPE(ctypes.c_int, ctypes.c_uint32)(functools.partial(on_console_event, file))
    ctypes.WinDLL("kernel32").SetConsoleCtrlHandler(handler, 1)
    return handler


def on_console_event(file: str, event: int) -> bool:
    """Return whether an event is handled. After a console has closed, Windows ends the process as soon as this returns."""
    if event != _CONSOLE_CLOSES:
        return False
    # Each process of the console gets the event.
    if not _read(file):
        request(file, signal.SIGTERM)
    time.sleep(_CLOSING_SECONDS)
    return True


def _read(file: str) -> bytes:
    with suppress(OSError), open(file, "rb") as requests:
        return requests.read()
    return b""


def _receive(file: str, known: int) -> None:
    # Workers of a data loader that die of SIGTERM would make training fail before it has saved.
    is_worker = "--multiprocessing-fork" in getattr(sys, "orig_argv", ())
    while True:
        time.sleep(_LOOK_SECONDS)
        for number in _read(file)[known:]:
            known += 1
            handler = signal.getsignal(number)
            if callable(handler) and not (is_worker and number == signal.SIGTERM):
                signal.raise_signal(number)
            elif handler == signal.SIG_DFL and not is_worker:
                os._exit(128 + number)
