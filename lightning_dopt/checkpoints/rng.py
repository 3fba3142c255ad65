"""The random state of a process: read, restored, and separated for data loading."""

from __future__ import annotations

import ctypes
import random
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch

from lightning_dopt._utils.random import random_state, set_random_state


def rng_state() -> dict[str, Any]:
    """The state of every global random generator of this process, as plain data.

    Covers Python's ``random``, NumPy's legacy generator if NumPy is imported, torch on CPU, and torch on every device
    of the accelerator that is in use, under the name of its kind, such as ``"cuda"``.

    Returns:
        A dictionary of tensors, numbers, strings, lists and dictionaries only, so that a file holding it can be read
        with ``torch.load(weights_only=True)``. `set_rng_state` takes it.
    """
    version, words, gauss = random.getstate()
    state: dict[str, Any] = {
        "python": {"version": version, "words": list(words), "gauss": gauss},
        "torch": torch.get_rng_state(),
    }
    if "numpy" in sys.modules:
        legacy = sys.modules["numpy"].random.get_state(legacy=False)
        state["numpy"] = {
            "bit_generator": str(legacy["bit_generator"]),
            "key": legacy["state"]["key"].tolist(),
            "pos": int(legacy["state"]["pos"]),
            "has_gauss": int(legacy["has_gauss"]),
            "gauss": float(legacy["gauss"]),
        }
    kind, functions = _accelerator()
    # Asking for the state would initialize the accelerator.
    if hasattr(functions, "is_initialized") and functions.is_initialized():
        state[kind] = [functions.get_rng_state(torch.device(kind, k)) for k in range(functions.device_count())]
    return state


def set_rng_state(state: dict[str, Any]) -> None:
    """Restore the generators to a state that `rng_state` has returned.

    Devices that only the state or only this process has are ignored.
    """
    python = state["python"]
    random.setstate((python["version"], tuple(python["words"]), python["gauss"]))
    torch.set_rng_state(state["torch"].cpu())
    if "numpy" in state:
        import numpy as np

        saved = state["numpy"]
        words = np.array(saved["key"], dtype=np.uint32)
        np.random.set_state((saved["bit_generator"], words, saved["pos"], saved["has_gauss"], saved["gauss"]))
    kind, functions = _accelerator()
    if kind in state and functions.is_available():
        for k, device_state in zip(range(functions.device_count()), state[kind], strict=False):
            functions.set_rng_state(device_state.cpu(), torch.device(kind, k))


@contextmanager
def same_random_numbers() -> Iterator[None]:
    """After the block, the global random generators continue as if it had not run."""
    if torch.cuda.is_available():
        torch.cuda.init()  # type: ignore[no-untyped-call]  # generators that do not exist yet cannot be saved
    state = rng_state()
    try:
        yield
    finally:
        set_rng_state(state)


def portable_state(device: torch.device) -> dict[str, Any]:
    """As `rng_state`, with the generator of ``device`` only: for a rank with a device of another index."""
    state = rng_state()
    kind, _ = _accelerator()
    state.pop(kind, None)
    return state | {"own": random_state(device)}


def set_portable_state(state: dict[str, Any], device: torch.device) -> None:
    """Take over what `portable_state` has returned on another rank."""
    set_rng_state(state)
    set_random_state(state["own"], device)


@cache
def _accelerator() -> tuple[str, Any]:
    """The kind of accelerator that torch has, and the module with its functions; CUDA if it has none."""
    kind = "cuda"
    # Before torch 2.7 the question raises without an accelerator.
    if torch.__version__ >= "2.7":
        device = torch.accelerator.current_accelerator()
        if device is not None:
            kind = device.type
    return kind, getattr(torch, kind)


