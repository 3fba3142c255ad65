"""``dopt`` prints a refusal in one line, and lets any other error keep its traceback."""

from __future__ import annotations

import errno
import os
import pickle
import shlex
from pathlib import Path
from unittest import mock

import pytest
import torch.distributed as dist

from lightning_dopt import cli
from lightning_dopt.errors import Refusal, RefusalError, as_refusal
from tests.support.command import TASK

FIT = f"fit {TASK} --trainer.devices=1 --trainer.max_steps=1 --trainer.enable_progress_bar=false"
PLACES = {
    "checkpoints": ("lightning_dopt.checkpoints.whole_files.is_local", "--trainer.enable_checkpointing=true"),
    "sites": ("lightning_dopt.sites.layout._check_partition", "--trainer.strategy=./bucket"),
}
"""For each folder, a function in it, and the option with which a fit calls that."""


@pytest.fixture(autouse=True)
def _in_folder(monkeypatch: pytest.MonkeyPatch, tmp_path: Path):
    monkeypatch.setattr("sys.argv", ["dopt"])
    monkeypatch.chdir(tmp_path)
    with mock.patch.dict(os.environ):
        yield
    if dist.is_initialized():
        dist.destroy_process_group()


def refusal_of(line: str, capfd: pytest.CaptureFixture[str]) -> str:
    with pytest.raises(SystemExit) as end:
        cli.main(shlex.split(line))
    out, err = capfd.readouterr()
    assert end.value.code == 2
    assert "Traceback" not in out + err
    return err.splitlines()[-1]


@pytest.mark.slow
def test_an_os_error_in_a_save_is_taken_for_one_of_the_disk(capfd):
    function, option = PLACES["checkpoints"]
    with mock.patch(function, side_effect=OSError("the mount is gone")):
        assert "the mount is gone" in refusal_of(f"{FIT} {option}", capfd)


@pytest.mark.slow
@pytest.mark.parametrize(("folder", "kind"), [("checkpoints", ValueError), ("sites", ValueError), ("sites", OSError)])
def test_a_bug_in_a_fit_keeps_its_traceback(folder, kind):
    function, option = PLACES[folder]
    with mock.patch(function, side_effect=kind("a bug")), pytest.raises(kind, match="a bug") as caught:
        cli.main(shlex.split(f"{FIT} {option}"))
    assert not isinstance(caught.value, Refusal)
    assert any(f"lightning_dopt/{folder}/" in str(entry.path) for entry in caught.traceback)


@pytest.mark.slow
@pytest.mark.parametrize("kind", [ValueError, OSError])
@pytest.mark.parametrize("folder", PLACES)
def test_a_refusal_from_the_same_place_is_one_line(folder, kind, capfd):
    function, option = PLACES[folder]
    with mock.patch(function, side_effect=as_refusal(kind("take\nanother"))):
        assert refusal_of(f"{FIT} {option}", capfd) == "dopt fit: take another"


@pytest.mark.slow
@pytest.mark.parametrize("command", ["fit", "validate", "test", "predict"])
@pytest.mark.parametrize(
    "variables",
    [
        "TORCHELASTIC_RUN_ID=test WORLD_SIZE=2 LOCAL_WORLD_SIZE=2 RANK=0 LOCAL_RANK=0",
        "SLURM_NTASKS=2 SLURM_NTASKS_PER_NODE=2 SLURM_JOB_NAME=test SLURM_PROCID=0 SLURM_LOCALID=0 SLURM_NODEID=0",
    ],
    ids=["torchrun", "slurm"],
)
def test_other_devices_than_the_launchers_are_one_line(command, variables, capfd):
    os.environ.update(each.split("=") for each in variables.split())
    line = refusal_of(f"{command} {TASK} --trainer.strategy=diloco --trainer.devices=3", capfd)
    assert line.startswith(f"dopt {command}: You set `devices=3`")


@pytest.mark.parametrize("kind", [ValueError, TypeError])
def test_a_bug_in_another_command_keeps_its_traceback(kind):
    with (
        mock.patch("lightning_dopt.cli.topology._title", side_effect=kind("a bug")),
        pytest.raises(kind, match="a bug"),
    ):
        cli.main(["topology", "ring", "-n", "4"])


@pytest.mark.parametrize(
    "error",
    [
        ValueError("no"),
        TimeoutError("late"),
        OSError(errno.ENOSPC, "full"),
        OSError(errno.ENOENT, "missing", "a.ckpt"),
        OSError(errno.EACCES, "denied", "a.part", None, "a.ckpt"),
    ],
    ids=repr,
)
def test_a_refusal_is_still_the_error_that_it_was(error):
    refusal = as_refusal(error)
    assert as_refusal(refusal) is refusal
    assert not isinstance(error, Refusal)
    for each in (refusal, pickle.loads(pickle.dumps(refusal))):
        assert isinstance(each, Refusal)
        assert isinstance(each, type(error))
        assert isinstance(each, RefusalError) is isinstance(error, ValueError)
        assert str(each) == str(error)
        for name in ("errno", "filename", "filename2"):
            assert getattr(each, name, None) == getattr(error, name, None)
