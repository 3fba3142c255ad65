"""Ports for rendezvous that nobody else takes before the test listens on them."""

from __future__ import annotations

import random
import socket
import sys
from collections import deque

_BELOW_EPHEMERAL = range(10_000, 29_000)
"""The kernel gives ports from 32768 on to any connection, gloo's too; 29400 and 29500 are torchrun's."""
_reservations: deque[socket.socket] = deque()


def free_port() -> int:
    """Return a port that is free, and that no other test process is given while this one's next few tests run."""
    while True:
        port = random.SystemRandom().choice(_BELOW_EPHEMERAL)
        try:
            with socket.socket() as probe:
                probe.bind(("127.0.0.1", port))
            _reserve(port)
        except OSError:
            continue
        return port


def _reserve(port: int) -> None:
    if sys.platform != "linux":
        return
    if len(_reservations) >= 16:
        _reservations.popleft().close()
    _reservations.append(socket.socket(socket.AF_UNIX))
    _reservations[-1].bind(f"\0lightning_dopt test port {port}")  # a name without a file, which ends with its process
