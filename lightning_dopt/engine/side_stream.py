"""Messages that are applied later are packed and unpacked on a stream of their own, while the GPU computes the next steps."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from typing import Any

import torch
from typing_extensions import override

from lightning_dopt._utils import later as _later
from lightning_dopt.comm.world import Pending

WITHOUT_STREAMS = ("cpu", "meta", "mps")
"""MPS has a class ``Stream`` from torch 2.15 on, but its functions and events do not follow those of CUDA."""


def functions_of(device: torch.device) -> Any:
    """The module with the device's streams; the CPU's, which do nothing, where there are none."""
    functions = getattr(torch, device.type, torch.cpu)
    if functions.is_available():
        return functions
    return torch.cpu


def has_streams(device: torch.device) -> bool:
    """Return whether a device can work for several threads at once, on streams like those of CUDA."""
    functions = getattr(torch, device.type, None)
    return device.type not in WITHOUT_STREAMS and isinstance(getattr(functions, "Stream", None), type)


@cache
def _shared_stream(functions: Any, _: torch.device) -> Any:
    return functions.Stream()


class SideStream:
    """A stream that runs next to the device's current one.

    Its work begins after everything asked of the current stream before. After :meth:`join` the current stream waits until that work
    is over. So tensors may pass between the two without further marks, as long as they are kept until :meth:`join`.

    Args:
        device: Device of the messages.
        shared: Whether all such objects of the device have one stream. CUDA's allocator keeps a pool for each stream, so only
            then can one message reuse the scratch space of another.
    """

    def __init__(self, device: torch.device, shared: bool = False) -> None:
        self._functions = functions_of(device) if has_streams(device) else torch.cpu
        self._stream = _shared_stream(self._functions, device) if shared else self._functions.Stream()
        self._deferred_checks: list[tuple[torch.Tensor, _later.Act]] = []

    @contextmanager
    def work(self) -> Iterator[None]:
        """Run the operations of the block on this stream."""
        self.follow()
        with self._functions.stream(self._stream), _later.holding(self._deferred_checks):
            yield

    def follow(self) -> None:
        """Let the later work of this stream wait for all that the current one has been given."""
        self._stream.wait_stream(self._functions.current_stream())

    def adopt_thread(self) -> None:
        """Run all later operations of the calling thread on this stream. Those of a new thread would wait behind training."""
        self._functions.stream(self._stream).__enter__()
        _later.read_at_once()

    def join(self) -> None:
        """Let the current stream wait for this one, and queue the checks of numbers that were computed here."""
        self._functions.current_stream().wait_stream(self._stream)
        for value, act in self._deferred_checks:
            # The current stream may itself be a side stream, which training has not joined yet.
            _later.check(value, act)
        self._deferred_checks.clear()

    def waiting(self, pending: Pending) -> Pending:
        """Wrap a pending transfer so that this stream waits for it."""
        return _PendingOnStream(self, pending)


class _PendingOnStream(Pending):
    def __init__(self, side: SideStream, pending: Pending) -> None:
        self.side = side
        self.pending = pending

    @override
    def pass_on(self) -> None:
        with self.side.work():
            self.pending.pass_on()

    @override
    def wait(self) -> Any:
        with self.side.work():
            return self.pending.wait()
