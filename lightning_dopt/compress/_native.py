"""Loops of compressors in C, for float32 in host memory: one pass over a vector where tensor operations take ten.

The first large vector starts the C compiler in the background, which takes about a second. The library is kept in the user's
cache directory. Until it is there, and without a compiler, compressors work in tiles, with bitwise equal results.
"""

from __future__ import annotations

import ctypes
import hashlib
import logging
import os
import platform
import shutil
import subprocess
import tempfile
import threading
from functools import cache
from pathlib import Path
from typing import Any

import torch
from torch import Tensor

from lightning_dopt_command.system.files import is_private

SOURCE = Path(__file__).with_name("_loops.c")
LEAST = 1 << 14
"""Fewest elements for which the saved passes outweigh the cost of the calls."""
THREADS = 2
"""Most threads of torch with which the loops are used: they take one, tensor operations take all."""
_state: dict[str, Any] = {}
_log = logging.getLogger("lightning.pytorch.lightning_dopt")
"""Lightning shows its lines of information, and the user silences them in one place."""


def available(flat: Tensor) -> bool:
    """Whether the loops can process a vector now. Starts to build them for the first large one."""
    suits = flat.numel() >= LEAST and flat.is_cpu and flat.dtype == torch.float32 and flat.is_contiguous()
    if not suits or torch.get_num_threads() > THREADS or os.environ.get("DOPT_COMPILE"):
        return False
    if "library" not in _state:
        _load()
    return _state.get("library") is not None


def _load() -> None:
    """Load the library if it exists, else start to build it, once."""
    if library().exists():
        try:
            _state["library"] = ctypes.CDLL(str(library())) if _is_own(library()) else None
        except OSError:  # of a file system that forbids it, for example
            _state["library"] = None
    elif "build" not in _state:
        if shutil.which("cc") is not None and os.environ.get("LOCAL_RANK", "0") == "0":
            _log.info("lightning_dopt compiles loops for its codecs with cc, once, into %s", library().parent)
        _state["build"] = threading.Thread(target=build, name="dopt-build", daemon=True)
        _state["build"].start()


def _is_own(path: Path) -> bool:
    """Whether no other user can have written a file, or can replace it: the cache directory may be shared."""
    return is_private(path) and is_private(path.parent)


@cache
def library() -> Path:
    """The place of the library, by its source and the kind of processor."""
    kind = f"{platform.system()}-{platform.machine()}-{torch.backends.cpu.get_cpu_capability()}"
    digest = hashlib.sha256(SOURCE.read_bytes()).hexdigest()[:16]
    home = os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache")
    return Path(home, "lightning_dopt", "loops", f"{digest}-{kind.replace(' ', '_')}.so")


def build() -> None:
    """Compile the library, if there is a C compiler and the cache directory can be written."""
    compiler, capability = shutil.which("cc"), torch.backends.cpu.get_cpu_capability()
    if compiler is None or os.name != "posix" or not library().is_absolute():
        return
    options = ["-O3", "-std=c11", "-fPIC", "-shared", "-ffp-contract=off", "-fno-math-errno", "-fno-trapping-math"]
    if capability.startswith("AVX"):
        options.append("-mavx2")
    try:
        library().parent.mkdir(0o700, parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=library().parent) as folder:
            made = Path(folder, "loops.so")
            command = [compiler, *options, str(SOURCE), "-o", str(made), "-lm"]
            subprocess.run(command, check=True, capture_output=True)
            made.chmod(0o700)
            made.replace(library())  # other ranks build it, too
    except (OSError, subprocess.CalledProcessError):
        return


def run(name: str, *arguments: Tensor) -> None:
    """Call a loop with rows: the first argument has the shape (rows, width), all are contiguous."""
    rows, width = arguments[0].shape
    pointers = [ctypes.c_void_p(tensor.data_ptr()) for tensor in arguments]
    getattr(_state["library"], name)(ctypes.c_int64(rows), ctypes.c_int64(width), *pointers)


def run_on_message(name: str, flat: Tensor, payload: Tensor, block: int, number: float, bits: int) -> None:
    """Call ``pack_integers`` or ``add_integers``. Small messages spend most of their time in calls, and this takes one."""
    spare = payload.new_empty(flat.numel()) if bits == 4 else None
    getattr(_state["library"], name)(
        ctypes.c_int64(flat.numel()),
        ctypes.c_int64(block),
        ctypes.c_float(number),
        ctypes.c_void_p(flat.data_ptr()),
        ctypes.c_void_p(payload.data_ptr()),
        ctypes.c_void_p(None if spare is None else spare.data_ptr()),
    )


def at_least(flat: Tensor, threshold: float, room: int) -> Tensor | None:
    """Positions of the elements with ``|x| >= threshold``, or NaN, ascending; ``None`` if about ``room`` or more."""
    found = torch.empty(room, dtype=torch.int64)
    bits = int(torch.tensor(threshold, dtype=torch.float32).view(torch.int32))
    call = _state["library"]["at_least"]
    call.restype = ctypes.c_int64
    count = call(
        ctypes.c_int64(flat.numel()),
        ctypes.c_int64(room),
        ctypes.c_void_p(flat.data_ptr()),
        ctypes.c_int32(bits),
        ctypes.c_void_p(found.data_ptr()),
    )
    return found[:count] if count >= 0 else None
