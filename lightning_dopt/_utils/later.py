"""Deferred checks of numbers on an accelerator: they are copied to the host one step later, together, without blocking."""

from __future__ import annotations

import threading
from collections import defaultdict, deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

Act = Callable[[list[float]], None]
"""Function of the numbers; may raise or warn."""


@dataclass
class _Copy:
    """A pending copy to the host, and the functions to call with its parts."""

    host: Tensor
    wait: Callable[[], None]
    parts: list[tuple[int, Act]]

    def act(self) -> None:
        self.wait()
        numbers, start = self.host.tolist(), 0
        for count, act in self.parts:
            act(numbers[start : start + count])
            start += count


class _OfThread(threading.local):
    """Each thread has a stream of its own, which decides when its numbers can be read."""

    def __init__(self) -> None:
        self.held: list[list[tuple[Tensor, Act]]] = []
        self.reads_at_once = False


_queued: list[tuple[Tensor, Act]] = []
_copies: list[_Copy] = []
_thread = _OfThread()
_MANY = 4096  # without an engine, advance() is never called


def read(value: Tensor, act: Act) -> None:
    """Call ``act`` with the numbers in a small tensor: now if it is on the host, otherwise in a later :func:`advance`."""
    if value.is_cpu or _thread.reads_at_once:
        act(value.view(-1).tolist() if value.dim() else [value.item()])
        return
    if value.is_meta:  # in a forecast, without values
        return
    _queued.append((value.detach().view(-1), act))
    if len(_queued) >= _MANY:
        advance()


def read_at_once() -> None:
    """Let the calling thread wait for its numbers. :func:`advance` would read them on the stream of training, too early."""
    _thread.reads_at_once = True


def check(value: Tensor, act: Act) -> None:
    """As :func:`read`, for code that may run on a side stream, see :func:`holding`."""
    if _thread.held and not value.is_cpu:
        _thread.held[-1].append((value, act))
    else:
        read(value, act)


@contextmanager
def holding(numbers: list[tuple[Tensor, Act]]) -> Iterator[None]:
    """Within the block, :func:`check` only appends to ``numbers``: they cannot be read before the main stream has joined."""
    _thread.held.append(numbers)
    try:
        yield
    finally:
        _thread.held.pop()


def advance() -> None:
    """Call the functions for the copies started in the last step, then copy the numbers that were queued since.

    Raises:
        Exception: the error of an ``act``. The remaining ones are dropped, since the run ends.
    """
    if not _queued and not _copies:
        return
    copies, queued = _copies[:], _queued[:]
    _copies.clear()
    _queued.clear()
    started = []
    # Not every device has float64, which could hold all numbers in one copy.
    for kind in dict.fromkeys((value.device, value.dtype) for value, _ in queued):
        here = [(value, act) for value, act in queued if (value.device, value.dtype) == kind]
        host, wait = to_host(torch.cat([value for value, _ in here]))
        started.append(_Copy(host, wait, [(value.numel(), act) for value, act in here]))
    for copy in copies:
        copy.act()
    # After an error, these must not reach the next fit of this process.
    _copies.extend(started)


def flush() -> None:
    """Process all queued numbers, before a checkpoint or the end of training. Waits for the accelerator."""
    advance()
    advance()


def copying(numbers: Tensor) -> Callable[[], list[Any]]:
    """Start to copy a vector to the host. Return a function that waits for the copy and returns its numbers."""
    if numbers.is_meta:  # in a forecast, without values
        return list
    host, wait = to_host(numbers)

    def copied() -> list[Any]:
        wait()
        return host.tolist()

    return copied


def to_host(numbers: Tensor) -> tuple[Tensor, Callable[[], None]]:
    """Start a copy to the host. Return the host tensor and a function that waits for the copy."""
    host, event = _start_copy(numbers)
    return host, event.synchronize


def _start_copy(numbers: Tensor) -> tuple[Tensor, Any]:
    can_pin = numbers.device.type != "mps"  # where pinned tensors have landed on the device
    host = torch.empty(numbers.shape, dtype=numbers.dtype, device="cpu", pin_memory=can_pin)
    host.copy_(numbers, non_blocking=can_pin)
    event = getattr(torch, numbers.device.type).Event()
    event.record()
    return host, event


class Readout:
    """Numbers for a display, which may be a few steps old."""

    def __init__(self) -> None:
        self._values: dict[str, float] = {}
        self._pending: dict[str, deque[tuple[Tensor, Any]]] = defaultdict(deque)

    def update(self, values: Mapping[str, Tensor | float], waits: bool = False) -> dict[str, float]:
        """Begin to read some numbers, and return the newest that are known. Only ``waits`` waits for a device."""
        for name, value in values.items():
            pending = self._pending[name]
            if isinstance(value, Tensor) and not value.is_cpu:
                pending.append(_start_copy(value.detach()))
            else:
                pending.clear()
                self._values[name] = float(value)
            while pending and (waits or pending[0][1].query()):
                host, event = pending.popleft()
                event.synchronize()
                self._values[name] = float(host)
        return {name: self._values[name] for name in values if name in self._values}
