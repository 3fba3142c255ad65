"""Folders of replicas go with checkpoints that a library deletes, and stay with those that it renames."""

import os
from pathlib import Path

import pytest
from lightning.pytorch import Callback

import lightning_dopt as dopt
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer

pytestmark = pytest.mark.slow


class Saves(Callback):
    def __init__(self, name, tidy):
        self.name = name
        self.tidy = tidy

    def on_train_epoch_end(self, made, _):
        made.save_checkpoint(self.name.format(made.current_epoch))
        if made.is_global_zero:
            self.tidy(made.current_epoch)


def fit(*callbacks, path=None):
    module = Regressor()
    made = trainer(dopt.DiLoCoStrategy(3), 1, num_nodes=2, max_epochs=6, callbacks=list(callbacks), limit_val_batches=0)
    made.fit(module, regression(), ckpt_path=path)
    return flat(module)


def on_disks(job, folder, disks):
    def in_folder(rank):
        os.environ.update(NODE_RANK=str(rank), LOCAL_RANK="0")
        own = folder / str(rank % disks)
        own.mkdir(exist_ok=True)
        os.chdir(own)
        job()

    on_ranks(in_folder, timeout=200)


@pytest.mark.parametrize("disks", [1, pytest.param(2, marks=pytest.mark.smoke)])
def test_only_the_newest_a_renamed_and_a_foreign_save_stay(disks, tmp_path):
    def tidy(epoch):
        if epoch == 1:
            os.rename("1.ckpt", "best.pt")
        else:
            os.remove(f"{epoch}.ckpt")

    def job():
        Path("foreign.ckpt.replicas/step=1-0123abcd").mkdir(parents=True, exist_ok=True)
        whole = fit(Saves("{}.ckpt", tidy))
        assert fit(path="best.pt").equal(whole)
        assert sorted(folder.stem for folder in Path().glob("*.replicas")) == ["1.ckpt", "5.ckpt", "foreign.ckpt"]

    on_disks(job, tmp_path, disks)


def test_saves_under_one_temporary_name_last_as_long_as_their_files(tmp_path):
    def job():
        whole = fit(Saves(".new.ckpt", lambda epoch: os.replace(".new.ckpt", "last.ckpt" if epoch else "first.ckpt")))
        assert fit(path="first.ckpt").equal(whole)
        assert sorted(name.partition("-")[0] for name in os.listdir(".new.ckpt.replicas")) == ["step=24", "step=4"]

    on_disks(job, tmp_path, 1)
