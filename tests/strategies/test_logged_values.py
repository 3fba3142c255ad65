"""Values with ``sync_dist=True`` are DDP's wherever they are written or monitored, and equal on all ranks elsewhere."""

import csv
import re
from datetime import timedelta

import pytest
import torch.distributed as dist
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

import lightning_dopt as dopt
from lightning_dopt.strategies.replica import time_limits
from tests.support.clock import virtual_time
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer


class Logs(Regressor):
    """Its values depend on the rank and the batch, but not on the weights."""

    def __init__(self):
        super().__init__()
        self.batches = 0
        self.seen = {"batch": [], "validation": [], "epoch": []}

    @property
    def number(self):
        return float((self.batches + 1) * (2 * self.global_rank + 1))

    def training_step(self, batch, index):
        self.batches += 1
        self.log("both", self.number, on_epoch=True, prog_bar=True, sync_dist=True, batch_size=self.global_rank + 2)
        self.log("watched", -self.number, sync_dist=True)
        for operation in ("mean", "sum", "min", "max"):
            self.log(operation, self.number, reduce_fx=operation, sync_dist=True)
            self.log(f"{operation}s", self.number, reduce_fx=operation, sync_dist=True, on_step=False, on_epoch=True)
        if self.batches % 3 == 2:
            self.log("rare", self.number, sync_dist=True)
        return self.loss(batch)

    def validation_step(self, batch, index, dataloader_idx=0):
        self.log("val", self.number + index, sync_dist=True)

    def on_train_batch_end(self, *_):
        self.log("late", self.number, sync_dist=True)
        self.look("batch")

    def on_validation_end(self):
        self.look("validation")

    def on_train_epoch_end(self):
        self.look("epoch")

    def look(self, where):
        self.seen[where].append(of_module(self.trainer.callback_metrics))


class Watches(Callback):
    monitor = "watched"


def of_module(row):
    return {name: float(value) for name, value in row.items() if value != "" and not re.match("comm|consensus", name)}


def run(strategy, folder, options):
    module = Logs()
    saver = ModelCheckpoint(folder, "{step}-{mean}", every_n_train_steps=6, save_top_k=-1)
    options = {"logger": CSVLogger(folder, "", ""), "callbacks": [saver, Watches()], "log_every_n_steps": 5} | options
    made = trainer(strategy, max_epochs=2, val_check_interval=7, **options)
    made.fit(module, regression(104), [regression(16), regression(8)])
    dist.barrier()
    rows = [of_module(row) for row in csv.DictReader((folder / "metrics.csv").read_text().splitlines())]
    return module.seen | {
        "rows": [row for row in rows if "epoch" in row],
        "files": sorted(file.name for file in folder.glob("*.ckpt")),
        "final": [of_module(each) for each in (made.callback_metrics, made.logged_metrics, made.progress_bar_metrics)],
    }


@pytest.mark.slow
@pytest.mark.parametrize(
    "options", [pytest.param({}, marks=pytest.mark.smoke), {"accumulate_grad_batches": 2}, {"max_steps": 17}]
)
def test_all_that_is_written_or_monitored_is_exact(options, tmp_path):
    def job(_):
        strategies = ["ddp", "slow_link", dopt.SlowLinkStrategy(sync_dist="always")]
        return [run(strategy, tmp_path / str(k), options) for k, strategy in enumerate(strategies)]

    (control, deferred, always), (_, of_other_rank, _) = on_ranks(job, timeout=200)
    assert always == control
    assert deferred == of_other_rank
    steps, exact_steps = deferred.pop("batch"), control.pop("batch")
    assert deferred == control
    assert [step["watched"] for step in steps] == [step["watched"] for step in exact_steps]
    assert [step.keys() for step in steps] == [step.keys() for step in exact_steps]
    assert steps[2]["mean"] == exact_steps[0]["mean"] != exact_steps[2]["mean"]


@pytest.mark.slow
def test_names_may_depend_on_the_batch_of_a_rank():
    class Tasks(Regressor):
        def training_step(self, batch, index):
            self.log(f"task{index * self.global_rank % 3}", 1.0, sync_dist=True)
            return self.loss(batch)

    def job(_):
        made = trainer("gossip", max_epochs=2, log_every_n_steps=3, limit_val_batches=0)
        made.fit(Tasks(), regression())
        return set(of_module(made.callback_metrics).values())

    assert on_ranks(job) == [{1.0}, {1.0}]


def test_a_time_limit_is_met_at_its_batch_with_few_questions():
    limits = time_limits.TimeLimits()
    asked = []
    with virtual_time(time_limits) as clock:
        while not limits.is_up(limits, clock.now >= 1000, 1000 - clock.now, lambda own: asked.append(own) or own):
            clock.sleep(1.0)
    assert clock.now == 1000
    assert len(asked) < 25


@pytest.mark.slow
def test_ranks_stop_and_save_together_when_their_time_is_up(tmp_path):
    def job(_):
        saver = ModelCheckpoint(tmp_path, train_time_interval=timedelta(seconds=0))
        made = trainer("slow_link", max_time=timedelta(seconds=1), callbacks=[saver], limit_val_batches=0)
        made.fit(Regressor(), regression(4096))
        return made.global_step

    first, second = on_ranks(job)
    assert first == second
    assert [file.name for file in tmp_path.glob("*.ckpt")] == [f"epoch=0-step={first}.ckpt"]
