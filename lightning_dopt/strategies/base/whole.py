"""WholeModel: the ordinary module for a while, under strategies that give each rank only a part of it."""

from __future__ import annotations

import sys
import time
from abc import abstractmethod
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager
from datetime import timedelta
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch import Tensor, nn

from lightning_dopt._utils.patch import patch, patched
from lightning_dopt.comm import SyncError, limits, outside, plain
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.comm.groups import device_of
from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import distinct
from lightning_dopt.lightning import LightningModule
from lightning_dopt.strategies.base.strategy import BaseStrategy

WAY = "`with trainer.strategy.whole_model():` on all ranks"
"""The advice that errors give to code that needs all weights."""
PATIENCE = 15.0
"""Seconds after which a rank says that it waits for others to make the same call."""


class WholeModel(BaseStrategy):
    """A strategy that spreads one model over several ranks, and offers the whole one."""

    _is_whole = False
    _trains = False
    """Whether a training step is running."""

    @contextmanager
    def whole_model(self, device: torch.device | str = "cpu") -> Iterator[LightningModule]:
        """Within the block, the module is an ordinary one with all its weights, on every rank. Collective.

        Use it in hooks, in steps of validation and test, and after ``fit``. With several replicas the weights are their mean.
        What rank 0 writes to weights and buffers in the block, all ranks have after it.

        .. code-block:: python

            with self.trainer.strategy.whole_model():  # on all ranks
                if self.trainer.is_global_zero:
                    self.model.save_pretrained("model")

        Args:
            device: Where the whole model is. The parts that are trained stay where they are.

        Raises:
            ValueError: there is no module yet, or a training step is running.
            SyncError: some ranks have not entered the block within ``timeout``.
        """
        module = self.lightning_module
        name = f"{type(self).__name__}.whole_model()"
        if module is None:
            raise RefusalError(f"{name}: the Trainer has no module yet; call it in a hook, or after fit")
        if self._trains:
            raise RefusalError(f"{name}: its weights would get no gradient in training_step; call it in a hook")
        if self._is_whole or not dist.is_initialized() or not self._is_spread():
            yield module
            return
        wait_for_all(name, self.timeout)
        with self._name_failed_rank("whole model"), torch.no_grad():
            values = self._gather_model(torch.device(device))
        # Only rank 0's writes count.
        before = {}
        if self.is_global_zero:
            before = {key: _summary(value) for key, value in values.items()}
        with (
            patched(self, _is_whole=True),
            patched(module, _device=torch.device(device)),
            self._ordinary_module(),
            substituted(module, values),
        ):
            yield module
            now = dict(tensors_of(module))
        changed = [key for key, was in before.items() if key in now and _is_rewritten(was, _summary(now[key]))]
        with self._name_failed_rank("end of whole_model"), torch.no_grad():
            written = {}
            for key in plain.broadcast(changed, 0):
                written[key] = now[key].detach() if self.is_global_zero else values[key]
                broadcast_into(written[key], 0)
            if written:
                self._take_values(written)

    def _refuse_within_whole_model(self) -> None:
        if self._is_whole:
            raise RefusalError(f"{type(self).__name__}.whole_model(): save checkpoints after the block, not within it")

    @abstractmethod
    def _is_spread(self) -> bool:
        """Whether the module has been cut or sharded; the same on all ranks."""

    @abstractmethod
    def _gather_model(self, device: torch.device) -> dict[str, Tensor]:
        """Return whole copies of all parameters and buffers, by their names in :func:`tensors_of`. Collective."""

    @abstractmethod
    def _ordinary_module(self) -> AbstractContextManager[None]:
        """Within the block, the module's calls run as they were written."""

    @abstractmethod
    def _take_values(self, values: Mapping[str, Tensor]) -> None:
        """Copy this rank's part of whole tensors into the module."""


def tensors_of(module: nn.Module) -> Iterator[tuple[str, Tensor]]:
    """All parameters and buffers of a module, each once, with its first name."""
    yield from module.named_parameters()
    yield from module.named_buffers()


