"""Commands that the user can paste, and text that the terminal can show."""

from __future__ import annotations

import ctypes
import io
import os
import re
import shlex
import subprocess
import sys
from collections.abc import Iterable
from typing import TextIO

from lightning_dopt_command import system

if sys.platform == "win32":
    import msvcrt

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


def reason(error: OSError) -> str:
    """Return the system's few words for the number of an error. Windows has its own numbers for sockets."""
    number = getattr(error, "winerror", None) or error.errno or 0
    if isinstance(error, ConnectionRefusedError):
        return "connection refused"
    if sys.platform == "win32" and os.strerror(number) == "Unknown error":
        return ctypes.FormatError(number).rstrip(". \r\n").lower()
    return os.strerror(error.errno or 0).lower()
