"""Rank 0 talks to the store for its site. The other ranks follow its orders until it is done."""

from __future__ import annotations

import asyncio
import builtins
import time
from collections.abc import Callable, Coroutine, Mapping, Sequence
from contextlib import nullcontext, suppress
from datetime import timedelta
from functools import partial
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm import outside, plain
from lightning_dopt.comm.mesh import Mesh
from lightning_dopt.compress._precision import full_precision
from lightning_dopt.engine.side_stream import SideStream, has_streams
from lightning_dopt.errors import Refusal, as_refusal
from lightning_dopt.sites.background import EventLoopThread
from lightning_dopt.strategies.machine.tensors import SiteTensors

T = TypeVar("T")

STOP_PATIENCE = 3.0
"""Seconds for which a site still waits for the store after a signal."""


class StoppedError(Exception):
    """A signal has ended a wait for the store, on all ranks."""


class Leader:
    """Runs coroutines on rank 0, with the other ranks at hand for collectives. It is the ``SiteWeights`` of a site.

    While rank 0 waits for the store it tells the others so every second, and no collective runs into its timeout.

    On an accelerator all work of the protocol shares one side stream, in whichever thread it is launched. The training stream
    and this one wait for each other only at the start and at the end of :meth:`run`.

    Args:
        timeout: Timeout of the group for orders.
        signaled: Whether this rank has got a signal to stop.
    """

    tensors: SiteTensors

    def __init__(self, timeout: timedelta, signaled: Callable[[], bool]) -> None:
        self.leads = dist.get_rank() == 0
        self.signaled = signaled
        self.background = EventLoopThread() if self.leads else None
        self._every = min(1.0, timeout.total_seconds() / 4)
        self._mesh = Mesh(timeout, rank=dist.get_world_size())
        self._group = self._mesh.group("rank", "gloo", "site") if dist.get_world_size() > 1 else None
        self._signaled_at: float | None = None
        self._side: SideStream | None = None
        self._device = torch.device("cpu")

    def use_device(self, device: torch.device) -> None:
        """Give the protocol a stream on the device that trains, before it touches any tensor."""
        self._device = device
        if self.background is not None and has_streams(device):
            self._side = SideStream(device)
            self.background.prepare_threads(self._side.adopt_thread)

    def tell(self, *numbers: int) -> list[int]:
        """Return the numbers of rank 0. They are sent from CPU memory, so no rank waits for its device. Collective."""
        if self._group is None:
            return list(numbers)
        values = torch.tensor(numbers, dtype=torch.int64, device="cpu")
        dist.broadcast(values, 0, self._group)
        outside.count_broadcast(values.nbytes, 0, self._group)
        return list(values.tolist())

    def share(self, tensor: Tensor) -> None:
        """Give a tensor the values that it has on rank 0. Collective."""
        if self._group is None:
            return
        values = tensor.cpu()
        dist.broadcast(values, 0, self._group)
        outside.count_broadcast(values.nbytes, 0, self._group)
        tensor.copy_(values)

    def total(self, *numbers: float) -> list[float]:
        """Return the sums of numbers over the ranks. Collective."""
        if self._group is None:
            return list(numbers)
        values = torch.tensor(numbers, dtype=torch.float64, device="cpu")
        dist.all_reduce(values, group=self._group)
        outside.count_all_reduce(values.nbytes, self._group)
        return list(values.tolist())

    def gather(self, value: T) -> list[T]:
        """Return plain data or a tensor in CPU memory of each rank. Collective."""
        if self._group is None:
            return [value]
        return plain.all_gather(value, self._group)

    def run(self, make: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Run a coroutine on rank 0, and return its result, which is plain data, on all ranks. Collective.

        Raises:
            StoppedError: a rank has got a signal, and the coroutine still waits.
            Exception: that of the coroutine; on other ranks the nearest built-in kind, with the same text.
                A refusal is one on all ranks.
        """
        self._signaled_at = None
        if self.background is None:
            return self._follow()

        # An error of the coroutine is returned, to tell it from one of this thread's collectives, after which no order is sent.
        async def outcome() -> tuple[Any, Exception | None]:
            try:
                return await make(), None
            except Exception as error:
                return None, error

        if self._side is not None:
            self._side.follow()
        try:
            with full_precision(self._device):
                result, error = self.background.run(outcome(), self._idle, self._every)
        finally:
            if self._side is not None:
                self._side.join()
        if error is not None:
            self._order("raise", _describe_error(error))
            raise error
        self._order("return", result)
        return result

    def run_alone(self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine that needs no other rank, on rank 0."""
        assert self.background is not None
        return self.background.run(work)

    def try_alone(self, work: Coroutine[Any, Any, None], seconds: float) -> None:
        """Run a last request on rank 0, if the store answers within so many seconds."""
        with suppress(OSError, asyncio.TimeoutError):
            self.run_alone(asyncio.wait_for(work, seconds))

    async def read(self, names: Sequence[str]) -> Mapping[str, Tensor]:
        """Gather whole tensors from all ranks."""
        return await self._in_caller("read", list(names), partial(self.tensors.read, names))

    async def use(self, names: Sequence[str], function: Callable[[Mapping[str, Tensor]], T], changes: bool) -> T:
        """Call a function with whole tensors of rank 0. With ``changes``, all ranks get the values that it leaves in them."""

        def call() -> T:
            tensors = self.tensors.read(names, in_place=True)
            result = function(tensors)
            if changes:
                self._order("write", list(names))
                self.tensors.write_back(tensors)
            return result

        return await self._in_caller("read", list(names), call)

    async def write(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite tensors on all ranks."""
        await self._in_caller("write", list(tensors), partial(self.tensors.write, list(tensors), tensors))

    async def call(self, function: Callable[[], T]) -> T:
        """Call a function that is not collective in the thread that owns the module."""
        assert self.background is not None
        return await self.background.in_caller(function)

    async def _in_caller(self, order: str, names: list[str], function: Callable[[], T]) -> T:
        def call() -> T:
            self._order(order, names)
            with phase(f"{order}_weights"), nullcontext() if self._side is None else self._side.work():
                result = function()
            if self._side is not None:
                self._side.join()  # for the functions of `call`, which run on the training stream
            return result

        return await self.call(call)

    def _order(self, order: str, value: Any = None) -> None:
        if self._group is not None:
            plain.broadcast((order, value), 0, self._group)

    def _idle(self) -> None:
        """Keep the other ranks from timing out, and end the wait soon after any rank has got a signal."""
        self._order("wait")
        (signaled_ranks,) = self.total(self.signaled())
        if signaled_ranks and self._signaled_at is None:
            self._signaled_at = time.monotonic()
        if self._signaled_at is not None and time.monotonic() - self._signaled_at >= STOP_PATIENCE:
            self._order("stop")
            raise StoppedError

    def _follow(self) -> Any:
        """Take part in the leader's collectives, until it orders this rank to return or to raise."""
        while True:
            message: Any = plain.broadcast(None, 0, self._group)
            order, value = message
            if order == "return":
                return value
            if order == "raise":
                raise _rebuild_error(*value)
            if order == "stop":
                raise StoppedError
            if order == "wait":
                self.total(self.signaled())
            elif order == "read":
                self.tensors.read(value)
            else:
                self.tensors.write(value, {})

    def close(self, failed: bool) -> None:
        """End the thread, and the group unless other ranks may still use it. Not collective."""
        if self.background is not None:
            self.background.close()
        if not failed:
            self._mesh.close()


def _describe_error(error: Exception) -> tuple[str, str, bool]:
    """Return the arguments of :func:`_rebuild_error`. Only plain data is sent, so they name a built-in class."""
    kind = next(kind for kind in type(error).__mro__ if kind.__module__ == "builtins")
    return kind.__name__, str(error), isinstance(error, Refusal)


def _rebuild_error(kind: str, text: str, is_refusal: bool) -> Exception:
    error: Exception = getattr(builtins, kind)(text)
    if is_refusal:
        return as_refusal(error)
    return error
