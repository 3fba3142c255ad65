"""Network namespaces as machines: messages between ranks pass a network device, which counts them."""

from __future__ import annotations

import ctypes
import os
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from datetime import timedelta
from pathlib import Path

import torch.distributed as dist

from tests.support import tools

DEVICE = "eth0"


@contextmanager
def machines(n: int, shape: str = "") -> Iterator[list[str]]:
    """The names of ``n`` namespaces, joined by a switch in another one. Without root or iproute2 the test is skipped.

    Args:
        n: Number of machines.
        shape: A queueing discipline of ``tc`` for what each machine sends, such as ``"tbf rate 40mbit ..."``.
    """
    switch, *names = (f"test{os.getpid()}m{k}" for k in range(n + 1))
    commands = [f"ip netns add {switch}", f"ip -n {switch} link add switch up type bridge"]
    for k, name in enumerate(names, 1):
        commands += [
            f"ip netns add {name}",
            f"ip -n {name} link add {DEVICE} type veth peer name port{k} netns {switch}",
            f"ip -n {switch} link set port{k} up master switch",
            f"ip -n {name} addr add 10.77.0.{k}/24 dev {DEVICE}",
            f"ip -n {name} link set lo up",
            f"ip -n {name} link set {DEVICE} up",
        ]
        if shape:
            commands.append(f"ip netns exec {name} tc qdisc add dev {DEVICE} root {shape}")
    try:
        if not shutil.which("ip") or any(subprocess.run(c.split(), capture_output=True).returncode for c in commands):
            tools.missing("needs root and network namespaces")
        yield names
    finally:
        for name in (switch, *names) if shutil.which("ip") else ():
            subprocess.run(["ip", "netns", "del", name], capture_output=True)


def move(machine: str, store: Path, rank: int, n: int) -> None:
    """Put this rank on a machine, with a new process group of all ``n`` that meet in the file ``store``."""
    if dist.is_initialized():
        dist.barrier()  # other ranks may still be connecting
        dist.destroy_process_group()
    with open(f"/run/netns/{machine}") as namespace:
        assert ctypes.CDLL(None).setns(namespace.fileno(), 0) == 0
    os.environ["GLOO_SOCKET_IFNAME"] = DEVICE
    dist.init_process_group(
        "gloo", store=dist.FileStore(str(store), n), rank=rank, world_size=n, timeout=timedelta(seconds=50)
    )


def bytes_sent() -> int:
    """Bytes that the device of this machine has sent."""
    lines = Path("/proc/thread-self/net/dev").read_text().splitlines()
    (line,) = (line for line in lines if line.strip().startswith(f"{DEVICE}:"))
    return int(line.partition(":")[2].split()[8])
