"""Nodes with a disk each: every forked rank mounts its node's folder at one and the same path."""

from __future__ import annotations

import ctypes
import functools
import os
import subprocess
from pathlib import Path

from tests.support import tools
from tests.support.trainer_tools import on_ranks

_NEW_MOUNTS, _BIND, _RECURSIVE, _PRIVATE = 0x20000, 0x1000, 0x4000, 0x40000


@functools.cache
def _can_mount():
    try:
        return subprocess.run(["unshare", "--mount", "true"], capture_output=True).returncode == 0
    except FileNotFoundError:
        return False


def _mount(disk, place):
    libc = ctypes.CDLL(None, use_errno=True)
    assert libc.unshare(_NEW_MOUNTS) == 0
    assert libc.mount(None, b"/", None, _RECURSIVE | _PRIVATE, None) == 0
    assert libc.mount(os.fsencode(disk), os.fsencode(place), None, _BIND, None) == 0


class Nodes:
    """``place`` is the path that all nodes use; ``disks[k]`` is what node ``k`` has there."""

    def __init__(self, folder: Path, count=2):
        if not _can_mount():
            tools.missing("a disk for each node needs the right to make mount namespaces")
        self.place, self.disks = folder / "run", [folder / f"disk{k}" for k in range(count)]
        for path in (self.place, *self.disks):
            path.mkdir()

    def run(self, job, devices=1):
        """The results of ``job(rank)`` with ``devices`` ranks on each node."""

        def on_node(rank):
            node, local = divmod(rank, devices)
            os.environ.update(NODE_RANK=str(node), LOCAL_RANK=str(local))
            _mount(self.disks[node], self.place)
            return job(rank)

        return on_ranks(on_node, len(self.disks) * devices, timeout=100)

    def files(self, node):
        return sorted(str(p.relative_to(self.disks[node])) for p in self.disks[node].rglob("*") if p.is_file())
