"""The memory of the host."""

from __future__ import annotations

import ctypes
import sys
from contextlib import suppress
from pathlib import Path

from lightning_dopt._utils.units import as_bytes

_MEMINFO = Path("/proc/meminfo")
_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))
"""The limit of a container, in both versions of cgroups. Rented machines have far less than their host."""


def release_freed_memory() -> None:
    """Return the memory of freed copies to the system.

    glibc keeps freed tensors of up to 32 MB that lie between live ones, and larger tensors, such as anchors, cannot use these gaps.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    if trim is not None:
        trim(0)


def host_memory() -> tuple[int, int] | None:
    """Return the available and the total bytes of the host, with swap; ``None`` where Linux does not tell them."""
    try:
        rows = [line.split() for line in _MEMINFO.read_text().splitlines()]
        sizes = {row[0]: 1024 * int(row[1]) for row in rows}
        available = sizes["MemAvailable:"] + sizes["SwapFree:"]
        total = sizes["MemTotal:"] + sizes["SwapTotal:"]
    except (OSError, KeyError):
        return None
    for limit in _LIMITS:
        with suppress(OSError, ValueError):  # no such file, or "max"
            total = min(total, int(limit.read_text()) + sizes["SwapTotal:"])
    return min(available, total), total


def lack_on_host(nbytes: int, ranks: int = 1) -> str:
    """Say why the ranks of this machine cannot each take ``nbytes`` more; empty if they can, or if that is unknown."""
    found = host_memory()
    if found is None:
        return ""
    available, total = found
    if nbytes > available:
        return f"needs {as_bytes(nbytes)} of host memory, and {as_bytes(available)} are available"
    if ranks * nbytes > total:  # not what is available: other ranks may have taken their part already
        return f"needs {as_bytes(ranks * nbytes)} of host memory for {ranks} ranks, and there are {as_bytes(total)}"
    return ""
