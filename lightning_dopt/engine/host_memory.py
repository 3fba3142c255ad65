"""Whether the host has room for the state of a plan, and whether an error says that memory has run out."""

from __future__ import annotations

import warnings
from contextlib import suppress
from pathlib import Path

import psutil
import torch

from lightning_dopt_command.system import limits
from lightning_dopt_command.units import as_bytes

_LIMITS = (Path("/sys/fs/cgroup/memory.max"), Path("/sys/fs/cgroup/memory/memory.limit_in_bytes"))
"""The limit of a container, in both versions of cgroups. Rented machines have far less than their host."""


def _available_and_total() -> tuple[int, int] | None:
    """Return the available and the total bytes of the host, with swap; ``None`` where the system does not tell them."""
    try:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore", RuntimeWarning)  # sandboxes lack statistics that are not needed here
            memory = psutil.virtual_memory()
        free_swap, swap = limits.swap()
    except OSError:
        return None
    available = memory.available + free_swap
    total = memory.total + swap
    for limit in _LIMITS:
        # The file may be missing, or say "max".
        with suppress(OSError, ValueError):
            total = min(total, int(limit.read_bytes()) + swap)
    return min(available, total), total


def lack_on_host(nbytes: int, ranks: int = 1) -> str:
    """Say why the ranks of this machine cannot each take ``nbytes`` more; empty if they can, or if that is unknown."""
    found = _available_and_total()
    if found is None:
        return ""
    available, total = found
    if nbytes > available:
        return f"needs {as_bytes(nbytes)} of host memory, and {as_bytes(available)} are available"
    # Compare with the total, since other ranks may have taken their part already.
    if ranks * nbytes > total:
        return f"needs {as_bytes(ranks * nbytes)} of host memory for {ranks} ranks, and there are {as_bytes(total)}"
    return ""


def is_out_of_memory(error: BaseException | None) -> bool:
    """Return whether an error or its cause is a failed allocation. Only for CUDA has torch a class of its own."""
    if error is None:
        return False
    has_words = "allocate memory" in str(error) or "out of memory" in str(error)
    if isinstance(error, MemoryError | torch.cuda.OutOfMemoryError) or (isinstance(error, RuntimeError) and has_words):
        return True
    return is_out_of_memory(error.__cause__)
