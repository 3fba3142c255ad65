"""Under ``dopt fit``, trouble with a disk or a file is one line, and a bug keeps its traceback."""

from __future__ import annotations

import errno
import os
import traceback
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch.distributed as dist

from lightning_dopt.checkpoints import own_paths, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.cli.training import BadInputError, train
from lightning_dopt.errors import Refusal, RefusalError


@pytest.fixture(autouse=True)
def in_own_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    monkeypatch.chdir(tmp_path)
    yield
    if dist.is_initialized():
        dist.destroy_process_group()


def fit(*words: str, weights_only: bool = False) -> None:
    train(
        [
            "fit",
            "--model=lightning.pytorch.demos.boring_classes.BoringModel",
            "--trainer.strategy=local_sgd",
            "--trainer.accelerator=cpu",
            "--trainer.devices=1",
            "--trainer.max_steps=2",
            "--trainer.limit_val_batches=0",
            "--trainer.logger=false",
            "--trainer.callbacks=ModelCheckpoint",
            "--trainer.callbacks.dirpath=saved",
            "--trainer.callbacks.filename=a",
            f"--trainer.callbacks.save_weights_only={weights_only}",
            *words,
        ]
    )


def failing(error: Exception):
    def fail(*args, **options):
        raise error

    return fail


def second_of_two(report_of_first: str = "") -> Disks:
    ranks = SimpleNamespace(global_rank=1, node_rank=1, gather=lambda own: {0: (report_of_first, None), 1: own})
    return Disks(ranks, together=True)


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "full"), PermissionError("denied"), RefusalError("damaged")])
def test_the_error_of_a_disk_is_a_refusal_of_the_same_class(error: Exception) -> None:
    with pytest.raises(type(error), match=error.args[-1]) as raised:
        second_of_two().agreed("cannot write a.ckpt", failing(error))
    assert isinstance(raised.value, Refusal)


@pytest.mark.parametrize("kind", [OSError, RefusalError])
def test_the_other_ranks_refuse_too(kind: type[Exception]) -> None:
    with pytest.raises(kind, match="on node 0: full") as raised:
        second_of_two("cannot write a.ckpt on node 0: full").agreed("cannot write a.ckpt", dict, kind)
    assert isinstance(raised.value, Refusal)


def test_a_folder_with_other_files_is_refused() -> None:
    Path("a.ckpt").mkdir()
    Path("a.ckpt/notes.txt").touch()
    with pytest.raises(IsADirectoryError, match="has other files") as raised:
        whole_files.exchange("a.ckpt.part", "a.ckpt")
    assert isinstance(raised.value, Refusal)


@pytest.mark.slow
@pytest.mark.parametrize("weights_only", [False, True])
@pytest.mark.parametrize("number", [errno.ENOSPC, errno.EROFS])
def test_a_disk_that_fails_during_a_save_is_one_line(monkeypatch, number: int, weights_only: bool) -> None:
    monkeypatch.setattr(whole_files, "_write", failing(OSError(number, os.strerror(number))))
    with pytest.raises(BadInputError, match=os.strerror(number)):
        fit(weights_only=weights_only)


@pytest.mark.slow
def test_a_read_only_disk_is_one_line_before_training(monkeypatch) -> None:
    read_only = failing(OSError(errno.EROFS, "Read-only file system"))
    monkeypatch.setattr(own_paths, "tempfile", SimpleNamespace(TemporaryFile=read_only))
    with pytest.raises(BadInputError, match=r"cannot write checkpoints to .*Read-only"):
        fit()


@pytest.mark.slow
def test_a_damaged_file_of_a_rank_is_one_line() -> None:
    fit()
    (file,) = Path("saved").glob("a.ckpt.replicas/*/*.replica")
    file.write_bytes(file.read_bytes()[:200])
    with pytest.raises(BadInputError, match=file.name):
        fit("--ckpt_path=saved/a.ckpt")


@pytest.mark.slow
def test_a_missing_file_is_one_line() -> None:
    # Only the store looks for an address; the command line checks local paths itself.
    with pytest.raises(BadInputError, match="does not exist"):
        fit("--ckpt_path=memory://missing/a.ckpt")


@pytest.mark.slow
@pytest.mark.parametrize("weights_only", [False, True])
def test_a_bug_in_a_save_keeps_its_traceback(monkeypatch, weights_only: bool) -> None:
    bug = ValueError("too many values to unpack")
    monkeypatch.setattr(whole_files, "_write", failing(bug))
    with pytest.raises(ValueError, match="too many values") as raised:
        fit(weights_only=weights_only)
    assert raised.value is bug
    assert traceback.extract_tb(bug.__traceback__)[-1].name == "fail"


@pytest.mark.slow
@pytest.mark.parametrize("damage", [lambda data: data[:200], lambda data: b"", lambda data: b"some text"])
def test_a_damaged_main_file_is_one_line(damage) -> None:
    fit()
    file = Path("saved/a.ckpt")
    file.write_bytes(damage(file.read_bytes()))
    with pytest.raises(BadInputError, match=file.name):
        fit("--ckpt_path=saved/a.ckpt")
