"""Train each setting to its job's target with ``dopt.compare``, and store the steps. They hold for every link."""

from __future__ import annotations

import functools
import math
import time
import warnings
from dataclasses import dataclass

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.same_loss.jobs import JOBS, Data, Job, Module
from benchmarks.support import whole_runs
from benchmarks.support.search import best_rate
from lightning_dopt.comparison import TuningWarning

FILE = tables.RESULTS / "same_loss.json"
TUNING_SEED = 0
SEEDS = (1, 2, 3)


@dataclass(frozen=True)
class Setting:
    """A method with one value of each option.

    Attributes:
        method: Name of the method with its options.
        plan: Takes its steps.
        accumulated: Passes in an optimizer step. They are trained as one larger batch.
        is_linear: Whether only the mean gradient matters, so that two ranks can take the samples of all machines.
        has_lr_of_ddp: Whether it takes the learning rate of DDP, without a search.
    """

    method: str
    plan: dopt.Plan
    accumulated: int = 1
    is_linear: bool = False
    has_lr_of_ddp: bool = False

    @property
    def name(self) -> str:
        """The key of its results."""
        return self.method if self.accumulated == 1 else f"{self.method}, {self.accumulated} passes"


def train(job: Job, setting: Setting, lr: float, seed: int, most_steps: float) -> tuple[float, list[float]]:
    """Return the steps to the target, which are infinite if it is missed, and the loss of each validation."""
    interval = validation_interval(job, setting)
    validations = math.ceil(most_steps / interval)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", TuningWarning)
        result = dopt.compare(
            functools.partial(Module, job),
            Data(job, setting.accumulated),
            {setting.name: setting.plan},
            ranks=2 if setting.is_linear else job.machines,
            lr=[lr],
            seeds=[seed],
            steps=validations * interval,
            validations=validations,
            target=job.target,
            target_in="steps",
            average_weights=True,
            link=dopt.Link(),  # without a known speed, the transport is that of real ranks
            trainer={"gradient_clip_val": 1.0, "use_distributed_sampler": False},
            progress=False,
        )
    (trial,) = result.trials
    return round(result.score_of(trial), 1), [round(point["loss"], 4) for point in trial.curve]


def validation_interval(job: Job, setting: Setting) -> int:
    """Return the steps between two validations. Larger batches need fewer steps, so they are validated more often."""
    return math.ceil(job.validate_every / math.sqrt(setting.accumulated))


def search(job: Job, setting: Setting) -> dict[float, float]:
    """Return the steps with each learning rate that was tried. A run ends once it is behind the best one."""
    tried: dict[float, float] = {}

    def steps_at(lr: float) -> float:
        tried[lr], _ = train(job, setting, lr, TUNING_SEED, min([job.most_steps, *tried.values()]))
        return tried[lr]

    best_rate(steps_at, job.lr if setting.accumulated == 1 else 2 * job.lr)
    return tried


def measure(name: str, setting: Setting) -> None:
    """Choose the learning rate of a setting on a job, run it with the other seeds, and store the result."""
    began = time.process_time()
    job = JOBS[name]
    if setting.has_lr_of_ddp:
        tried = {}
        lr = whole_runs.read(FILE)[f"{name}: ddp"]["lr"]
    else:
        tried = search(job, setting)
        lr = min(tried, key=tried.__getitem__)
    steps, losses = zip(*(train(job, setting, lr, seed, job.most_steps) for seed in SEEDS), strict=True)
    key = f"{name}: {setting.name}"
    whole_runs.keep(FILE, {key: {"lr": lr, "steps": steps, "tried": tried, "losses": losses}})
    print(f"{key}: {steps} steps at lr={lr:g} ({time.process_time() - began:.0f} s)", flush=True)
