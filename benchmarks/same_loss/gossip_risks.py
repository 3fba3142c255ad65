"""``python -m benchmarks.same_loss.gossip_risks``: the final loss of ``fast_gossip`` where it might do harm, beside ``gossip``.

A user who changes only the name keeps the learning rate, so both methods have the same. Stored runs are not repeated.
"""

from __future__ import annotations

import functools
import math
import warnings
from dataclasses import dataclass
from typing import Any

import torch
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.same_loss import jobs
from benchmarks.same_loss.jobs import JOBS, MACHINES, WARMUP, Job
from benchmarks.support import whole_runs
from benchmarks.support.published import SIMULATED

FILE = tables.RESULTS / "gossip_risks.json"
METHODS = {"gossip": dopt.plans.gossip(order="awc"), "fast_gossip": dopt.plans.fast_gossip(order="awc")}


@dataclass(frozen=True)
class Risk:
    """A job with a cosine decay to zero. With ``own_classes``, each machine draws from a quarter of the sorted samples."""

    job: Job
    lr: float
    steps: int = 240
    sgd: bool = False
    own_classes: bool = False


RISKS = {
    "Llama at a tenth of the rate": Risk(JOBS["llama"], 4e-4),
    "ConvNet with SGD": Risk(JOBS["convnet"], 0.1, sgd=True),
    "ConvNet with own classes": Risk(JOBS["convnet"], 4e-3, own_classes=True),
    "ConvNet with own classes and SGD": Risk(JOBS["convnet"], 0.1, sgd=True, own_classes=True),
}


class _Module(jobs.Module):
    def __init__(self, risk: Risk) -> None:
        super().__init__(risk.job, risk.lr)
        self.risk = risk

    def _share_of_rate(self, step: int) -> float:
        return min(1.0, (step + 1) / WARMUP) * (1 + math.cos(math.pi * step / self.risk.steps)) / 2

    def configure_optimizers(self) -> Any:
        (optimizer,), _ = super().configure_optimizers()
        if self.risk.sgd:
            optimizer = torch.optim.SGD(self.parameters(), self.lr, momentum=0.9)
        decay = torch.optim.lr_scheduler.LambdaLR(optimizer, self._share_of_rate)
        return [optimizer], [{"scheduler": decay, "interval": "step"}]


class _OwnClasses(jobs.Data):
    def train_dataloader(self) -> DataLoader:
        assert self.trainer is not None
        training, _ = self.job.data()
        own = training[1].argsort().chunk(MACHINES)[self.trainer.global_rank]
        return jobs._loader(training, own[torch.randint(len(own), (self.trainer.max_steps, self.job.batch_size))])


def train(risk: Risk, plan: dopt.Plan) -> dict[str, Any]:
    """Return the final validation loss, and whether the run has warned of different data."""
    data = (_OwnClasses if risk.own_classes else jobs.Data)(risk.job, 1)
    options = {"gradient_clip_val": 1.0, "use_distributed_sampler": False}
    with warnings.catch_warnings(record=True) as said:
        warnings.simplefilter("always")
        result = dopt.compare(
            functools.partial(_Module, risk),
            data,
            {"method": plan},
            ranks=MACHINES,
            seeds=[1],
            steps=risk.steps,
            validations=1,
            trainer=options,
            progress=False,
        )
    warns = any("different data" in str(each.message) for each in said)
    return {"loss": round(result.trials[0].curve[-1]["loss"], 4), "warns": warns}


def _cell(run: dict[str, Any]) -> str:
    return f"{run['loss']:.3f}" + (", with a warning" if run["warns"] else "")


def table() -> tables.Table:
    """The final validation losses of plain and fast gossip on four machines.

    The learning rate decays to zero, and both methods have the same one. A cell says if the run warned of different data.
    """
    runs = whole_runs.read(FILE)
    rows = [
        [title, risk.steps, f"{risk.lr:g}", *(_cell(runs[f"{title}: {name}"]) for name in METHODS)]
        for title, risk in RISKS.items()
    ]
    columns = ["job", "steps", "learning rate", *(f'`"{name}"`' for name in METHODS)]
    return tables.Table(columns, rows, "python -m benchmarks.same_loss.gossip_risks", SIMULATED, "one seed")


def main() -> None:
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for title, risk in RISKS.items():
        for name, plan in METHODS.items():
            key = f"{title}: {name}"
            if key not in whole_runs.read(FILE):
                run = train(risk, plan)
                whole_runs.keep(FILE, {key: run})
                print(f"{key}: {_cell(run)}", flush=True)
    print(table().markdown())


if __name__ == "__main__":
    main()
