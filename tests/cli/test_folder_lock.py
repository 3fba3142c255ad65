"""A recipe's folder belongs to one run at a time, and has its last step after a signal."""

import os
import signal
import sys
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch.demos.boring_classes import BoringModel
from torch.utils.data import DataLoader

from tests.support.forked import Forked

pytestmark = pytest.mark.slow
FIT = [sys.executable, "-m", "lightning_dopt.cli", "fit", "--model", f"{__name__}.Task", "--trainer.max_steps", "2"]
FIT += ["--trainer.accelerator", "cpu", "--trainer.logger", "false", "--trainer.limit_val_batches", "0"]
FIT += ["--trainer.callbacks", "lightning_dopt.recipes.last_checkpoint.LastCheckpoint"]
FIT += ["--trainer.callbacks.dirpath", "runs/a/checkpoints"]


class Task(BoringModel):
    def on_train_batch_start(self, *_):
        if os.environ.get("DO") == "wait":
            os.fork()  # a process that outlives its rank
            Path("waiting").touch()
            time.sleep(1000)
        if os.environ["DO"].startswith("SIG"):
            batches = iter(DataLoader(range(9), num_workers=1))
            os.killpg(os.getpid(), getattr(signal, os.environ["DO"]))
            assert len(list(batches)) == 9


def fit(folder, *words, do=""):
    with (folder / "log").open("w") as log:
        return Forked([*FIT, *words], os.environ | {"DO": do}, folder, log, log, start_new_session=True)


@pytest.mark.parametrize("strategy", ["auto", "slow_link"])
def test_a_second_run_is_refused_until_the_first_is_killed(strategy, tmp_path):
    words = ["--trainer.strategy", strategy]
    first = fit(tmp_path, *words, do="wait")
    try:
        while not (tmp_path / "waiting").exists():
            assert first.poll() is None, (tmp_path / "log").read_text()
            time.sleep(0.02)
        assert fit(tmp_path, *words).wait()
        assert "--name" in (tmp_path / "log").read_text().splitlines()[-1]
        assert not list(tmp_path.rglob("*.ckpt"))
        assert fit(tmp_path, *words, "--name", "b").wait() == 0
        first.kill()
        first.wait()
        assert fit(tmp_path, *words).wait() == 0
    finally:
        os.killpg(first.pid, signal.SIGKILL)


@pytest.mark.parametrize(("name", "status"), [("SIGTERM", 143), ("SIGINT", 1)])
def test_a_stop_saves_and_is_no_success_under_lightnings_own_strategies(name, status, tmp_path):
    assert fit(tmp_path, do=name).wait() == status
    assert torch.load(tmp_path / "runs/a/checkpoints/last.ckpt")["global_step"] == 1
