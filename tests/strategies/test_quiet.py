"""A strategy is a guest in the user's project: it adds no rows to the log, no checkpoints to a folder, and few lines."""

import csv
import logging
import multiprocessing
import warnings
from collections import Counter

import pytest
from lightning.pytorch import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger, Logger
from torch import nn
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from tests.loops.jobs import said
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, adam, on_ranks, regression, trainer

pytestmark = pytest.mark.slow

NAMES = ["gossip", "compressed_ddp", "slow_link"]
OURS = ("comm/", "consensus/")


class Rows(Logger):
    name = "rows"
    version = 0

    def __init__(self):
        super().__init__()
        self.rows = []

    def log_hyperparams(self, *args, **kwargs): ...

    def log_metrics(self, metrics, step=None):
        self.rows.append((step, dict(metrics)))


class Logs(Regressor):
    def __init__(self, **options):
        super().__init__()
        self.options = options

    def training_step(self, *args):
        loss = super().training_step(*args)
        if self.options:
            self.log("loss", loss, **self.options)
        return loss


def fitted(strategy, logs, **options):
    """Return the Trainer after four epochs of four steps."""
    made = trainer(strategy, **{"max_epochs": 4, "logger": Rows(), "log_every_n_steps": 2} | options)
    made.fit(Logs(**logs), regression(), regression(8))
    return made


def without_ours(rows):
    return [(step, {name for name in row if not name.startswith(OURS)}) for step, row in rows]


HABITS = {
    "epochs": ({"on_step": False, "on_epoch": True}, {}),
    "steps and epochs": ({"on_step": True, "on_epoch": True}, {}),
    "rare steps": ({"on_step": True}, {"log_every_n_steps": 7, "limit_val_batches": 0}),
    "rare validations": ({}, {"check_val_every_n_epoch": 2}),
    "early validations": ({}, {"val_check_interval": 2, "log_every_n_steps": 50}),
}


@pytest.mark.parametrize("habit", HABITS)
def test_the_log_has_the_rows_of_ddp_and_our_numbers_once_in_each_step(habit):
    logs, options = HABITS[habit]
    control, *others = on_ranks(lambda _: [fitted(name, logs, **options).logger.rows for name in ["ddp", *NAMES]])[0]
    steps = sorted({step for step, _ in control})
    for rows in others:
        assert without_ours(rows) == without_ours(control)
        assert [step for step, row in rows if "comm/stall_s" in row] == steps
        assert all("comm/bytes" in row for _, row in rows if "val_loss" in row)
        lengths = Counter(name for _, row in rows for name in row if name.startswith(OURS))
        if logs.get("on_step"):
            del lengths["consensus/distance"]  # it begins with the validations
        assert set(lengths.values()) == {len(steps)}, lengths


def test_our_numbers_have_rows_if_the_module_logs_nothing():
    def job(rank):
        made = fitted("gossip", {}, limit_val_batches=0)
        return made.logger.rows, made.strategy.ledger.total

    rows, total = on_ranks(job)[0]
    assert [step for step, _ in rows] == [*range(1, 16, 2), 16]
    assert [row["comm/bytes"] for _, row in rows[:-1]] == [4 * 49 * steps for steps in range(2, 17, 2)]
    assert rows[-1][1]["comm/total_bytes"] == total


def test_a_logger_of_lightning_ends_with_all_bytes(tmp_path):
    def job(rank):
        return fitted("gossip", {"on_step": True}, logger=CSVLogger(tmp_path, "", "")).strategy.ledger.total

    total, _ = on_ranks(job)
    *_, last = csv.DictReader((tmp_path / "metrics.csv").read_text().splitlines())
    assert float(last["comm/total_bytes"]) == total


def test_a_hosted_machine_keeps_the_columns_equally_long(tmp_path):
    def script(machine):
        made = machine.trainer([], max_epochs=6, logger=Rows())
        made.fit(Logs(on_step=False, on_epoch=True), regression(16), regression(8))
        return dict(Counter(name for _, row in made.logger.rows for name in row if name != "epoch"))

    for run in hosted(script, tmp_path):
        assert {"comm/sites", "comm/bytes", "loss"} <= run.result.keys()
        assert len(set(run.result.values())) == 1, run.result


def test_our_numbers_pass_by_a_modules_own_log():
    class Renames(Regressor):
        def log(self, name, value, sync_dist):
            super().log(f"mine/{name}", value, sync_dist=sync_dist)

    def job(rank):
        made = trainer("gossip", max_epochs=1, logger=Rows())
        made.fit(Renames(), regression(), regression(8))
        return made.logger.rows

    ((_, row),) = on_ranks(job)[0]
    assert {"mine/val_loss", "comm/bytes"} <= row.keys()


@pytest.mark.parametrize("name", NAMES)
def test_a_barebones_trainer_blames_no_module_for_our_numbers(name, recwarn):
    Trainer(accelerator="cpu", devices=1, max_steps=4, strategy=name, barebones=True).fit(Logs(), regression())
    assert not [each for each in recwarn if "self.log()" in str(each.message)]


def test_one_option_turns_our_numbers_off():
    def job(rank):
        for kind in (dopt.GossipStrategy, dopt.CompressedDDPStrategy, dopt.SlowLinkStrategy, dopt.ZerothOrderStrategy):
            made = fitted(kind(log_metrics=False), {})
            assert {name for _, row in made.logger.rows for name in row} == {"val_loss", "epoch"}
            assert set(made.callback_metrics) == {"val_loss"}
            assert not made.progress_bar_metrics

    on_ranks(job)


@pytest.mark.parametrize("name", NAMES)
def test_a_healthy_fit_says_at_most_three_lines_and_leaves_one_checkpoint(name, tmp_path):
    def wide():
        return nn.Sequential(nn.Linear(4, 520), nn.Tanh(), nn.Linear(520, 520), nn.Tanh(), nn.Linear(520, 1))

    def lines_of(strategy, rank):
        made = trainer(strategy, max_epochs=3, callbacks=[ModelCheckpoint(tmp_path / strategy)])
        notices = []
        logger = logging.getLogger("lightning.pytorch.utilities.rank_zero")
        logger.setLevel(logging.INFO)
        logger.filters = [lambda record: notices.append(record.getMessage())]
        with said() as warned:
            made.fit(Regressor(wide, adam, seed=rank), regression(128), regression(8))
        return notices + warned

    control, lines = on_ranks(lambda rank: (lines_of("ddp", rank), lines_of(name, rank)))[0]
    ours = [line for line in lines if line not in control]
    assert 1 <= len(ours) <= 3, ours
    assert len(list((tmp_path / name).rglob("*.ckpt"))) == 1


def test_persistent_workers_are_warned_of_only_at_a_resume_and_in_the_users_file(tmp_path):
    def files_warned_of(epochs, path):
        multiprocessing.current_process().daemon = False  # so that this rank may start workers
        loader = DataLoader(regression().dataset, 4, num_workers=1, persistent_workers=True)
        made = trainer("gossip", max_epochs=epochs, callbacks=[ModelCheckpoint(tmp_path, "saved")])
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            made.fit(Regressor(), loader, ckpt_path=path)
        return [each.filename for each in caught if "persistent_workers=False" in str(each.message)]

    found = on_ranks(lambda _: (files_warned_of(1, None), files_warned_of(2, tmp_path / "saved.ckpt")))
    assert found[0] == ([], [__file__])
