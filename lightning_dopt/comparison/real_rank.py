"""One real rank of a comparison: a fit with Lightning's Trainer, which reports its curve."""

from __future__ import annotations

import copy
import logging
import math
import os
import signal
import sys
import traceback
import warnings
from dataclasses import dataclass
from functools import partial
from typing import Any, NoReturn

import torch
from torch.optim.lr_scheduler import ReduceLROnPlateau
from typing_extensions import override

from lightning_dopt._utils.patch import ignore, patch, patched
from lightning_dopt._utils.random import key
from lightning_dopt.comm import SyncError
from lightning_dopt.comparison.costs import Costs
from lightning_dopt.comparison.task import BATCH, EPOCH, TEST, VALIDATION, Job, seed_all, test_loader
from lightning_dopt.data.module import replica_of
from lightning_dopt.errors import Refusal, RefusalError
from lightning_dopt.lightning import Callback, MisconfigurationException, Trainer, fabric
from lightning_dopt.strategies import ReplicaStrategy
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.base.measured import metrics_of

FIXED: dict[str, Any] = {
    "num_nodes": 1,
    "max_epochs": -1,
    "min_epochs": None,
    "min_steps": None,
    "max_time": None,
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "num_sanity_val_steps": 0,
    "check_val_every_n_epoch": None,
    "val_check_interval": sys.maxsize,
}
RESERVED = (*FIXED, "strategy", "devices", "max_steps")
"""The options of the Trainer that a comparison sets."""


@dataclass(frozen=True)
class Outcome:
    """The one message of a rank."""

    points: dict[int, dict[str, float]]
    warnings: list[str]
    error: Exception | None


