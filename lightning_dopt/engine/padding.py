"""Keeps the padding rows of embeddings still under plans that move elements without a gradient."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.tensors import local
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.engine import Engine
from lightning_dopt.engine.gradient_runner import call_on_gradient
from lightning_dopt.engine.spreading import may_spread, spreader
from lightning_dopt.engine.sync_runner import lanes_of
from lightning_dopt.errors import RefusalError


class PaddingRows:
    """The rows ``padding_idx`` of a module's embeddings, unless their first gradient is not zero, as with a tied output layer.

    Args:
        module: The module.
        engine: Has its parameters.
    """

    def __init__(self, module: nn.Module, engine: Engine) -> None:
        self.engine = engine
        names = {id(p): name for name, p in module.named_parameters()}
        tables = [part for part in module.modules() if isinstance(part, nn.Embedding | nn.EmbeddingBag)]
        rows = {names.get(id(table.weight), ""): table.padding_idx for table in tables if table.padding_idx is not None}
        self._rows: dict[str, dict[str, int]] = {"gradients": {}, "parameters": {}}
        """For each kind of sync, the padding rows that it would move, by the name of their parameter."""
        if rows:
            self._add_moved_rows(rows)
        engine.after_exchange = self._clear_gradients
        self._trained: dict[str, Tensor] = {}
        held = self._rows["gradients"] | self._rows["parameters"]
        self._hooks = {
            name: call_on_gradient(engine.inner.parameters[name], partial(self._note, name, row))
            for name, row in held.items()
        }

    def _add_moved_rows(self, rows: dict[str, int]) -> None:
        engine = self.engine
        for sync in engine.plan:
            slot = sync.what.slot
            if slot in self._rows and may_spread(sync) and spreader(engine.plan, sync, engine.world.size):
                for name in rows.keys() & set(selected(sync, engine.parameters)):
                    row = rows[name] - _first_row(engine.inner.parameters[name], name)
                    if 0 <= row < len(engine.parameters[name]):
                        self._rows[slot][name] = row

    def _drop(self, name: str) -> None:
        for rows in self._rows.values():
            rows.pop(name, None)

    def _note(self, name: str, row: int, parameter: Tensor) -> None:
        gradient = local(parameter.grad)
        if gradient is not None and not gradient.is_sparse:
            # The flag is read later, since backward must not wait for the device.
            self._trained[name] = gradient[row].any()

    def _fixed_rows(self, slot: str) -> dict[str, int]:
        """The rows for a kind of sync. It waits for the device once."""
        while self._trained:
            name, trained = self._trained.popitem()
            self._hooks.pop(name).remove()
            if trained:
                self._drop(name)
        return self._rows[slot]

    def _clear_gradients(self) -> None:
        """Set the gradients of the rows to zero again, after a sync of gradients."""
        for name, row in self._fixed_rows("gradients").items():
            gradient = self.engine.parameters[name].grad
            if gradient is not None and not gradient.is_sparse:
                gradient[row].zero_()

    @contextmanager
    def kept(self) -> Iterator[None]:
        """After the block, in which syncs of parameters run, the rows and their anchors have the values from before it."""
        rows = self._fixed_rows("parameters")
        parameters = self.engine.inner.parameters
        kept = {name: local(parameters[name].data)[row].clone() for name, row in rows.items()}
        yield
        if not kept:
            return
        with torch.no_grad():
            for name, value in kept.items():
                local(parameters[name].data)[rows[name]] = value
            for lane in lanes_of(runner for runner in self.engine.runners if not runner.packed):
                for field in lane.lane.fields:
                    if lane.anchor is not None and field.name in kept:
                        field.of(lane.anchor)[rows[field.name]].copy_(kept[field.name])

    def close(self) -> None:
        """Remove the hooks."""
        for hook in self._hooks.values():
            hook.remove()
        self._hooks.clear()
        self._trained.clear()


def _first_row(table: Any, name: str) -> int:
    """Return the row of a table with which this rank's shard begins."""
    if len(local(table)) == len(table):
        return 0
    if table.device_mesh.ndim > 1:
        raise RefusalError(
            f"{name!r} is split along several axes, and the plan would move its row padding_idx; freeze it"
        )
    rank: int = table.device_mesh.get_local_rank()
    return rank * -(-len(table) // int(table.device_mesh.size()))
