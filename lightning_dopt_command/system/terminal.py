"""Commands that the user can paste, and text that the terminal can show."""

from __future__ import annotations

import ctypes
import errno
import io
import os
import re
import select
import shlex
import subprocess
import sys
import time
from collections.abc import Iterable
from typing import TextIO

from lightning_dopt_command import system

if sys.platform == "win32":
    import msvcrt

END_OF_INPUT = "Ctrl-Z with Enter" if system.IS_WINDOWS else "Ctrl-D"
_PLAIN = re.compile(r"(?!-[^-]+\.)[\w+=:./\\-]+")
"""Words that cmd and PowerShell pass on as they are. PowerShell would divide a word such as ``-a.b``."""
_ESCAPES = 0x4
"""The mode in which a console of Windows follows escape sequences."""


def quote(word: str) -> str:
    """Return a word as this system's shells take it. On Windows, no quotes protect ``%NAME%`` in cmd or ``$`` in PowerShell."""
    if not system.IS_WINDOWS:
        return shlex.quote(word)
    if _PLAIN.fullmatch(word):
        return word
    # A space makes it put quotes around the word, with the right backslashes.
    return '"' + subprocess.list2cmdline([f" {word}"])[2:]


def join(words: Iterable[str]) -> str:
    """Return a command as this system's shells take it."""
    return " ".join(map(quote, words))


def use_utf8() -> None:
    """Let pipes and files carry any text, as on other systems. Windows would take a code page with 256 characters."""
    if not system.IS_WINDOWS or "PYTHONIOENCODING" in os.environ:
        return
    for stream in (sys.stdin, sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not stream.isatty() and stream.encoding != "utf-8":
            stream.reconfigure(encoding="utf-8", errors="replace")


def write(text: str) -> None:
    """Write to the standard output, and flush it.

    Raises:
        BrokenPipeError: its reader has closed it, which Windows reports as an invalid argument.
    """
    try:
        print(text, end="", flush=True)
    except OSError as error:
        if system.IS_WINDOWS and error.errno == errno.EINVAL:
            raise BrokenPipeError from error
        raise


def has_escapes(stream: TextIO) -> bool:
    """Return whether a stream is a terminal that follows escape sequences. A console of Windows is asked to."""
    if not stream.isatty() or os.environ.get("TERM") == "dumb":
        return False
    if sys.platform == "win32":
        try:
            handle = ctypes.c_void_p(msvcrt.get_osfhandle(stream.fileno()))
        except OSError:
            return False
        kernel, mode = ctypes.WinDLL("kernel32"), ctypes.c_uint32()
        is_console = kernel.GetConsoleMode(handle, ctypes.byref(mode))
        return bool(is_console and kernel.SetConsoleMode(handle, mode.value | _ESCAPES))
    return True


def has_input(seconds: float) -> bool:
    """Return whether the terminal has unread input, or gets some within this time."""
    if sys.platform == "win32":  # where select only takes sockets
        time.sleep(seconds)
        return bool(msvcrt.kbhit())
    try:
        return bool(select.select([sys.stdin], [], [], seconds)[0])
    except OSError:  # the input of an editor's console has no descriptor
        return False


def reason(error: OSError) -> str:
    """Return the system's few words for the number of an error. Windows has its own numbers for sockets."""
    number = getattr(error, "winerror", None) or error.errno or 0
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if sys.platform == "win32" and os.strerror(number) == "Unknown error":
        return ctypes.FormatError(number).rstrip(". \r\n").lower()
    return os.strerror(error.errno or 0).lower()
