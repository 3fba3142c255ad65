"""Folders of replicas go with checkpoints that are deleted, and stay while any file may need them."""

import gzip
import lzma
import os
import shutil
import zipfile
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO

import lightning_dopt as dopt
from lightning_dopt.checkpoints import orphans, replica_files, whole_files
from lightning_dopt.checkpoints.rank_store import RankStore
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, trainer


class Store:
    """The store of a single rank, which saves its step."""

    def __init__(self, io=None):
        self.io = io or whole_files.WholeFiles()
        self.store = RankStore(
            SimpleNamespace(global_rank=0, node_rank=0, world_size=1, interrupted=False, checkpoint_io=self.io)
        )

    def save(self, path, step):
        save = self.store.write(path, step, {"step": step})
        self.store.commit(save, lambda: self.io.save_checkpoint({"replicas": save.tag}, path))
        return save.tag

    def remove(self, path):
        self.store.remove(path, lambda: whole_files.remove(path), now=False)


@pytest.fixture
def store(tmp_path, monkeypatch):
    (tmp_path / "away").mkdir()
    monkeypatch.chdir(tmp_path)
    return Store()


def kept_steps():
    return sorted(int(save.name[5:].partition("-")[0]) for save in Path().glob("*.replicas/step=*"))


def compress(opener, suffix):
    def do(path):
        with opener(f"keep.ckpt{suffix}", "wb") as file:
            file.write(Path(path).read_bytes())

    return do


