"""The last line of a terminal, which is drawn again and again while other output passes above it."""

from __future__ import annotations

import logging
import os
import sys
import threading
from typing import Any, TextIO

_ERASE = "\r\x1b[K"


class StatusLine:
    """A line on standard output. Until :meth:`close`, it is erased before this process prints, warns or logs."""

    def __init__(self) -> None:
        self._terminal = sys.stdout
        self._lock = threading.RLock()
        self._pid = os.getpid()
        self._drawn = self._within_line = False
        self._streams = {name: getattr(sys, name) for name in ("stdout", "stderr") if getattr(sys, name).isatty()}
        self._erasing = {name: _Erasing(stream, self) for name, stream in self._streams.items()}
        _replace_streams(self._streams, self._erasing)

    @property
    def width(self) -> int:
        """The characters that fit; some terminals wrap at their last column."""
        try:
            return (os.get_terminal_size(self._terminal.fileno()).columns or 80) - 1
        except (OSError, ValueError):
            return 79

    def draw(self, text: str) -> None:
        """Replace the line, unless other output has begun a line there."""
        with self._lock:
            if not self._within_line:
                self._terminal.write(_ERASE + text[: self.width])
                self._terminal.flush()
                self._drawn = True

    def write(self, stream: TextIO, text: str) -> int:
        """Write other output in the place of the line."""
        if os.getpid() != self._pid or not text:  # a forked worker may have inherited the lock while it was held
            return stream.write(text)
        with self._lock:
            if self._drawn:
                self._terminal.write(_ERASE)
                self._terminal.flush()
            self._drawn, self._within_line = False, not text.endswith("\n")
            return stream.write(text)

    def close(self) -> None:
        """Leave the line as it is, and restore the streams."""
        with self._lock:
            _replace_streams(self._erasing, self._streams)
            if self._drawn:
                self._drawn = False
                print(file=self._terminal, flush=True)


class _Erasing:
    """A stream that writes through a :class:`StatusLine`."""

    def __init__(self, stream: TextIO, line: StatusLine) -> None:
        self._stream, self._line = stream, line

    def write(self, text: str) -> int:
        return self._line.write(self._stream, text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def _replace_streams(old: dict[str, Any], new: dict[str, Any]) -> None:
    """Replace streams in ``sys``, and in the handlers of ``logging``, which keep the one that they were created with."""
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [handler for logger in loggers for handler in getattr(logger, "handlers", ())]
    for name, stream in old.items():
        if getattr(sys, name) is stream:
            setattr(sys, name, new[name])
        for handler in handlers:
            if isinstance(handler, logging.StreamHandler) and vars(handler).get("stream") is stream:
                handler.setStream(new[name])
