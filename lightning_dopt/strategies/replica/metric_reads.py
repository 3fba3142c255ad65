"""Notices which logged values are read during training, since only those must be reduced in every step."""

from __future__ import annotations

import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

from typing_extensions import override

from lightning_dopt._utils import user_code
from lightning_dopt.lightning import EarlyStopping, ModelCheckpoint

_BARS = tuple(
    f"{package}.callbacks.progress" for package in ("lightning.pytorch", "pytorch_lightning", "lightning_dopt")
)
"""The modules that only show values, so that an old one does no harm."""


class WatchedMetrics(dict[str, Any]):
    """Takes the place of ``callback_metrics`` and its kin, and reports the names of the values that are taken from it."""

    on_read: Callable[[Iterable[str]], None] | None = None

    def _note(self, names: Iterable[str]) -> None:
        if self.on_read is None:
            return
        reader = sys._getframe(2).f_globals.get("__name__", "")
        if not reader.startswith(_BARS):
            self.on_read(names)

    @override
    def __getitem__(self, name: str) -> Any:
        self._note([name])
        return super().__getitem__(name)

    @override
    def get(self, name: str, default: Any = None) -> Any:
        """Return a value, or the default."""
        self._note([name])
        return super().get(name, default)

    @override
    def pop(self, name: str, *default: Any) -> Any:
        """Remove a value and return it."""
        self._note([name])
        return super().pop(name, *default)

    @override
    def items(self) -> Any:
        """Return all names with their values."""
        self._note(self)
        return super().items()

    @override
    def values(self) -> Any:
        """Return all values."""
        self._note(self)
        return super().values()

    @override
    def __iter__(self) -> Iterator[str]:
        # Without this method, dict(metrics) and {**metrics} would bypass __getitem__.
        return super().__iter__()

    @override
    def __repr__(self) -> str:
        self._note(self)
        return super().__repr__()

    @override
    def __reduce__(self) -> tuple[Any, ...]:
        """Let copies and files hold an ``OrderedDict``, which ``torch.load`` accepts with ``weights_only``."""
        return OrderedDict, (), None, None, iter(self.items())


class MetricReads:
    """Collects the first reads of values that would wait for their reduction."""

    def __init__(self) -> None:
        self.waiting: dict[str, bool] = {}
        """The names to watch, each with whether its value is an old one now."""
        self._reads: dict[str, user_code.SourceLine | None] = {}
        self._old: set[str] = set()

    def watched(self, metrics: dict[str, Any]) -> WatchedMetrics:
        """Return a copy of a dictionary that reports its reads to this object."""
        copy = WatchedMetrics(metrics)
        copy.on_read = self._on_read
        return copy

    def _on_read(self, names: Iterable[str]) -> None:
        for name in self.waiting.keys() & names:
            if name not in self._reads:
                self._reads[name] = user_code.caller()
            if self.waiting[name]:
                self._old.add(name)

    @property
    def has_news(self) -> bool:
        """Whether :meth:`take` has something to return."""
        return bool(self._reads)

    def take(self) -> list[tuple[str, bool, tuple[str, int] | None]]:
        """Return as plain data each name that was read since the last call, whether its value was old, and the line."""
        reads, self._reads = self._reads, {}
        old, self._old = self._old, set()
        return [(name, name in old, line and (line.file, line.number)) for name, line in reads.items()]


def monitored_in_steps(trainer: Any) -> set[str]:
    """Return the names that a scheduler or a callback announces to read, unless it does so only when they are exact."""
    readers = [config for config in trainer.lr_scheduler_configs if config.interval == "step"]
    for callback in trainer.callbacks:
        hook = type(callback).on_train_batch_end
        known = [kind for kind in (ModelCheckpoint, EarlyStopping) if isinstance(callback, kind)]
        if not any(hook is kind.on_train_batch_end for kind in known):
            readers.append(callback)
    monitors = [getattr(reader, "monitor", None) for reader in readers]
    return {name for name in monitors if isinstance(name, str)}
