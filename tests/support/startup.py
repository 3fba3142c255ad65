"""Save processor time that torch and Lightning spend in every step or in every forked process, without changing a result."""

from __future__ import annotations

import contextlib
import gc
import importlib
import os
import sys
import tempfile
import threading
import warnings
from functools import cache
from importlib import metadata
from typing import Any
from unittest import mock

import torch
import torch.distributed as dist
from lightning.fabric.plugins.environments import lightning as lightning_environment
from lightning.fabric.utilities import registry
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.trainer.connectors.logger_connector.result import _ResultMetric

from lightning_dopt import CompressedDDPStrategy, DiLoCoStrategy, SlowLinkStrategy
from lightning_dopt.lightning import _private
from lightning_dopt.strategies.hosted import foreign
from tests.support.clock import ignore_load
from tests.support.full import FULL
from tests.support.ports import free_port
from tests.support.trainer_tools import Regressor, regression, trainer

LAZY = (
    "sklearn.datasets",
    "torch.distributed.algorithms.ddp_comm_hooks",
    "torch.distributed.checkpoint.state_dict",
    "torch.distributed._tensor",
    "torch.distributed.fsdp",
    "torch.distributed.pipelining",
    "torch.distributed.tensor.debug",
    "torch.utils.serialization",
)
"""Modules that are imported on first use."""


def prepare_for_forks() -> None:
    """Set up the process that runs the tests, from which ranks and machines are forked."""
    if hasattr(os, "fork"):
        _keep_garbage_in_forks()
    with contextlib.suppress(AttributeError, OSError):  # more processes than cores: see lightning_dopt/comm/threads.py
        os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
    lightning_environment.find_free_network_port = free_port
    torch.set_num_threads(1)
    # Autograd counts devices at its first backward. Compilers register some, after which forks could not train.
    torch.zeros(1, requires_grad=True).sum().backward()
    # Under a launcher the import does this. Tests set a launcher's variables only after it.
    _private.before_each_fit(foreign.check_strategy)
    skip_idle_work()
    ignore_load()


def _keep_garbage_in_forks() -> None:
    """Only the parent can delete its process groups. Other hooks run in the child before ours, and must start no collection."""
    forking = threading.local()

    def pause() -> None:
        forking.collected = gc.isenabled()
        gc.disable()

    def resume() -> None:
        if forking.collected:
            gc.enable()

    os.register_at_fork(after_in_child=gc.freeze)
    os.register_at_fork(before=pause, after_in_parent=resume, after_in_child=resume)


def skip_idle_work() -> None:
    """Replace three functions of torch and Lightning, which saves a third of a tiny fit. ``FULL=1`` keeps them."""
    if FULL:
        return
    metadata.entry_points = registry.entry_points = cache(metadata.entry_points)  # searched by each Trainer
    _move_metrics_if_needed()
    _record_if_profiled()


def _move_metrics_if_needed() -> None:
    """Each call of ``self.log`` searches all attributes of a metric for tensors to move, which takes most of its time."""
    move = _ResultMetric.to

    def to(metric: _ResultMetric, *args: Any, **kwargs: Any) -> _ResultMetric:
        on_cpu = metric.is_tensor and metric.value.is_cpu and metric.value.grad_fn is None
        stays = on_cpu and args == (torch.device("cpu"),) and not kwargs
        return metric if stays else move(metric, *args, **kwargs)

    _ResultMetric.to = to


def _record_if_profiled() -> None:
    """Optimizers and data loaders label each step for the profiler, which takes as long as a small step of SGD."""
    label = torch.autograd.profiler.record_function
    enter, leave = label.__enter__, label.__exit__
    label.__enter__ = lambda self: enter(self) if torch.autograd.profiler._is_profiler_enabled else self
    label.__exit__ = lambda self, *error: leave(self, *error) if self.record is not None else None


def warm_up() -> None:
    """Import and run once what forked ranks would otherwise each do for the first time.

    It only saves time. A fault in the package must fail the tests that find it, not the collection.
    """
    try:
        _fit_once()
    except Exception as error:
        warnings.warn(f"the fit that warms up has failed, so tests take longer: {error!r}", stacklevel=2)
    finally:
        if dist.is_initialized():
            dist.destroy_process_group()


def _fit_once() -> None:
    for name in LAZY:
        with contextlib.suppress(ImportError):  # older versions of torch
            importlib.import_module(name)
    hook = mock.patch.object(sys, "excepthook", sys.excepthook)  # a process group puts the rank before errors
    with hook, mock.patch.dict(os.environ), warnings.catch_warnings(), tempfile.TemporaryDirectory() as folder:
        warnings.simplefilter("ignore")
        for strategy in (DiLoCoStrategy(3), SlowLinkStrategy(2), CompressedDDPStrategy()):
            saved = ModelCheckpoint(folder)
            trainer(strategy, 1, max_epochs=2, callbacks=[saved]).fit(Regressor(), regression(), regression())
            torch.load(saved.best_model_path, weights_only=True)
