"""The part of Lightning's Trainer that a module sees on a simulated rank: a few attributes, ``self.log``, and its optimizer."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, NoReturn

from torch.optim import Optimizer
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torchmetrics import Metric

from lightning_dopt._utils.patch import patched
from lightning_dopt.comparison.limits import NeedsRealRanks
from lightning_dopt.comparison.task import Job
from lightning_dopt.lightning import LightningModule, pytorch  # type: ignore[attr-defined]
from lightning_dopt.strategies.base.measured import metrics_of
from lightning_dopt.strategies.base.written import updates_last


class SimulatedTrainer:
    """Stands in for ``self.trainer`` of a rank's module and data. Other attributes need real ranks.

    Args:
        job: The run.
        rank: The rank; ``None`` for data that all ranks will share, and that know no module.
        module: Its module.
        data: Its data module.
    """

    def __init__(self, job: Job, rank: int | None = None, module: Any = None, data: Any = None) -> None:
        task = job.task
        if rank is not None:
            self.global_rank = self.local_rank = rank
            self.is_global_zero = rank == 0
            self.distributed_sampler_kwargs = {"rank": rank, "num_replicas": task.ranks}
            self.lightning_module = module
            self.datamodule = data
        self.world_size = self.num_devices = task.ranks
        self.num_nodes = 1
        self.max_steps = self.estimated_stepping_batches = job.steps
        self.global_step = self.current_epoch = 0
        self.accumulate_grad_batches = task.trainer.get("accumulate_grad_batches", 1)
        self.gradient_clip_val = task.trainer.get("gradient_clip_val")
        self.gradient_clip_algorithm = task.trainer.get("gradient_clip_algorithm")
        self.sanity_checking = False
        self.logger = None
        self.owners: list[Any] = [each for each in (data, module) if each is not None]
        """The objects with hooks, in the order in which Lightning calls them. The first one has the loaders."""
        for owner in self.owners:
            owner.trainer = self

    def set_epochs(self, steps_per_epoch: int) -> None:
        """Turn the budget into epochs, once the loaders are known."""
        vars(self)["max_epochs"] = math.ceil(self.max_steps / steps_per_epoch)

    @contextmanager
    def for_all_ranks(self) -> Iterator[None]:
        """Within the block, this rank stands for all, so nothing may depend on its number."""
        hidden = {name: vars(self).pop(name) for name in ("global_rank", "local_rank", "is_global_zero")}
        try:
            yield
        finally:
            vars(self).update(hidden)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("__"):
            raise AttributeError(name)
        raise NeedsRealRanks(f"the module or its data use trainer.{name}")

    def __setattr__(self, name: str, value: Any) -> None:
        if "owners" in vars(self) and name not in ("global_step", "current_epoch"):
            raise NeedsRealRanks(f"the module or its data set trainer.{name}")
        super().__setattr__(name, value)


class Logged:
    """Takes the calls of ``self.log`` in one validation, and averages them by the sizes of the batches, as Lightning does."""

    def __init__(self, module: LightningModule) -> None:
        metrics = metrics_of(module, "compare").values()
        self._of_training = {id(metric): metric for metric in metrics if metric.update_called}
        self.batch: Any = None
        self._sums: dict[str, float] = defaultdict(float)
        self._samples: dict[str, int] = defaultdict(int)
        self._metrics: dict[str, Metric] = {}

    def call_hook(self, hook: Callable[[], None]) -> None:
        """Call a hook of the epoch, which has no batch."""

        def compute() -> NoReturn:
            raise NeedsRealRanks("a hook computes a metric with values from before this validation")

        self.batch = None
        with ExitStack() as stack:
            # Real ranks would join the values that each of them has collected.
            for metric in self._of_training.values():
                stack.enter_context(patched(metric, compute=compute))
            hook()
        self._of_training = {key: metric for key, metric in self._of_training.items() if metric.update_called}

    def log(self, name: str, value: Any, prog_bar: bool = False, *others: Any, **options: Any) -> None:
        """See ``LightningModule.log``."""
        is_mean = options.get("reduce_fx", "mean") == "mean" and options.get("on_epoch") is not False
        if others or options.get("on_step") or not is_mean:
            raise NeedsRealRanks(f"validation_step logs {name} in another way than as the mean of an epoch")
        if id(value) in self._of_training:
            raise NeedsRealRanks(f"training and validation share the metric {name}")
        if isinstance(value, Metric):
            self._metrics[name] = value
            return
        size = options.get("batch_size")
        if not size:
            size = 1 if self.batch is None else pytorch.utilities.data.extract_batch_size(self.batch)
        self._sums[name] += float(value) * size
        self._samples[name] += size

    def means(self) -> dict[str, float]:
        """Return the results, and reset the objects of torchmetrics."""
        found = {name: total / self._samples[name] for name, total in self._sums.items()}
        found |= {name: float(metric.compute()) for name, metric in self._metrics.items()}
        for metric in self._metrics.values():
            metric.reset()
        return found


@dataclass(frozen=True)
class Schedule:
    """A scheduler, and when it steps."""

    scheduler: Any
    interval: str
    frequency: int


def configured(module: LightningModule) -> tuple[Optimizer, list[Schedule]]:
    """Call ``configure_optimizers``, and read any of the forms that it may have for one optimizer."""
    given: Any = module.configure_optimizers()
    schedulers = []
    if isinstance(given, list | tuple) and len(given) == 2 and isinstance(given[0], list):
        given, schedulers = given
    if isinstance(given, list | tuple) and len(given) == 1:
        (given,) = given
    if isinstance(given, Mapping):
        schedulers = given.get("lr_scheduler", [])
        given = given.get("optimizer")
    if not isinstance(given, Optimizer):
        raise NeedsRealRanks("configure_optimizers does not return one optimizer")
    if not updates_last(given):
        raise NeedsRealRanks(f"the custom optimizer {type(given).__name__} may need a closure")
    if not isinstance(schedulers, list):
        schedulers = [schedulers]
    return given, [_schedule(each) for each in schedulers]


def _schedule(given: Any) -> Schedule:
    options = given if isinstance(given, Mapping) else {"scheduler": given}
    schedule = Schedule(options["scheduler"], options.get("interval", "epoch"), options.get("frequency", 1))
    follows_metric = isinstance(schedule.scheduler, ReduceLROnPlateau) or options.get("reduce_on_plateau")
    if follows_metric or schedule.interval not in ("step", "epoch"):
        raise NeedsRealRanks(f"{type(schedule.scheduler).__name__} follows neither steps nor epochs")
    return schedule
