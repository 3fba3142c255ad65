"""The private parts of Lightning's logging and of torchmetrics that merging needs."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torchmetrics import Metric

from lightning_dopt._utils.patch import patched, wrap

STOPPING_CHECK = "_run_early_stopping_check"
"""The method in which ``EarlyStopping`` counts a score."""


class Logged:
    """A value that a validation logs for the whole epoch."""

    def __init__(self, results: Any, result: Any) -> None:
        self._result = result
        meta = result.meta
        self.names: tuple[str, str] = results._forked_name(result, on_step=False)
        """Its names in ``callback_metrics``, without and with ``_epoch``."""
        self.name = self.names[0]
        self.is_from_batches: bool = "_step" in meta.fx or "_batch_" in meta.fx
        self.metric: Metric | None = None if result.is_tensor else result.value
        self.reduction: str = meta.reduce_fx.__name__
        self.is_synced: bool = meta.sync.should and not meta.sync.rank_zero_only
        """Whether DDP would reduce it over all ranks."""
        if self.metric is not None:
            self.is_synced = self.metric.sync_on_compute

    @property
    def cached(self) -> Tensor | None:
        """The value that Lightning reports, once it has been computed."""
        return self._result._computed

    def sums(self) -> tuple[Any, float]:
        """Return this rank's value and its weight. The value of a mean is the weighted sum. Collective for a metric."""
        result = self._result
        if self.metric is not None:
            return result.compute(), 1.0
        if self.reduction == "mean":
            return result.value, float(result.cumulated_batch_size)
        return result.value, 1.0

    def replace(self, value: float, like: Tensor) -> None:
        """Let Lightning report this value."""
        self._result._computed = torch.full_like(like, value)


def logged(trainer: Any) -> list[Logged]:
    """Return the values of the present validation loader, or those of the hooks after all loaders."""
    results = trainer._evaluation_loop._results
    return [Logged(results, result) for _, result in results.valid_items() if result.meta.on_epoch]


def loader_index(trainer: Any) -> int | None:
    """Return the index of the present validation loader; ``None`` if there is one loader, or after the last."""
    return trainer._evaluation_loop._results.dataloader_idx


def logged_in_training(trainer: Any, monitored: set[str]) -> set[str]:
    """Return the names that training logs with ``sync_dist`` or as torchmetrics, or that are monitored."""
    results = trainer.fit_loop.epoch_loop._results
    values = [Logged(results, result) for result in results.values()]
    return {value.name for value in values if value.is_synced or not monitored.isdisjoint(value.names)}


def before_reduction(stack: ExitStack, trainer: Any, call: Callable[[], None]) -> None:
    """Call a function on all ranks before Lightning reduces the values of a validation."""

    def always(original: Callable[[], Any]) -> Any:
        call()
        return original()

    # One rank alone may read callback_metrics, unless that makes Lightning itself communicate.
    def on_reading(original: Callable[[bool], Any], on_step: bool) -> Any:
        if not on_step and any(value.is_synced and value.cached is None for value in logged(trainer)):
            call()
        return original(on_step)

    wrap(stack, trainer._logger_connector, "update_eval_epoch_metrics", always)
    wrap(stack, trainer._logger_connector, "on_epoch_end", always)
    wrap(stack, trainer._evaluation_loop._results, "metrics", on_reading)


def after_validation(stack: ExitStack, trainer: Any, call: Callable[[], None]) -> None:
    """Call a function after the last hook of a validation."""

    def on_run_end(original: Callable[[], Any]) -> Any:
        outputs = original()
        call()
        return outputs

    wrap(stack, trainer._evaluation_loop, "on_run_end", on_run_end)


def replace_sync(stack: ExitStack, sync: Callable[[Metric], bool]) -> None:
    """Let a function merge the states of each metric that is computed. If it returns false, torchmetrics does so."""
    original = Metric.sync

    def with_replacement(metric: Metric, *args: Any, **kwargs: Any) -> None:
        within_machine = metric._sync_dist

        def sync_dist(*args: Any, **kwargs: Any) -> None:
            if not sync(metric):
                within_machine(*args, **kwargs)

        with patched(metric, _sync_dist=sync_dist):
            original(metric, *args, **kwargs)

    # The class is patched, since hooks may create, copy or pickle metrics.
    stack.enter_context(patched(Metric, sync=with_replacement))


def reductions(metric: Metric) -> dict[str, Any]:
    """Return the function that merges each state of a metric, or ``None``, by the name of the state."""
    return metric._reductions


def first_state(metric: Metric, name: str) -> Any:
    """Return the value that a state of a metric has after a reset."""
    return metric._defaults[name]


def forget_result(metric: Metric) -> None:
    """Make the next ``compute`` merge the states again."""
    metric._computed = None
