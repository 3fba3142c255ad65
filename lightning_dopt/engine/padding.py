"""Keeps the padding rows of embeddings still under plans that move elements without a gradient."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

import torch
from torch import Tensor, nn

from lightning_dopt.engine.build import selected
from lightning_dopt.engine.engine import Engine
from lightning_dopt.engine.spreading import may_spread, spreader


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
        for sync in engine.plan if rows else ():
            if sync.what.slot in self._rows and may_spread(sync) and spreader(engine.plan, sync, engine.world.size):
                self._rows[sync.what.slot] |= {n: rows[n] for n in selected(sync, engine.parameters) if n in rows}
        for name in self._rows["gradients"] | self._rows["parameters"]:
            if engine.parameters[name] is not module.get_parameter(name):
                self._drop(name)
                warnings.warn(
                    f"{name!r} is sharded, and the plan moves its row padding_idx; mask padded tokens", stacklevel=1
                )
        self._trained: dict[str, Tensor] = {}
        held = self._rows["gradients"] | self._rows["parameters"]
        self._hooks = {
            name: engine.parameters[name].register_hook(partial(self._note, name, row))  # type: ignore[no-untyped-call]
            for name, row in held.items()
        }

    def _drop(self, name: str) -> None:
        for rows in self._rows.values():
            rows.pop(name, None)

    def _note(self, name: str, row: int, gradient: Tensor) -> None:
        if not gradient.is_sparse:
            self._trained[name] = gradient[row].any()  # read later: backward must not wait for the device

    def _held(self, slot: str) -> dict[str, int]:
        """The rows for a kind of sync. It waits for the device once."""
        while self._trained:
            name, trained = self._trained.popitem()
            self._hooks.pop(name).remove()
            if trained:
                self._drop(name)
        return self._rows[slot]

    def clear_gradients(self) -> None:
        """After a sync of gradients, give the rows none again."""
        for name, row in self._held("gradients").items():
            gradient = self.engine.parameters[name].grad
            if gradient is not None and not gradient.is_sparse:
                gradient[row].zero_()

    @contextmanager
    def kept(self) -> Iterator[None]:
        """After the block, in which syncs of parameters run, the rows and their anchors have the values from before it."""
        rows, parameters = self._held("parameters"), self.engine.parameters
        kept = {name: parameters[name].data[row].clone() for name, row in rows.items()}
        yield
        with torch.no_grad():
            for name, value in kept.items():
                parameters[name].data[rows[name]] = value
            for lane in (lane for runner in self.engine.runners if kept and not runner.packed for lane in runner.lanes):
                for field in lane.lane.fields:
                    if lane.anchor is not None and field.name in kept:
                        field.of(lane.anchor)[rows[field.name]].copy_(kept[field.name])

    def close(self) -> None:
        """Remove the hooks."""
        while self._hooks:
            self._hooks.popitem()[1].remove()
        self._trained.clear()
