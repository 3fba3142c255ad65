"""``dopt fit --track``: also log to TensorBoard, Weights & Biases or MLflow, into one run however often it is resumed."""

from __future__ import annotations

import os
from argparse import SUPPRESS, Namespace
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from importlib.util import find_spec
from typing import Any

from lightning_dopt.callbacks.run_status import RunStatus
from lightning_dopt.cli.parsers import one_line
from lightning_dopt.lightning import Callback, LightningModule, pytorch, rank_zero_info  # type: ignore[attr-defined]
from lightning_dopt.lightning._private import logged_step
from lightning_dopt.strategies.link import link_of
from lightning_dopt_command.errors import BadInputError

_PROJECT = "lightning_dopt"
_TAG = "dopt.run"
"""MLflow chooses the ids of its runs, so this tag finds one again."""


@dataclass(frozen=True)
class _Run:
    """A run as a tracker knows it."""

    group: str
    """The same on all machines, and after a resume."""
    name: str
    """The group, and in a hosted run the machine."""
    folder: str
    first_step: int
    hyperparameters: dict[str, Any]


def _tensorboard(run: _Run) -> Any:
    folder = os.path.join(run.folder, "tensorboard")
    logger = pytorch.loggers.TensorBoardLogger(
        folder,
        name="",
        version=run.name,
        default_hp_metric=False,
        purge_step=run.first_step,  # hides the steps that a killed run has logged after its checkpoint
        flush_secs=10,
    )
    logger.log_hyperparams(run.hyperparameters)
    rank_zero_info(f"Tracking as {run.name}; to see it: tensorboard --logdir {folder}")
    return logger


def _wandb(run: _Run) -> Any:
    logger = pytorch.loggers.WandbLogger(
        name=os.environ.get("WANDB_NAME", run.name),
        id=os.environ.get("WANDB_RUN_ID", run.name),
        project=os.environ.get("WANDB_PROJECT", _PROJECT),
        group=os.environ.get("WANDB_RUN_GROUP", run.group),
        save_dir=os.environ.get("WANDB_DIR", run.folder),
    )
    logger.log_hyperparams(run.hyperparameters)
    return logger


def _mlflow(run: _Run) -> Any:
    from mlflow import MlflowClient

    address = os.environ.get("MLFLOW_TRACKING_URI")
    advice = ""
    if not address:
        address = f"sqlite:///{os.path.abspath(os.path.join(run.folder, 'mlflow.db'))}"
        advice = f"; to see it: mlflow ui --backend-store-uri {address}"
    name = os.environ.get("MLFLOW_EXPERIMENT_NAME", _PROJECT)
    client = MlflowClient(address)
    experiment = client.get_experiment_by_name(name)
    earlier = experiment and client.search_runs([experiment.experiment_id], f"tags.`{_TAG}` = '{run.name}'")
    if earlier:  # MLflow refuses other values for its parameters
        client.update_run(earlier[0].info.run_id, status="RUNNING")
        logger = pytorch.loggers.MLFlowLogger(name, tracking_uri=address, run_id=earlier[0].info.run_id)
    else:
        logger = pytorch.loggers.MLFlowLogger(name, run.name, address, tags={_TAG: run.name, "dopt.group": run.group})
        logger.log_hyperparams(run.hyperparameters)
    rank_zero_info(f"Tracking as {run.name}{advice}")
    return logger


_TRACKERS: dict[str, Callable[[_Run], Any]] = {"tensorboard": _tensorboard, "wandb": _wandb, "mlflow": _mlflow}
"""By the names of their packages."""


def add_track(parser: Any) -> None:
    """Add the option. Without a default it stays out of the configurations that do not use it."""
    parser.add_argument(
        "--track",
        choices=list(_TRACKERS),
        default=SUPPRESS,
        help="also log a fit to this tracker; a resumed run continues its curves",
    )


def require_package(tracker: str | None) -> None:
    """Raise :class:`BadInputError` if the package of a tracker is missing."""
    if tracker is not None and find_spec(tracker) is None:
        raise BadInputError(f"--track {tracker}: needs its package: pip install {tracker}")


class _Deferred(pytorch.loggers.Logger):
    """Keeps what is logged until the tracker's own logger exists."""

    def __init__(self) -> None:
        super().__init__()
        self.hyperparameters: dict[str, Any] = {}
        self.early: list[tuple[dict[str, float], int | None]] = []

    @property
    def name(self) -> str:
        return _PROJECT

    @property
    def version(self) -> str:
        return ""

    def log_hyperparams(self, params: dict[str, Any] | Namespace, *_: Any, **__: Any) -> None:
        self.hyperparameters |= vars(params) if isinstance(params, Namespace) else params

    def log_metrics(self, metrics: Mapping[str, float], step: int | None = None) -> None:
        self.early.append((dict(metrics), step))


class Tracking(Callback):
    """Adds a tracker behind the Trainer's loggers, so that the folders of logs and checkpoints stay where they are.

    The tracker's run opens at the first batch. Only then has a checkpoint or the host told which run this is.

    Args:
        tracker: The value of ``--track``.
        status: Knows the run, if it has fixed ranks.
    """

    def __init__(self, tracker: str, status: RunStatus) -> None:
        self._tracker, self._status = tracker, status
        self._deferred: _Deferred | None = None
        self._logger: Any = None

    def on_fit_start(self, trainer: Any, pl_module: LightningModule) -> None:
        """Begin to keep what is logged. All ranks need a logger, since logging may reduce metrics."""
        if not trainer.fast_dev_run:
            self._deferred = _Deferred()
            trainer.loggers = [*trainer.loggers, self._deferred]

    def on_train_batch_start(self, trainer: Any, pl_module: LightningModule, *_: Any) -> None:
        """Open the tracker's run.

        Raises:
            BadInputError: the tracker cannot be used, as without a login.
        """
        deferred, self._deferred = self._deferred, None
        if deferred is None:
            return
        logger = pytorch.loggers.logger.DummyLogger()
        if trainer.is_global_zero:
            try:
                logger = self._logger = _TRACKERS[self._tracker](self._run(trainer, deferred.hyperparameters))
            except Exception as error:  # each tracker has its own kinds
                raise BadInputError(f"--track {self._tracker}: {one_line(str(error))}") from error
        for metrics, step in deferred.early:
            # A machine that returns without a checkpoint has validated its untrained model again.
            if step is None or step >= logged_step(trainer):
                logger.log_metrics(metrics, step)
        trainer.loggers = [logger if each is deferred else each for each in trainer.loggers]

    def teardown(self, trainer: Any, pl_module: LightningModule, stage: str) -> None:
        """End a run of Weights & Biases. Lightning leaves that to the exit of Python, which a forked rank skips."""
        if self._tracker == "wandb" and self._logger is not None:
            self._logger.experiment.finish()

    def _run(self, trainer: Any, hyperparameters: dict[str, Any]) -> _Run:
        group = name = self._status.run
        link = link_of(trainer)
        if link is not None and link.names is not None:
            group, machine = link.names
            name = f"{group}-{machine}"
        return _Run(group, name, trainer.default_root_dir, logged_step(trainer), hyperparameters)
