"""Measure a metric of ``validation_step`` at any time, without side effects."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

import torch
from torch import Tensor, nn
from torchmetrics import Metric

from lightning_dopt._utils.patch import kept_buffers, kept_modes, patched
from lightning_dopt._utils.random import forked_random
from lightning_dopt._utils.tensors import tensors
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import LightningModule, Trainer


def metrics_of(module: nn.Module, owner: str) -> dict[str, Metric]:
    """Return a module's objects of torchmetrics by name, for an ``owner`` that counts their updates or decides on their sync."""
    metrics = {name: part for name, part in module.named_modules() if isinstance(part, Metric)}
    if metrics and not hasattr(Metric, "update_count"):
        raise RefusalError(f"{owner}: needs torchmetrics 1.0 or later for the metric {min(metrics)!r}; upgrade it")
    return metrics


def measured(trainer: Trainer, module: LightningModule, metric: str, batches: int, owner: str) -> Tensor:
    """Run ``validation_step`` on this rank's validation data, and return the mean of what it logs as ``metric``.

    Training modes, buffers, random states and metric objects are restored, and nothing is logged.

    Args:
        trainer: The trainer, with validation data set up.
        module: The module.
        metric: A name that ``validation_step`` logs with ``self.log``.
        batches: Validation batches of each loader to use; 0 uses all.
        owner: Name of the callback, for errors.

    Raises:
        ValueError: there are no validation data, or ``validation_step`` does not log this name.
    """
    if not trainer.val_dataloaders:
        raise RefusalError(f"{owner}(metric={metric!r}): needs validation data")
    total = torch.zeros((), dtype=torch.float64)
    count = 0.0
    accumulated: Any = None
    with _captured(module) as logged:
        for loader_index, loader in enumerate(_loaders(trainer)):
            for batch_index, batch in enumerate(loader):
                if batches and batch_index >= batches:
                    break
                logged.clear()
                _step(trainer, batch, batch_index, loader_index)
                if metric not in logged:
                    raise RefusalError(
                        f"{owner}(metric={metric!r}): validation_step does not log this name; it logs {sorted(logged)}"
                    )
                value, size = logged[metric]
                if isinstance(value, Metric):  # it adds up the batches itself
                    accumulated = value
                    continue
                if size is None:
                    size = _batch_size(batch)
                total += size * torch.as_tensor(value).detach().double().cpu()
                count += size
    if accumulated is not None:
        with patched(accumulated, distributed_available_fn=lambda: False):  # of this rank alone
            return accumulated.compute().float().to(module.device)
    return (total / max(count, 1.0)).float().to(module.device)


def _batch_size(batch: Any) -> int:
    """Return the length of the first tensor in a batch that is no scalar, or 1."""
    return next((len(tensor) for tensor in tensors(batch) if tensor.dim()), 1)


def _step(trainer: Trainer, batch: Any, batch_index: int, loader_index: int) -> None:
    strategy = trainer.strategy
    batch = strategy.batch_to_device(batch, dataloader_idx=loader_index)
    arguments = [batch, batch_index]
    if len(_loaders(trainer)) != 1:
        arguments.append(loader_index)
    with torch.no_grad(), strategy.precision_plugin.val_step_context():
        strategy.validation_step(*arguments)


@contextmanager
def _captured(module: LightningModule) -> Iterator[dict[str, tuple[Any, int | None]]]:
    """Record values logged by ``module.log``, and restore metric objects, buffers and the random state afterwards."""
    logged: dict[str, tuple[Any, int | None]] = {}

    def log(name: str, value: Any, *args: Any, batch_size: int | None = None, **kwargs: Any) -> None:
        logged[name] = (value, batch_size)

    metrics = [(parent, name, child) for parent in module.modules() for name, child in _metrics(parent)]
    with ExitStack() as stack, kept_modes(module), forked_random(torch.device("cpu")):
        for parent, name, child in metrics:
            fresh = copy.deepcopy(child)
            fresh.reset()
            setattr(parent, name, fresh)
            stack.callback(setattr, parent, name, child)
        with kept_buffers(module), patched(module, log=log):
            module.eval()
            yield logged


def _metrics(parent: nn.Module) -> list[tuple[str, Metric]]:
    if isinstance(parent, Metric):  # a metric inside a metric is copied with it
        return []
    return [(name, child) for name, child in parent.named_children() if isinstance(child, Metric)]


def _loaders(trainer: Trainer) -> list[Any]:
    loaders = trainer.val_dataloaders
    if isinstance(loaders, (list, tuple)):
        return list(loaders)
    return [loaders]
