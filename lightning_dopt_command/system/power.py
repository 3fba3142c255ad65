"""Keep a computer from falling asleep while it trains. Its screen may turn off, and its user can still put it to sleep."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

_CONTINUOUS = 0x80000000
_SYSTEM_REQUIRED = 0x1


@contextmanager
def kept_awake() -> Iterator[None]:
    """Within the block, Windows and macOS do not sleep for lack of input. Linux's lock would also keep its user from that."""
    with ExitStack() as stack:
        if sys.platform == "win32":
            set_state = ctypes.WinDLL("kernel32").SetThreadExecutionState
            set_state(ctypes.c_uint32(_CONTINUOUS | _SYSTEM_REQUIRED))
            stack.callback(set_state, ctypes.c_uint32(_CONTINUOUS))
        elif sys.platform == "darwin" and shutil.which("caffeinate"):
            # With -w it also ends if this process is killed.
            process = stack.enter_context(subprocess.Popen(["caffeinate", "-i", "-w", str(os.getpid())]))
            stack.callback(process.kill)
        yield
