"""The callbacks and schedulers that compare a metric with its earlier values."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator
from typing import Any, TypeAlias

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau

from lightning_dopt.lightning import EarlyStopping, ModelCheckpoint

State: TypeAlias = dict[str, Any]

_WORST = {"min": math.inf, "max": -math.inf}


def monitored(trainer: Any) -> set[str]:
    """Return the names that any callback or scheduler has as its ``monitor``."""
    readers = [*trainer.callbacks, *trainer.lr_scheduler_configs]
    return {name for name in map(_monitor_of, readers) if isinstance(name, str)}


def _monitor_of(reader: Any) -> Any:
    """The ``LastCheckpoint`` of the recipes names its metric ``best``."""
    best = getattr(reader, "best", None) if isinstance(reader, ModelCheckpoint) else None
    return getattr(reader, "monitor", None) or best


class KeptScores:
    """Gives the monitors a state for each number of datasets, since only scores on the same data can be compared."""

    def __init__(self) -> None:
        self._states: dict[int, dict[int, State]] = {}

    def of(self, monitor: Any) -> dict[int, State]:
        """Return the states that a monitor does not have at present, by their datasets."""
        return self._states.setdefault(id(monitor), {})

    def switch(self, trainer: Any, names: Collection[str], before: int, now: int) -> None:
        """Let the monitors of these metrics continue with their scores on ``now`` datasets. No checkpoint is deleted."""
        for monitor, first in _first_states(trainer, names):
            kept = self.of(monitor)
            present = {name: getattr(monitor, name) for name in first}
            files = {*present.get("best_k_models", ()), present.get("best_model_path") or ""}
            # With a fixed file name, a later checkpoint has replaced the one that a kept state names.
            for datasets, state in list(kept.items()):
                if state.get("best_model_path") in files:
                    del kept[datasets]
            kept[before] = present
            vars(monitor).update(kept.pop(now, first))


def _first_states(trainer: Any, names: Collection[str]) -> Iterator[tuple[Any, State]]:
    for callback in trainer.callbacks:
        if isinstance(callback, EarlyStopping) and callback.monitor in names:
            yield callback, {"best_score": torch.tensor(_WORST[callback.mode]), "wait_count": 0}
        elif isinstance(callback, ModelCheckpoint) and _monitor_of(callback) in names:
            best: State = {"best_k_models": {}, "best_model_path": "", "best_model_score": None}
            yield callback, best | {"kth_best_model_path": "", "kth_value": torch.tensor(_WORST[callback.mode])}
    for config in trainer.lr_scheduler_configs:
        # With manual optimization a scheduler has no monitor.
        if isinstance(config.scheduler, ReduceLROnPlateau) and config.monitor in (None, *names):
            yield config.scheduler, {"best": _WORST[config.scheduler.mode], "num_bad_epochs": 0}