class RandomStream:
    """A separate random stream for code that draws from the global generators of the CPU.

    Inside ``with stream.active():`` Python's ``random``, NumPy (if imported) and torch on CPU give the stream's
    numbers; outside they continue as if the block had drawn nothing. The stream continues where its last block ended.
    Entering and leaving a block takes about 0.03 ms. Generators of accelerators do not change.
    """

    def __init__(self) -> None:
        self._states: _States = _read()

    def seed(self, seed: int) -> None:
        """Start the stream from ``seed``, 0 <= seed < 2^63. The global generators stay as they are."""
        outside = _read()
        random.seed(seed)
        if sys.modules.get("numpy") is not None:
            sys.modules["numpy"].random.seed(seed % 2**32)  # its legacy generator takes 32 bits
        torch.default_generator.manual_seed(seed)  # torch.manual_seed would seed the accelerators as well
        self._states = _read()
        _write(outside)

    @contextmanager
    def active(self) -> Iterator[None]:
        """Within the block, the global generators give this stream's numbers."""
        outside = _read()
        _write(self._states)
        try:
            yield
        finally:
            self._states = _read()
            _write(outside)


_States = tuple[torch.Tensor, tuple[Any, ...], Any]
"""The states of torch, Python and NumPy. It is a plain tuple because two are made for every batch."""


def _read() -> _States:
    numpy = sys.modules.get("numpy")
    of_numpy = None if numpy is None else _numpy.read(numpy)
    return torch.get_rng_state(), random.getstate(), of_numpy


def _write(states: _States) -> None:
    of_torch, of_python, of_numpy = states
    torch.set_rng_state(of_torch)
    random.setstate(of_python)
    if of_numpy is not None:
        _numpy.write(sys.modules["numpy"], of_numpy)


class _NumPy:
    """Reads and writes the state of NumPy's global generator.

    ``get_state`` and ``set_state`` take 0.05 ms each, and a loader needs four of them per batch. Copying the generator's memory
    takes 0.001 ms. That memory is the whole state, unless NumPy has cached a normal number: it draws these in pairs. The layout of
    the memory is private, so it is used only if it agrees with ``get_state`` at the first call.
    """

    WORDS = 625  # the state of the Mersenne Twister, and the place in it
    HAS_GAUSS = 3  # index in the tuple of get_state()

    def __init__(self) -> None:
        self._known: bytes | None = None  # the memory at the last moment without a cached normal number
        self._generator: Any = None
        self._found: Any | None = None

    def _memory(self, numpy: Any) -> Any | None:
        get = getattr(numpy.random, "get_bit_generator", None)  # since NumPy 1.24
        if get is None:
            return None
        generator = get()
        if generator is not self._generator:  # the user can replace it
            self._found = self._find(numpy, generator)
            self._generator = generator
        return self._found

    def _find(self, numpy: Any, generator: Any) -> Any | None:
        if type(generator).__name__ != "MT19937":
            return None
        memory = (ctypes.c_char * (4 * self.WORDS)).from_address(generator.ctypes.state_address)
        _, words, place, *_ = numpy.random.get_state()
        expected = words.tobytes() + int(place).to_bytes(4, sys.byteorder)
        if memory.raw != expected:
            return None
        return memory

    def read(self, numpy: Any) -> Any:
        """The state: the memory, or what ``get_state`` returns."""
        memory = self._memory(numpy)
        now = memory.raw if memory is not None else None
        if now is not None and now == self._known:
            return now
        state = numpy.random.get_state()
        has_cached_normal = state[self.HAS_GAUSS]
        if has_cached_normal or now is None:
            self._known = None
            return state
        self._known = now
        return now

    def write(self, numpy: Any, state: Any) -> None:
        """Restore what :meth:`read` has returned."""
        if not isinstance(state, bytes):
            numpy.random.set_state(state)
            self._known = None
            return
        memory = self._memory(numpy)
        if memory is not None and memory.raw == self._known:
            memory.raw = state
        else:
            words = numpy.frombuffer(state, numpy.uint32)
            numpy.random.set_state(("MT19937", words[:-1], int(words[-1])))
        self._known = state


_numpy = _NumPy()
