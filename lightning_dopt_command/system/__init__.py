"""All that differs between Linux, macOS and Windows. Imports no torch.

* :mod:`.files`: locks, flushes, owners and order.
* :mod:`.held`: renames and deletions of files that another program has open.
* :mod:`.limits`: of open files and of memory.
* :mod:`.power`: sleep.
* :mod:`.process_list`: secrets in a command line.
* :mod:`.signals`: requests to stop.
* :mod:`.tree`: a command with all its processes.
* :mod:`.terminal`: quoting, encodings and escapes.

Ruff keeps the modules of one system, such as ``fcntl``, out of all other code but ``dopt slow``, which needs Linux.
"""

from __future__ import annotations

import os
import sys

IS_WINDOWS = sys.platform == "win32"
IS_LINUX = sys.platform == "linux"
LOOPBACK_INTERFACE = "lo" if IS_LINUX else "lo0"
"""For gloo on Linux and macOS."""
CAN_FORK = hasattr(os, "fork")
NAME = {"win32": "Windows", "darwin": "macOS", "linux": "Linux"}.get(sys.platform, sys.platform)
