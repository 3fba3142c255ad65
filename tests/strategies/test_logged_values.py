"""Values with ``sync_dist=True`` are DDP's, whenever and however they are written or read."""

import csv
import re
from datetime import timedelta

import pytest
import torch.distributed as dist
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

import lightning_dopt as dopt
from lightning_dopt.errors import RefusalError
from lightning_dopt.strategies.base import strategy as base_strategy
from lightning_dopt.strategies.base import time_limits
from tests.support.clock import virtual_time
from tests.support.trainer_tools import Regressor, on_ranks, regression, trainer


class Logs(Regressor):
    """Its values depend on the rank and the batch, but not on the weights."""

    def __init__(self, reads_batches):
        super().__init__()
        self.reads_batches = reads_batches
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
        if self.reads_batches:
            self.look("batch")

    def on_validation_end(self):
        self.look("validation")

    def on_train_epoch_end(self):
        self.look("epoch")

    def look(self, where):
        self.seen[where].append(of_module(self.trainer.callback_metrics))


def of_module(row):
    return {name: float(value) for name, value in row.items() if value != "" and not re.match("comm|consensus", name)}


def run(strategy, folder, options, reads_batches=False):
    module = Logs(reads_batches)
    saver = ModelCheckpoint(folder, "{step}-{mean}", every_n_train_steps=6, save_top_k=-1)
    options = {"logger": CSVLogger(folder, "", ""), "callbacks": [saver], "log_every_n_steps": 5} | options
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
@pytest.mark.parametrize("reads_batches", [False, True])
def test_all_that_is_written_or_read_is_exact(options, reads_batches, tmp_path):
    def job(_):
        strategies = ["ddp", "slow_link", "adaptive_ddp"]
        return [run(strategy, tmp_path / str(k), options, reads_batches) for k, strategy in enumerate(strategies)]

    (control, by_rounds, by_steps), (_, of_other_rank, _) = on_ranks(job, timeout=200)
    assert by_steps == control
    assert by_rounds == control
    assert by_rounds == of_other_rank


class Counts(Regressor):
    """Logs numbers with the mean ``2 * step``, and runs a function after each batch."""

    def __init__(self, after_batch=lambda module: None, logs=lambda module: ("a", "b")):
        super().__init__()
        self.after_batch = after_batch
        self.logs = logs
        self.seen = {}

    def training_step(self, batch, index):
        for name in self.logs(self):
            self.log(name, float((self.global_step + 1) * (2 * self.global_rank + 1)), sync_dist=True, prog_bar=True)
        return self.loss(batch)

    def on_train_batch_end(self, *_):
        self.after_batch(self)


def fit(module, strategy=None, **options):
    """Return the Trainer, and the last line of the fit."""
    lines = []
    made = trainer(strategy or dopt.DiLoCoStrategy(4), **{"max_steps": 40, "limit_val_batches": 0} | options)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(base_strategy, "rank_zero_info", lines.append)
        made.fit(module, regression(320))
    return made, lines[-1]


def rows_in(folder, name):
    dist.barrier()
    rows = csv.DictReader((folder / "metrics.csv").read_text().splitlines())
    return {int(row["step"]) + 1: float(row[name]) for row in rows if row.get(name)}


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("strategy", ["slow_link", "fast_gossip", "adaptive_ddp"])
def test_a_late_read_on_one_rank_gets_the_mean_of_its_step(strategy):
    def read(module):
        made = module.trainer
        if module.global_step == 1:
            module.kept = made.callback_metrics
        if module.global_step == 23 and module.global_rank == 1:
            module.seen["kept"] = float(module.kept["a"]) + 2  # Lightning fills it after the hooks
            module.seen["bar"] = made.progress_bar_callback.get_metrics(made, module)["a"]
            dictionaries = (made.callback_metrics, made.logged_metrics, made.progress_bar_metrics)
            module.seen["read"] = [(type(each), float(each["a"])) for each in dictionaries]

    def job(_):
        module = Counts(read)
        fit(module, strategy, max_steps=24, enable_progress_bar=True)
        return module.seen

    assert on_ranks(job) == [{}, {"kept": 46, "bar": 46, "read": [(dict, 46)] * 3}]


