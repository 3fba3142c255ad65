"""Keeps the padding rows of embeddings still under plans that move elements without a gradient."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from lightning_dopt._utils import user_code
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.engine import Engine
from lightning_dopt.engine.spreading import may_spread, spreader
from lightning_dopt.engine.sync_runner import lanes_of


class PaddingRows:
    """The rows ``padding_idx`` of a module's embeddings, unless their first gradient is not zero, as with a tied output layer.

    Those of sharded embeddings are not held; a warning says so.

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
        for name in self._rows["gradients"] | self._rows["parameters"]:
            if engine.parameters[name] is not module.get_parameter(name):
                self._drop(name)
                user_code.warn(f"{name!r} is sharded, and the plan moves its row padding_idx; mask padded tokens")
        engine.after_exchange = self._clear_gradients
        self._trained: dict[str, Tensor] = {}
        held = self._rows["gradients"] | self._rows["parameters"]
        self._hooks = {
            name: engine.parameters[name].register_hook(partial(self._note, name, row))  # type: ignore[no-untyped-call]
            for name, row in held.items()
        }

    def _add_moved_rows(self, rows: dict[str, int]) -> None:
        engine = self.engine
        for sync in engine.plan:
            slot = sync.what.slot
            if slot in self._rows and may_spread(sync) and spreader(engine.plan, sync, engine.world.size):
                self._rows[slot] |= {name: rows[name] for name in selected(sync, engine.parameters) if name in rows}

    def _drop(self, name: str) -> None:
        for rows in self._rows.values():
            rows.pop(name, None)

    def _note(self, name: str, row: int, gradient: Tensor) -> None:
        if not gradient.is_sparse:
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
        parameters = self.engine.parameters
        kept = {name: parameters[name].data[row].clone() for name, row in rows.items()}
        yield
        if not kept:
            return
        with torch.no_grad():
            for name, value in kept.items():
                parameters[name].data[rows[name]] = value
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