@contextmanager
def substituted(module: nn.Module, values: Mapping[str, Tensor]) -> Iterator[None]:
    """Within the block, a module has other tensors in place of some of its parameters and buffers. Ties are kept."""
    new = {}
    for name, tensor in tensors_of(module):
        if name in values:
            new[id(tensor)] = _of_same_kind(values[name], tensor)
    tables: list[dict[str, Tensor | None]] = [t for m in module.modules() for t in (m._parameters, m._buffers)]  # type: ignore[misc]
    places = [(table, key, old) for table in tables for key, old in table.items() if id(old) in new]
    for table, key, old in places:
        table[key] = new[id(old)]
    try:
        yield
    finally:
        for table, key, old in places:
            table[key] = old


def give_memory(tensor: Tensor, device: torch.device) -> None:
    """Give a parameter or buffer on the meta device uninitialized memory. It stays the same object."""
    empty = torch.empty_like(tensor, device=device)
    torch.utils.swap_tensors(tensor, _of_same_kind(empty, tensor))  # type: ignore[no-untyped-call]


def _of_same_kind(value: Tensor, original: Tensor) -> Tensor:
    """Return a value as a parameter if it takes the place of one."""
    if isinstance(original, nn.Parameter):
        return nn.Parameter(value, original.requires_grad)
    return value


def broadcast_into(tensor: Tensor, source: int, group: dist.ProcessGroup | None = None) -> None:
    """Give a tensor the values that it has on global rank ``source``, wherever it is on each rank. Collective."""
    part = distinct(tensor.data)
    wire = part.to(device_of(group)).contiguous()
    dist.broadcast(wire.reshape(-1).view(torch.uint8), source, group)
    outside.count_broadcast(wire.nbytes, source, group)
    if dist.get_rank() != source and wire is not part:
        part.copy_(wire)


def around_loops(trainer: Any, context: Callable[[], AbstractContextManager[None]]) -> Callable[[], None]:
    """Let a Trainer run its loops within a context, which can replace their errors. Returns a function that undoes this."""
    usual = trainer._run_stage  # private: no hook of a strategy can replace an error

    def run_stage() -> Any:
        with context():
            return usual()

    return patch(trainer, _run_stage=run_stage)


def wait_for_all(what: str, timeout: timedelta, group: dist.ProcessGroup | None = None) -> None:
    """Wait until all ranks of a group have come to a call that the user may have made on some of them only.

    It goes through the store: a collective would be paired with whatever the other ranks do next.

    Raises:
        SyncError: some have not come within ``timeout``.
    """
    store = default_store()
    rank = dist.get_rank()
    late = dist.get_process_group_ranks(group or dist.group.WORLD)
    if store is None or len(late) == 1:
        return
    keys = {other: f"lightning_dopt/{what}/{late[0]}-{late[-1]}/{other}" for other in late}
    # Each rank counts its calls in the store. A rank is late while it has made fewer than this one.
    calls = 0
    began = time.monotonic()
    told = False
    while True:
        try:
            if not calls:
                calls = store.add(keys[rank], 1)
            # add(0) reads a counter; get() would block until it exists.
            late = [other for other in late if store.add(keys[other], 0) < calls]
        except dist.DistError:
            raise SyncError(f"{what} on rank {rank}: rank 0 has ended without it; all ranks must call it") from None
        waited = time.monotonic() - began
        if not late:
            return
        line = f"{what} on rank {rank} waits for rank(s) {', '.join(map(str, late))}: all ranks must call it"
        if limits.idle_since(began) > timeout.total_seconds():
            store.add(keys[rank], -1)  # so that a later call is not taken for this one
            raise SyncError(line)
        if waited > PATIENCE and not told:
            print(line, file=sys.stderr, flush=True)
            told = True
        time.sleep(min(0.1, 0.001 + waited / 10))


class _TensorSummary(NamedTuple):
    shape: torch.Size
    dtype: torch.dtype
    hash: int


def _summary(tensor: Tensor) -> _TensorSummary:
    return _TensorSummary(tensor.shape, tensor.dtype, digests([tensor])[0])


def _is_rewritten(was: _TensorSummary, now: _TensorSummary) -> bool:
    """Whether a tensor has other values. One that was converted, as for an export in half precision, has not."""
    return was.shape == now.shape and was.dtype == now.dtype and was.hash != now.hash
