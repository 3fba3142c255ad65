"""How a rank asks the launcher of its machine: in lines of JSON, on a port of loopback that needs a token."""

from __future__ import annotations

import json
import os
import socket
from contextlib import closing
from pathlib import Path
from typing import Any

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.relay import layout

LOOPBACK = "127.0.0.1"
LONGEST_LINE = 4 << 20


def as_line(value: object) -> bytes:
    """Encode a request or an answer."""
    return json.dumps(value, separators=(",", ":")).encode() + b"\n"


def folder() -> Path:
    """Return the folder of the launcher that has started this process."""
    return Path(os.environ["DOPT_DIR"])


def has_launcher() -> bool:
    """Return whether a launcher with a host has started this process."""
    return bool(os.environ.get("DOPT_DIR")) and (folder() / layout.LAUNCHER).is_file()


class Request:
    """A connection to the launcher, which begins with the name of a request and its arguments."""

    def __init__(self, name: str, **arguments: Any) -> None:
        launcher = json.loads((folder() / layout.LAUNCHER).read_bytes())
        self._socket = socket.create_connection((LOOPBACK, launcher["port"]))
        self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._lines = self._socket.makefile("rb")
        self.send([launcher["token"], name, arguments])

    def send(self, value: object) -> None:
        """Send a line."""
        self._socket.sendall(as_line(value))

    def receive(self, seconds: float | None = None) -> Any:
        """Wait for a line.

        Raises:
            OSError: none has come in time, or the connection has ended.
        """
        self._socket.settimeout(seconds)
        line = self._lines.readline(LONGEST_LINE)
        if not line.endswith(b"\n"):
            raise ConnectionResetError("Connection closed by peer")
        return json.loads(line)

    def close(self) -> None:
        """End the connection."""
        self._lines.close()
        self._socket.close()


def ask(name: str, **arguments: Any) -> Any:
    """Make a request, and wait for its answer.

    Raises:
        ValueError: the launcher refuses it.
    """
    with closing(Request(name, **arguments)) as request:
        answer = request.receive()
    if "refusal" in answer:
        raise RefusalError(answer["refusal"])
    return answer["value"]