def zip_up(path):
    with zipfile.ZipFile("keep.ckpt.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.write(path)


WAYS_TO_KEEP = {
    "renamed": lambda path: os.rename(path, "keep.pt"),
    "copied": lambda path: shutil.copy(path, "keep.ckpt"),
    "half copied": lambda path: Path("keep.ckpt").write_bytes(Path(path).read_bytes()[:600]),
    "hard link": lambda path: os.link(path, "keep.ckpt"),
    "gzip": compress(gzip.open, ".gz"),
    "xz": compress(lzma.open, ".xz"),
    "zip": zip_up,
    "moved away": lambda path: os.rename(path, "away/keep.ckpt"),
}


@pytest.mark.parametrize("names", ["last.ckpt", "{}.ckpt"])
@pytest.mark.parametrize("way", WAYS_TO_KEEP)
def test_a_kept_file_keeps_its_replicas_and_no_others(way, names, store):
    for step in range(9):
        store.save(names.format(step), step)
        if step and names != "last.ckpt":
            store.remove(names.format(step - 1))
        if step == 1:
            WAYS_TO_KEEP[way](names.format(step))
    store.store.sweep()
    assert kept_steps() == [1, 8]


def test_all_files_may_be_away_at_once(store):
    for step in range(6):
        store.save(f"{step}.ckpt", step)
    for step in range(6):
        os.rename(f"{step}.ckpt", f"away/{step}.ckpt")
    for step in range(6, 12):
        store.save("last.ckpt", step)
    assert kept_steps() == [*range(6), 11]


@pytest.mark.parametrize("age", [0, 1, 3])
def test_a_library_that_deletes_fills_no_disk_and_costs_no_file_that_is_away(age, store):
    store.save("best.ckpt", 0)
    counts = []
    for step in range(1, 21):
        store.save(f"{step}.ckpt", step)
        if step > age:
            os.remove(f"{step - age}.ckpt")
        if step == 10:
            os.rename("best.ckpt", "away/best.ckpt")
        counts.append(len(kept_steps()))
    assert max(counts) <= age + orphans.GRACE + 2
    assert kept_steps() == [0, *range(20 - age, 21)]


def test_an_unreadable_file_keeps_the_saves_before_it_and_no_later_ones(store, monkeypatch):
    read = orphans._read

    def refuse_one(file):
        if file.endswith("keep.ckpt"):
            raise PermissionError(file)
        return read(file)

    monkeypatch.setattr(orphans, "_read", refuse_one)
    store.save("last.ckpt", 0)
    shutil.copy("last.ckpt", "keep.ckpt")
    for step in range(1, 9):
        store.save("last.ckpt", step)
    assert kept_steps() == [0, 8]


def test_a_resumed_run_deletes_what_it_replaces_and_what_was_cut_short(store):
    store.save("last.ckpt", 1)
    os.rename("last.ckpt", "away/last.ckpt")
    tag = store.save("last.ckpt", 2)
    store.store.write("last.ckpt", 3, {})
    Path(replica_files.folder("last.ckpt", Store().store.saves.new(4))).mkdir()
    resumed = Store()
    resumed.store.saves.continues(tag)
    resumed.save("last.ckpt", 5)
    assert kept_steps() == [1, 4, 5]


def test_a_later_run_may_use_and_drop_the_name_of_a_renamed_file(store):
    store.save("a.ckpt", 1)
    os.rename("a.ckpt", "keep.ckpt")
    later = Store()
    later.save("a.ckpt", 2)
    later.remove("a.ckpt")
    assert kept_steps() == [1]


def test_replacing_a_link_gives_up_nothing_of_its_target(store):
    store.save("best.ckpt", 1)
    os.symlink("best.ckpt", "last.ckpt")
    store.save("last.ckpt", 2)
    assert [save.parent.name for save in sorted(Path().glob("*.replicas/*"))] == [
        "best.ckpt.replicas",
        "last.ckpt.replicas",
    ]


@pytest.mark.parametrize("path", ["last.ckpt", "file://last.ckpt"])
def test_while_a_main_file_may_still_be_written_the_save_before_stays(path, store):
    store = Store(AsyncCheckpointIO(whole_files.WholeFiles()))
    for step in range(4):
        store.save(path, step)
        assert kept_steps() == [*range(max(0, step - 1), step + 1)]
    store.store.sweep()
    assert kept_steps() == [3]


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
    made = trainer(dopt.DiLoCoStrategy(3), 1, num_nodes=2, max_epochs=8, callbacks=list(callbacks), limit_val_batches=0)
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


@pytest.mark.slow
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
        assert sorted(folder.stem for folder in Path().glob("*.replicas")) == ["1.ckpt", "7.ckpt", "foreign.ckpt"]

    on_disks(job, tmp_path, disks)


@pytest.mark.slow
def test_saves_under_one_temporary_name_last_as_long_as_their_files(tmp_path):
    def job():
        whole = fit(Saves(".new.ckpt", lambda epoch: os.replace(".new.ckpt", "last.ckpt" if epoch else "first.ckpt")))
        assert fit(path="first.ckpt").equal(whole)
        assert sorted(name.partition("-")[0] for name in os.listdir(".new.ckpt.replicas")) == ["step=32", "step=4"]

    on_disks(job, tmp_path, 1)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_checkpoint_that_is_renamed_on_the_first_node_resumes_exactly_after_further_runs(tmp_path):
    class Rename(Callback):
        def on_train_epoch_start(self, made, _):
            if made.is_global_zero and made.current_epoch == 2:
                os.rename("last.ckpt", "keep.ckpt")
                os.rename("last.ckpt.replicas", "keep.ckpt.replicas")

    def job():
        whole = fit(Saves("last.ckpt", lambda _: None), Rename())
        assert fit(Saves("last.ckpt", lambda _: None), path="keep.ckpt").equal(whole)
        assert fit(path="keep.ckpt").equal(whole)

    on_disks(job, tmp_path, 2)


@pytest.mark.slow
@pytest.mark.smoke
def test_a_resumed_run_that_does_not_improve_keeps_the_best_file_behind_the_link(tmp_path):
    class Overfits(Regressor):
        def validation_step(self, batch, index):
            self.log("score", float(abs(self.global_step - 8)), sync_dist=True)

    def job(_):
        for epochs, path in ((2, None), (4, "last"), (4, tmp_path / "best.ckpt")):
            saver = ModelCheckpoint(tmp_path, "best", monitor="score", save_last="link")
            made = trainer(dopt.DiLoCoStrategy(3), max_epochs=epochs, callbacks=[saver])
            made.fit(Overfits(), regression(), regression(8), ckpt_path=path)

    on_ranks(job)
    assert torch.load(tmp_path / "best.ckpt")["global_step"] == 8
    assert [save.name[:7] for save in tmp_path.glob("best.ckpt.replicas/*")] == ["step=8-"]
