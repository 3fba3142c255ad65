"""A job object of Windows: its processes and all that they start end when its handle closes, also by the death of its owner."""

from __future__ import annotations

import ctypes
import sys
from typing import Any

_ACCOUNTING, _EXTENDED_LIMITS = 1, 9
"""Kinds of information about a job."""
_KILL_ON_CLOSE = 0x2000
_SET_QUOTA_AND_TERMINATE = 0x101


class _Accounting(ctypes.Structure):
    """``JOBOBJECT_BASIC_ACCOUNTING_INFORMATION``."""

    _fields_ = (
        ("times", ctypes.c_int64 * 4),
        ("faults", ctypes.c_uint32),
        ("total", ctypes.c_uint32),
        ("active", ctypes.c_uint32),
        ("terminated", ctypes.c_uint32),
    )


class _Limits(ctypes.Structure):
    """``JOBOBJECT_EXTENDED_LIMIT_INFORMATION``."""

    _fields_ = (
        ("times", ctypes.c_int64 * 2),
        ("flags", ctypes.c_uint32),
        ("working_set", ctypes.c_size_t * 2),
        ("processes", ctypes.c_uint32),
        ("affinity", ctypes.c_size_t),
        ("classes", ctypes.c_uint32 * 2),
        ("counters", ctypes.c_uint64 * 6),
        ("memory", ctypes.c_size_t * 4),
    )


def _call(name: str, *arguments: Any) -> Any:
    """Call a function of the kernel that returns zero for a failure."""
    if sys.platform != "win32":
        raise OSError("only Windows has job objects")
    function = getattr(ctypes.WinDLL("kernel32", use_last_error=True), name)
    function.restype = ctypes.c_void_p if name.startswith(("Create", "Open")) else ctypes.c_int
    result = function(*arguments)
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())
    return ctypes.c_void_p(result)


class Job:
    """A job, as a context manager."""

    def __enter__(self) -> Job:
        self._handle = _call("CreateJobObjectW", None, None)
        limits = _Limits(flags=_KILL_ON_CLOSE)
        _call("SetInformationJobObject", self._handle, _EXTENDED_LIMITS, ctypes.byref(limits), ctypes.sizeof(limits))
        return self

    def __exit__(self, *_: object) -> None:
        _call("CloseHandle", self._handle)

    def add(self, pid: int) -> None:
        """Put a process into the job."""
        process = _call("OpenProcess", _SET_QUOTA_AND_TERMINATE, False, pid)
        try:
            _call("AssignProcessToJobObject", self._handle, process)
        finally:
            _call("CloseHandle", process)

    def count(self) -> int:
        """Return the number of living processes."""
        found = _Accounting()
        _call("QueryInformationJobObject", self._handle, _ACCOUNTING, ctypes.byref(found), ctypes.sizeof(found), None)
        return int(found.active)

    def end(self, status: int) -> None:
        """Kill all processes, with an exit status."""
        _call("TerminateJobObject", self._handle, status)
