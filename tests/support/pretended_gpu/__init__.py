"""A second torch device with real values, for whole Trainers on several ranks without a GPU: ``Trainer(accelerator="far")``.

The device "far" keeps its tensors in host memory and computes with the CPU's kernels, but has the rules of a GPU:

* an operation that mixes its tensors with those of the host, or with a generator of the host, raises; ``numpy()`` raises;
* it has a global generator of its own; after :func:`set_model` all its generators give other numbers for the same seed;
* backward runs in a thread of the device; checkpoints are loaded to the host;
* ``torch.ops.far.waits()`` counts how often the host would have waited for it;
* its default backend has the rules of NCCL, see ``nccl.py``.

It does not pretend that work is asynchronous, nor cuDNN, NCCL's watchdog or Lightning's own "ddp". Importing it changes torch for
the whole process, so only the ranks of ``device_tools.py`` do. Needs torch 2.14 and a C++ compiler, once.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import os
import subprocess
import types
from pathlib import Path

import torch
from lightning.pytorch.accelerators import Accelerator, AcceleratorRegistry

from tests.support.pretended_gpu import nccl


def build():
    """Compile the device unless the user's cache has it. Returns the path of the library."""
    source, root = Path(__file__).with_name("device.cpp"), Path(torch.__file__).parent
    options = ["-std=c++20", "-O1", "-w", "-fPIC", "-shared"]
    stamp = hashlib.sha256(source.read_bytes() + f"{options} {torch.__version__}".encode()).hexdigest()[:16]
    folder = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache", "lightning_dopt")
    library = folder / f"pretended-gpu-{stamp}.so"
    folder.mkdir(parents=True, exist_ok=True)
    with source.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # parallel test workers compile it once
        if not library.exists():
            part = f"{library}.{os.getpid()}"
            libraries = [f"-L{root}/lib", "-lc10", "-ltorch_cpu"]
            subprocess.run(["c++", *options, f"-I{root}/include", str(source), "-o", part, *libraries], check=True)
            os.replace(part, library)
    return str(library)


def set_model(number):
    """Pretend another model of GPU, which lays out random numbers differently; 0 gives the numbers of the CPU."""
    torch.ops.far.set_model(number)


def _nothing(*_, **__): ...


class Event:
    __init__ = record = wait = synchronize = _nothing

    def query(self):
        return True

    def elapsed_time(self, _):
        return 0.0


class Stream:
    __init__ = __exit__ = wait_stream = wait_event = synchronize = _nothing

    def __enter__(self):
        return self

    def record_event(self, *_):
        return Event()


class Far(Accelerator):
    setup_device = teardown = _nothing
    parse_devices = staticmethod(int)
    get_parallel_devices = staticmethod(lambda devices: [FAR] * devices)
    auto_device_count = staticmethod(lambda: 1)
    is_available = staticmethod(lambda: True)
    name = staticmethod(lambda: "far")


def _functions():
    """The module ``torch.far``, as ``torch.cuda``."""
    module, current = types.ModuleType("torch.far"), Stream()
    vars(module).update(
        Event=Event,
        Stream=Stream,
        current_stream=lambda *_: current,
        stream=lambda _: contextlib.nullcontext(),
        device=lambda _: contextlib.nullcontext(),
        synchronize=_nothing,
        set_device=_nothing,
        empty_cache=_nothing,
        is_available=lambda: True,
        is_initialized=lambda: True,
        device_count=lambda: 1,
        current_device=lambda: 0,
        _is_in_bad_fork=lambda: False,
        get_amp_supported_dtype=lambda: [torch.bfloat16, torch.float16],
        get_rng_state=lambda device=None: torch.ops.far.get_rng_state(),
        set_rng_state=lambda state, device=None: torch.ops.far.set_rng_state(state),
        manual_seed_all=lambda seed: torch.ops.far.set_rng_state(torch.Generator(FAR).manual_seed(seed).get_state()),
    )
    return module


def _histc(x, *args, **kwargs):
    """CUDA counts integers, too, as the experts of transformers expect; the CPU's kernel does not."""
    values = x.cpu()
    return torch.histc(values if x.is_floating_point() else values.double(), *args, **kwargs).to(x)


torch.utils.rename_privateuse1_backend("far")
torch.ops.load_library(build())
FAR = torch.device("far", 0)
torch._register_device_module("far", _functions())
AcceleratorRegistry.register("far", Far)
nccl.install(FAR)
torch.library.impl("aten::histc", "PrivateUse1", _histc)