def fit(job: Job, rank: int, port: int, pipe: Any) -> None:
    """Train in a new process, and send the :class:`Outcome`."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent ends its ranks
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), LOCAL_RANK=str(rank), NODE_RANK="0")
    os.environ.pop("PL_GLOBAL_SEED", None)  # with which Lightning would replace the seed of this run
    torch.set_num_threads(1)  # a fork cannot use the threads of its parent
    logging.disable(logging.INFO)
    with warnings.catch_warnings(record=True) as caught:
        warnings.filterwarnings("ignore", module=r"(pytorch_)?lightning(_fabric)?\.")
        recorder = Recorder(job, pipe, caught)
        try:
            trainer = _trainer(job, recorder)
            module, data = job.task.make(job.lr, job.seed)
            patch(module, configure_optimizers=partial(_with_epochs, trainer, module.configure_optimizers))
            trainer.fit(module, datamodule=data)
            if job.task.test:
                recorder.test(trainer)
        except Exception as error:
            recorder.report(error)
        else:
            recorder.report(None)


def _with_epochs(trainer: Any, configure_optimizers: Any) -> Any:
    """Give the Trainer the epochs of its budget, before a scheduler asks for them."""
    loop = trainer.fit_loop
    loop.setup_data()
    if math.isinf(trainer.num_training_batches):
        with patched(type(trainer), max_epochs=property(_refuse_epochs), estimated_stepping_batches=trainer.max_steps):
            return configure_optimizers()
    steps = math.ceil(trainer.num_training_batches / trainer.accumulate_grad_batches)
    loop.max_epochs = math.ceil(trainer.max_steps / max(1, steps))
    return configure_optimizers()


def _refuse_epochs(trainer: Trainer) -> NoReturn:
    raise RefusalError("trainer.max_epochs: a stream has no epochs; let the schedule follow trainer.max_steps")


def _trainer(job: Job, recorder: Recorder) -> Trainer:
    options = {"accelerator": "cpu", **job.task.trainer, **FIXED}
    options["callbacks"] = [recorder, *_listed(job.callback), *_listed(options.get("callbacks"))]
    # Within a job of a cluster, Lightning would take its ranks for ours.
    options["plugins"] = [fabric.plugins.environments.LightningEnvironment(), *_listed(options.get("plugins"))]
    # The task divides the training data. Each rank validates all samples, so that no padding changes the metric.
    options["use_distributed_sampler"] = False
    return Trainer(strategy=job.strategy, devices=job.task.ranks, max_steps=job.steps, **options)


def _listed(given: Any) -> list[Any]:
    if given is None:
        return []
    return given if isinstance(given, list) else [given]


class Recorder(Callback):
    """Seeds a rank, starts its validations, and collects its points."""

    def __init__(self, job: Job, pipe: Any, caught: list[warnings.WarningMessage]) -> None:
        self.job = job
        self.pipe = pipe
        self.caught = caught
        self.points: dict[int, dict[str, float]] = {}
        self._due = job.validated_steps
        self._is_for_scheduler = False
        """Whether the next validation serves only a scheduler. It may lie within a round, so the curve omits it."""
        self._costs: Costs | None = None
        self._clock: Any = None
        self._time: dict[str, float] = {}
        self._replica = 0
        self._weights: dict[str, Any] = {}
        self._of_training: set[str] = set()
        self._validated: set[str] = set()

    @override
    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        strategy = trainer.strategy
        self._replica, _ = replica_of(trainer)
        torch.manual_seed(key(self.job.seed, self._replica))  # for accelerators
        if getattr(strategy, "evaluate", None) == "local":
            for metric in metrics_of(pl_module, "compare").values():
                metric.distributed_available_fn = bool  # each rank has a score of its own
        if isinstance(strategy, BaseStrategy):
            engine = strategy.engine if isinstance(strategy, ReplicaStrategy) else None
            self._costs = Costs(self.job, strategy.ledger, engine)
            self._clock = None if engine is None else engine.world.clock

    @override
    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        seed_all(self.job.seed, EPOCH, self._replica, trainer.current_epoch)

    @override
    def on_train_epoch_end(self, trainer: Any, pl_module: Any) -> None:
        # With manual optimization, not every batch is a step.
        if trainer.current_epoch + 1 == trainer.max_epochs and trainer.global_step < self.job.steps:
            trainer.fit_loop.max_epochs += 1

    @override
    def on_train_batch_start(self, trainer: Any, pl_module: Any, batch: Any, batch_idx: int) -> None:
        seed_all(self.job.seed, BATCH, self._replica, trainer.current_epoch, batch_idx)
        if self._time:
            # A validation since the last batch takes no virtual time.
            self._clock.load_state_dict(self._time)

    @override
    def on_train_batch_end(self, trainer: Any, pl_module: Any, outputs: Any, batch: Any, batch_idx: int) -> None:
        step = trainer.global_step
        if step and step not in self.points:
            self.points[step] = {"step": step} if self._costs is None else self._costs.after(step)
        if self._clock is not None:
            self._time = self._clock.state_dict()
        self._of_training |= set(trainer.callback_metrics) - self._validated
        # Lightning's interval counts batches, and need not end at the last step.
        reached = {due for due in self._due if due <= step}
        self._due -= reached
        self._is_for_scheduler = not reached and self._scheduler_needs_metric(trainer, batch_idx)
        trainer.val_check_batch = 1 if reached or self._is_for_scheduler else sys.maxsize

    def _scheduler_needs_metric(self, trainer: Any, batch_idx: int) -> bool:
        """Return whether a scheduler reads a validation after this batch. It would take an old one for a plateau."""
        for config in trainer.lr_scheduler_configs:
            follows_metric = config.reduce_on_plateau or isinstance(config.scheduler, ReduceLROnPlateau)
            if config.interval == "step":
                is_due = (batch_idx + 1) % config.frequency == 0
            else:
                is_due = trainer.is_last_batch and (trainer.current_epoch + 1) % config.frequency == 0
            if follows_metric and is_due and config.monitor not in self._of_training:
                return True
        return False

    @override
    def on_validation_start(self, trainer: Any, pl_module: Any) -> None:
        seed_all(self.job.seed, VALIDATION)
        if self._weights and trainer.state.fn != "fit":
            # Any earlier, the strategy's setup would replace them by those of rank 0.
            pl_module.load_state_dict(self._weights)

    @override
    def on_validation_end(self, trainer: Any, pl_module: Any) -> None:
        logged = {name: value for name, value in trainer.callback_metrics.items() if name not in self._of_training}
        metrics = {name: float(value) for name, value in logged.items() if not name.startswith(("comm/", "consensus/"))}
        self._validated.update(metrics)
        if trainer.state.fn != "fit":
            metrics = {TEST + name: value for name, value in metrics.items()}
        elif self._is_for_scheduler and not trainer.should_stop:
            return
        elif self.job.task.test and isinstance(trainer.strategy, ReplicaStrategy):
            self._weights = copy.deepcopy(pl_module.state_dict())
        self.points[trainer.global_step] = metrics | self.points[trainer.global_step]

    def test(self, trainer: Any) -> None:
        """Measure the model of the last validation on the test data."""
        module = trainer.lightning_module
        loader = test_loader(trainer, self.job.seed)
        with patched(module, setup=ignore):  # it could create the layers again
            trainer.validate(module, loader, verbose=False)

    @override
    def on_exception(self, trainer: Any, pl_module: Any, exception: BaseException) -> None:
        # The cause must arrive before the errors of the ranks that lose this one.
        self.report(exception)

    def report(self, error: BaseException | None) -> None:
        """Send the outcome, unless that has happened."""
        if self.pipe.closed:
            return
        messages = [str(warning.message) for warning in self.caught]
        self.pipe.send(Outcome(self.points, messages, None if error is None else _portable(error)))
        self.pipe.close()


def _portable(error: BaseException) -> Exception:
    """Return an error that can be pickled. A bug keeps its traceback as text."""
    for kind in (FloatingPointError, SyncError):
        if isinstance(error, kind):
            return kind(str(error))
    if isinstance(error, Refusal | MisconfigurationException):
        return RefusalError(str(error))
    return RuntimeError(f"a rank has failed:\n{''.join(traceback.format_exception(error))}")
