"""The requests, headers and limits on which a host and its clients agree.

::

    GET  /feed?epoch=&after=            a WebSocket: the changes after a sequence number, or first the whole index
    GET  /object?key=&start=&end=       a range of an object
    POST /put?key=, /create?key=        a whole object; with upload=, length= and start=, a range of it
    GET  /upload?upload=                the ranges of an upload that have arrived
    GET  /list?key=                     the lengths of the objects below a folder
    POST /delete                        a list of keys
    GET  /clock                         the host's time

The feed begins with the headers of an answer, in JSON. Its binary messages are frames, and its later text messages list the
client's requests that make progress at the host. The client sends an empty message each second.
"""

from __future__ import annotations

import contextlib
import re
import socket
from typing import Any

SITE = "Dopt-Site"
"""Header of the feed's request: the name of the machine, if it trains."""
CLIENT = "Dopt-Client"
"""Header of a request: a random word that connects it with the client's feed."""
REQUEST = "Dopt-Request"
"""Header of a request: its number at the client."""
EPOCH = "Dopt-Epoch"
"""Header of an answer: a random word for each start of the host. Sequence numbers count within it."""
SEQUENCE = "Dopt-Sequence"
"""Header of an answer: the number of the host's last change."""
VERSION = "Dopt-Version"
"""Header of an answer: the number of the change that wrote the object."""
LENGTH = "Dopt-Length"
"""Header of an answer: the length of the whole object."""
TAG = "Dopt-Tag"
"""Header of an answer: differs between two objects of one key, also after a restart of the host."""
CONGESTION = "Dopt-Congestion"
"""Header of an answer: the congestion control with which the host sends."""
SERVED = "Dopt-Served"
"""Header of an answer to the hosting machine: the bytes of objects and feeds that the host has sent to all others."""
HISTORY = "Dopt-History"
"""A word that changes when the run is taken back. A request with another word than the host's gets status 410."""
FULL = "Dopt-Full"
"""Header of an answer: the host has just refused a write, because its disk is full."""

LARGEST = 16 << 30
"""Bytes of an object."""
WHOLE = 64 << 10
"""Bytes up to which an object travels in one request, which does not resume."""
SMALL = 16 << 10
"""Bytes up to which the content of an object is kept in memory."""
BLOCK = 64 << 10
"""Bytes of an object that the host reads or writes at once. Each connection holds a few such blocks."""
BUFFER = 16 << 10
"""Bytes of each buffer of the host's TLS: one record. Those of asyncio add up to a megabyte, and never shrink."""
DELETIONS = 1000
"""Keys in one request to delete."""
KEEPALIVE = 1.0
"""Seconds between two messages on a quiet feed, in each direction."""
GOODBYE = "goodbye"
"""The last message of a client that has finished."""
GOODBYE_HEARD = '["goodbye"]'
"""The host's answer."""
BBR = "bbr"

NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,79}")
_KEY = re.compile(r"[\w-][\w.-]{0,199}(/[\w-][\w.-]{0,199}){0,7}", re.ASCII)
KEY_LENGTH = 512


def is_key(key: object) -> bool:
    """Return whether this is a relative path of plain names. No name begins with a dot, so none leaves the folder."""
    return isinstance(key, str) and len(key) <= KEY_LENGTH and _KEY.fullmatch(key) is not None


def authorization(secret: bytes) -> str:
    """Return the header with which a client shows the secret."""
    return f"Bearer {secret.hex()}"


def set_congestion(connection: Any, name: str = BBR) -> str:
    """Ask for a congestion control on a socket, and return the one that it then has; empty if the system does not tell."""
    try:
        option = socket.IPPROTO_TCP, socket.TCP_CONGESTION
        with contextlib.suppress(OSError):  # not loaded, or not allowed
            connection.setsockopt(*option, name.encode())
        return str(connection.getsockopt(*option, 16).partition(b"\0")[0].decode())
    except (OSError, AttributeError):  # only Linux has the option
        return ""
