"""The memory of the host."""

from __future__ import annotations

import ctypes
import sys


def release_freed_memory() -> None:
    """Return the memory of freed copies to the system.

    glibc keeps freed tensors of up to 32 MB that lie between live ones, and larger tensors, such as anchors, cannot use these gaps.
    """
    trim = getattr(ctypes.CDLL(None), "malloc_trim", None) if sys.platform == "linux" else None
    if trim is not None:
        trim(0)
