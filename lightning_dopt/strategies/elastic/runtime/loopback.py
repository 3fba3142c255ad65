"""Keep the ports of a worker on loopback. torch and torchft would open them on all addresses, and ask for no password."""

from __future__ import annotations

import os
import socket
from contextlib import ExitStack
from http.server import ThreadingHTTPServer
from typing import Any

from lightning_dopt._utils.patch import wrap
from lightning_dopt_command import gloo_interface, system

LOOPBACK = "127.0.0.1"
"""A worker with this name for its machine is reached by no other machine."""


def confine(patches: ExitStack) -> dict[str, Any]:
    """Let torchft's new servers listen on loopback until ``patches`` is closed. Return such a port for a ``TCPStore``."""
    from torchft import manager
    from torchft.checkpointing import http_transport

    own = (LOOPBACK, 0)
    wrap(patches, manager, "ManagerServer", lambda server, **options: server(**options | {"bind": f"{LOOPBACK}:0"}))
    wrap(patches, http_transport, "_IPv6HTTPServer", lambda _, __, handler: ThreadingHTTPServer(own, handler))
    os.environ[gloo_interface.VARIABLE] = system.LOOPBACK_INTERFACE
    listener = socket.create_server(own)
    return {"port": listener.getsockname()[1], "master_listen_fd": listener.detach()}