@pytest.mark.slow
@pytest.mark.smoke
def test_the_last_line_names_an_option_that_keeps_only_the_rows(tmp_path):
    def read(module):
        made = module.trainer
        for metrics in (made.callback_metrics, made.logged_metrics, made.progress_bar_metrics):
            if "a" in metrics:
                module.seen.setdefault(module.global_step, []).append(float(metrics["a"]))

    def job(_):
        option = 'sync_dist="logged"'
        assert option in fit(Counts(), max_steps=4)[1]
        assert option not in fit(Counts(logs=lambda _: ()), max_steps=4)[1]
        module = Counts(read)
        strategy = dopt.DiLoCoStrategy(4, sync_dist="logged")
        assert option not in fit(module, strategy, logger=CSVLogger(tmp_path, "", ""), log_every_n_steps=15)[1]
        return module.seen, rows_in(tmp_path, "a")

    assert on_ranks(job) == [({15: [30] * 3, 30: [60] * 3}, {15: 30, 30: 60})] * 2


@pytest.mark.slow
@pytest.mark.smoke
def test_the_values_of_steps_are_matched_by_name():
    class Orders(Regressor):
        def training_step(self, batch, index):
            scores = [{"cat": 1.0, "dog": 5.0, "hen": 4.0}, {"dog": 7.0, "cow": 9.0, "cat": 3.0}][self.global_rank]
            self.log_dict(scores, sync_dist=True)
            return self.loss(batch)

    def job(_):
        return [
            of_module(fit(Orders(), name, max_steps=3)[0].callback_metrics) for name in ("slow_link", "adaptive_ddp")
        ]

    assert on_ranks(job) == [[{"cat": 2, "dog": 6, "hen": 4}] * 2, [{"cat": 2, "dog": 6, "cow": 9}] * 2]


@pytest.mark.slow
def test_a_value_that_one_rank_adds_is_not_mixed_with_the_next_step():
    def job(rank):
        with pytest.raises(RefusalError, match="rank 1 has logged more values than rank 0 in batch 0"):
            fit(Counts(logs=lambda _: "ab"[: 1 + rank]), dopt.DiLoCoStrategy(20))

    on_ranks(job)


@pytest.mark.slow
@pytest.mark.smoke
@pytest.mark.parametrize("strategy", ["slow_link", "adaptive_ddp"])
def test_the_values_of_epochs_are_matched_by_name(strategy):
    class PerClass(Regressor):
        def training_step(self, batch, index):
            if self.global_rank == 1:
                self.log("rare", 3.0, sync_dist=True, on_step=False, on_epoch=True)
            return self.loss(batch)

        def validation_step(self, batch, index):
            scores = [{"cat": 1.0, "dog": 5.0}, {"dog": 7.0, "cow": 9.0, "cat": 3.0}][self.global_rank]
            self.log_dict(scores, sync_dist=True)

    def job(_):
        made = trainer(strategy, max_epochs=2)
        made.fit(PerClass(), regression(), regression(16))
        return of_module(made.callback_metrics)

    assert on_ranks(job) == [{"cat": 2, "dog": 6}, {"cat": 2, "dog": 6, "cow": 9, "rare": 3}]


@pytest.mark.slow
@pytest.mark.smoke
def test_one_rank_may_ask_to_stop_and_no_row_has_an_old_value(tmp_path):
    class Stops(Counts):
        def on_train_epoch_end(self):
            self.trainer.should_stop = self.trainer.strategy.broadcast(self.trainer.should_stop)

    def stop(module):
        module.trainer.should_stop = module.global_step >= 13 and module.global_rank in ranks

    def job(_):
        logger = CSVLogger(tmp_path / str(len(ranks)), "", "")
        made, _ = fit(Stops(stop), logger=logger, log_every_n_steps=15, max_steps=99, min_epochs=2 - len(ranks))
        return made.global_step, rows_in(tmp_path / str(len(ranks)), "a")

    ranks = [0]
    assert on_ranks(job) == [(40, {step: 2 * step for step in range(13, 41)})] * 2
    ranks = [0, 1]
    assert on_ranks(job) == [(13, {13: 26})] * 2


@pytest.mark.slow
@pytest.mark.parametrize(
    "strategy", [pytest.param("slow_link", marks=pytest.mark.smoke), "compressed_ddp", "async_gossip"]
)
def test_the_clock_of_rank_0_decides_when_to_validate(strategy):
    if not hasattr(trainer("auto", 1), "_val_check_time_interval"):
        pytest.skip("since Lightning 2.5.6")

    class Timed(Regressor):
        def on_train_batch_start(self, *_):
            self.trainer._last_val_time -= 1000 * (1 + 2 * self.global_rank)  # the clocks differ

        def on_validation_start(self):
            self.validated.append(self.global_step)

    def job(_):
        module = Timed()
        module.validated = []
        with virtual_time(time_limits) as clock:
            module.on_train_batch_end = lambda *_: clock.sleep(1000)
            made = trainer(strategy, max_steps=20, val_check_interval=timedelta(seconds=6500))
            made.fit(module, regression(96), regression(8))
        return module.validated

    assert on_ranks(job) == [[7, 14]] * 2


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
