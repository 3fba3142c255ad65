"""Run fixed ranks on two emulated machines."""

from __future__ import annotations

import ctypes
import os
import socket
from contextlib import suppress

from lightning_dopt_command import gloo_interface
from tests.support.broken import Processes

SOON = 100.0
_NEW_HOST_NAME = 0x4000000


def three_variables(rank, n, port):
    return {"MASTER_ADDR": "10.77.0.1", "MASTER_PORT": str(port), "NODE_RANK": str(rank)}


def on_machines(pair, job, ranks=None):
    """Processes on machines whose host name stands for a loopback address, as on Debian."""

    def there(rank):
        libc = ctypes.CDLL(None)
        with open(f"/run/netns/{pair[rank]}") as namespace:
            assert libc.setns(namespace.fileno(), 0) == 0
        assert libc.unshare(_NEW_HOST_NAME) == 0
        socket.sethostname("localhost")
        os.environ.pop(gloo_interface.VARIABLE, None)
        job(rank)

    return Processes(there, 2, ranks, three_variables)


def succeeds(processes):
    with processes:
        ended = processes.join(SOON)
    assert [end.code for end in ended.values()] == [0, 0], [end.text for end in ended.values()]
    return ended


def as_torchrun(rank):
    os.environ.update(RANK=str(rank), WORLD_SIZE="2", LOCAL_RANK="0", LOCAL_WORLD_SIZE="1")


def break_connection_to_store():
    for name in os.listdir("/dev/fd"):
        with suppress(OSError, IndexError), socket.fromfd(int(name), socket.AF_INET6, socket.SOCK_STREAM) as copy:
            if copy.getpeername()[1] == int(os.environ["MASTER_PORT"]):
                copy.shutdown(socket.SHUT_RDWR)
