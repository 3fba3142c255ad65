"""A second torch device with real values, for whole Trainers on several ranks without a GPU: ``Trainer(accelerator="far")``.

The device "far" keeps its tensors in host memory and computes with the CPU's kernels, but has the rules of a GPU:

* an operation that mixes its tensors with those of the host, or with a generator of the host, raises; ``numpy()`` raises;
* it has a global generator of its own; after :func:`set_model` all its generators give other numbers for the same seed;
* backward runs in a thread of the device; checkpoints are loaded to the host;
* its streams are queues: :func:`launch` returns at once, and a blocking copy waits for the earlier work of its thread's stream;
* its functions take only the arguments that those of the installed ``torch.cuda`` take;
* matrix products and convolutions refuse a weight at an address that is no multiple of 16 bytes;
* a reduction into another type takes the memory of a converted copy of its input;
* its default backend has the rules of NCCL, see ``nccl.py``, and its streams, see ``nccl_streams.py``.

These functions of ``torch.ops.far`` count what a GPU would cost:

* ``waits()``: the reads and the blocking uploads of all threads; ``own_waits()``: the waits of this thread;
* ``copied()``: the bytes to the host, and those to the device;
* ``memory()``: the allocated bytes, and their peak since ``reset_peak()``;
* ``kernel_seconds()``: the processor time in its kernels and copies, from the first call on;
* ``races()``: a line for each use of memory by a stream that has not waited for another, from the first call on.

It has no cuDNN, no watchdog of NCCL, and not Lightning's own "ddp". Importing it changes torch for the whole process, so only the
ranks of ``device_tools.py`` do. Needs torch 2.14 or later and a C++ compiler, once.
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

from tests.support.pretended_gpu import batch_norm, nccl, nccl_streams, streams
from tests.support.pretended_gpu.signatures import take_signatures
from tests.support.pretended_gpu.streams import Event, Stream
from tests.support.pretended_gpu.streams import launch as launch


def build():
    """Compile the device unless the user's cache has it. Returns the path of the library."""
    source, root = Path(__file__).with_name("device.cpp"), Path(torch.__file__).parent
    options = ["-std=c++20", "-O1", "-w", "-fPIC", "-shared"]
    text = source.read_bytes() + source.with_name("queue.h").read_bytes()
    stamp = hashlib.sha256(text + f"{options} {torch.__version__}".encode()).hexdigest()[:16]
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


def set_capacity(nbytes):
    """Let the device tell its memory, as CUDA does. Until then it is one that does not."""
    memory = torch.ops.far.memory
    vars(torch.far).update(
        mem_get_info=lambda _=None: (nbytes - memory()[0], nbytes),
        memory_reserved=lambda _=None: memory()[0],
        max_memory_reserved=lambda _=None: memory()[1],
    )


def _nothing(*_, **__): ...


class Far(Accelerator):
    setup_device = teardown = _nothing
    parse_devices = staticmethod(int)
    get_parallel_devices = staticmethod(lambda devices: [FAR] * devices)
    auto_device_count = staticmethod(lambda: 1)
    is_available = staticmethod(lambda: True)
    name = staticmethod(lambda: "far")


def _functions():
    """The module ``torch.far``, as ``torch.cuda``."""
    module = types.ModuleType("torch.far")
    vars(module).update(
        Event=Event,
        Stream=Stream,
        current_stream=streams.current_stream,
        stream=streams.StreamContext,
        device=lambda _: contextlib.nullcontext(),
        synchronize=streams.synchronize,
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
    take_signatures(module, torch.cuda)
    return module


def _histc(x, *args, **kwargs):
    """CUDA counts integers, too, as the experts of transformers expect; the CPU's kernel does not."""
    values = x.cpu()
    return torch.histc(values if x.is_floating_point() else values.double(), *args, **kwargs).to(x)


os.environ["USE_HUB_KERNELS"] = "NO"  # transformers would look for kernels of this device, and refuse its name
torch.utils.rename_privateuse1_backend("far")
torch.ops.load_library(build())
FAR = torch.device("far", 0)
torch._register_device_module("far", _functions())
AcceleratorRegistry.register("far", Far)
torch.Tensor.record_stream = streams.record_stream
nccl.install(FAR)
nccl_streams.install()
batch_norm.install()
torch.library.impl("aten::histc", "PrivateUse1", _histc)
