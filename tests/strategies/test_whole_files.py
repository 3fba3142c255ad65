"""Checkpoint files are whole or not there, whatever happens while they are written, and damaged ones are refused."""

from __future__ import annotations

import errno
import os
from contextlib import nullcontext
from pathlib import Path
from threading import Event

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins import AsyncCheckpointIO, TorchCheckpointIO

from lightning_dopt import DiLoCoStrategy, PipelineStrategy, ShardedStrategy
from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.whole_files import WholeFiles, exchange, latest, replace
from tests.support.trainer_tools import Regressor, regression, trainer

STRATEGIES = [DiLoCoStrategy, lambda: PipelineStrategy(network="net"), ShardedStrategy]


def test_the_old_file_stays_until_the_new_one_is_whole(tmp_path: Path) -> None:
    path = tmp_path / "last.ckpt"
    WholeFiles().save_checkpoint({"step": 1}, path)
    before = path.read_bytes()

    def write(part: str) -> None:
        Path(part).write_bytes(b"half")
        assert path.read_bytes() == before
        assert Path(part).parent == tmp_path  # another file system cannot be renamed from
        raise OSError("no space left")

    with pytest.raises(OSError, match="no space"):
        replace(path, write)
    assert os.listdir(tmp_path) == ["last.ckpt"]
    assert WholeFiles().load_checkpoint(path) == {"step": 1}


def test_a_write_replaces_a_link_and_follows_linked_folders(tmp_path: Path) -> None:
    io = WholeFiles()
    io.save_checkpoint({"step": 1}, tmp_path / "disk" / "best.ckpt")
    (tmp_path / "saved").symlink_to(tmp_path / "disk")
    (tmp_path / "disk" / "last.ckpt").symlink_to("best.ckpt")
    io.save_checkpoint({"step": 2}, tmp_path / "saved" / "last.ckpt")
    assert (tmp_path / "saved").is_symlink()
    assert [io.load_checkpoint(tmp_path / "disk" / name)["step"] for name in ("best.ckpt", "last.ckpt")] == [1, 2]


@pytest.mark.parametrize("can_swap", [True, False])
@pytest.mark.parametrize("is_folder", [True, False])
def test_shards_replace_a_link_and_not_the_folder_behind_it(can_swap, is_folder, tmp_path: Path, monkeypatch) -> None:
    if not can_swap:
        monkeypatch.setattr(whole_files, "_swap", lambda *_: False)
    new = tmp_path / "last.ckpt.part" / "meta.pt" if is_folder else tmp_path / "last.ckpt.part"
    for file, text in ((tmp_path / "best.ckpt" / "meta.pt", "best"), (new, "last")):
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
    (tmp_path / "last.ckpt").symlink_to("best.ckpt")
    whole_files.exchange(str(tmp_path / "last.ckpt.part"), tmp_path / "last.ckpt")
    assert sorted(os.listdir(tmp_path)) == ["best.ckpt", "last.ckpt"]
    assert (tmp_path / "best.ckpt" / "meta.pt").read_text() == "best"
    assert (tmp_path / ("last.ckpt/meta.pt" if is_folder else "last.ckpt")).read_text() == "last"


def test_a_full_disk_is_called_by_its_name(tmp_path: Path) -> None:
    class Full:
        def __reduce__(self) -> object:
            raise OSError(28, "No space left on device")

    def save() -> None:
        WholeFiles().save_checkpoint({"weights": Full()}, tmp_path / "a.ckpt")

    with pytest.raises(OSError, match="No space left on device"):
        save()
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize(
    ("damage", "said"),
    [
        (lambda data, at: data[:at] + bytes([data[at] ^ 0x40]) + data[at + 1 :], "has changed since it was written"),
        (lambda data, at: data[:at], "its end is missing"),
        (lambda data, at: b"", "it is empty"),
    ],
)
def test_damaged_files_are_refused(tmp_path: Path, damage: object, said: str) -> None:
    path, weight = tmp_path / "a.ckpt", torch.randn(1000)
    WholeFiles().save_checkpoint({"weight": weight}, path)
    data = path.read_bytes()
    path.write_bytes(damage(data, data.index(weight.numpy().tobytes()) + 3))  # type: ignore[operator]
    with pytest.raises(ValueError, match=said):
        WholeFiles().load_checkpoint(path, weights_only=True)


@pytest.mark.parametrize("swaps", [True, False])
def test_folders_take_each_others_place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, swaps: bool) -> None:
    path, part = tmp_path / "last.ckpt", tmp_path / "last.ckpt.part"
    if not swaps:
        monkeypatch.setattr("lightning_dopt.checkpoints.whole_files._swap", lambda one, other: False)
    for text in ("old", "new"):
        part.mkdir()
        (part / "meta.pt").write_text(text)
        exchange(str(part), path)
        assert (path / "meta.pt").read_text() == text
        assert os.listdir(tmp_path) == ["last.ckpt"]
    os.replace(path, tmp_path / "last.ckpt.before")  # killed between two names
    assert (Path(latest(path)) / "meta.pt").read_text() == "new"


def test_a_folder_with_other_files_is_not_replaced(tmp_path: Path) -> None:
    (tmp_path / "thesis").mkdir()
    (tmp_path / "thesis" / "chapter1").write_text("years of work")
    (tmp_path / "part").mkdir()
    with pytest.raises(IsADirectoryError, match="chapter1"):
        exchange(str(tmp_path / "part"), tmp_path / "thesis")
    assert (tmp_path / "thesis" / "chapter1").exists()


@pytest.mark.parametrize("made", STRATEGIES)
def test_every_strategy_writes_so_unless_the_user_chooses(made: type[DiLoCoStrategy]) -> None:
    assert type(made().checkpoint_io) is WholeFiles
    for given, inner in (
        (AsyncCheckpointIO(), WholeFiles),
        (AsyncCheckpointIO(TorchCheckpointIO()), TorchCheckpointIO),
    ):
        strategy = made()
        strategy.checkpoint_io = given
        assert strategy.checkpoint_io is given
        assert type(given.checkpoint_io) is inner


def test_a_file_gets_its_folder_and_is_on_disk_before_its_name(tmp_path: Path, monkeypatch) -> None:
    """A machine that loses power keeps only what was synced, and a new name only if its folder was."""
    path, synced = tmp_path / "new" / "last.ckpt", []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append((os.fstat(descriptor).st_ino, path.exists())))
    WholeFiles().save_checkpoint({"step": 1}, path)
    assert synced == [(path.stat().st_ino, False), (path.parent.stat().st_ino, True)]


@pytest.mark.parametrize("fails", [False, True])
def test_the_main_file_is_written_while_the_replica_goes_to_the_disk(tmp_path, monkeypatch, fails):
    path, flushed, main_is_written = tmp_path / "last.ckpt", [], Event()

    def to_disk(part):
        if part.endswith(".replica.part"):
            assert main_is_written.wait(60)
            if fails:
                raise OSError(errno.EIO, "bad disk")
        if part.endswith(".ckpt.part"):
            main_is_written.set()
        if part.endswith(".part"):
            flushed.append(path.exists())

    made = trainer(DiLoCoStrategy(2, outer_momentum=0.5), 1, max_steps=2)
    made.fit(Regressor(), regression())
    monkeypatch.setattr(whole_files, "to_disk", to_disk)
    with pytest.raises(OSError, match="bad disk") if fails else nullcontext():
        made.save_checkpoint(path)
    assert flushed == [False] * (2 - fails)
    assert path.exists() != fails
    assert not list(tmp_path.rglob("*.part"))


def test_at_an_address_a_save_that_fails_keeps_the_only_whole_file(tmp_path: Path) -> None:
    """The save before was cut short on its way from the temporary name, which the next one writes to."""
    address = f"file://{tmp_path}/last.ckpt"
    WholeFiles().save_checkpoint({"step": 1}, address)
    (tmp_path / "last.ckpt").rename(tmp_path / "last.ckpt.part")

    def write(part: str) -> None:
        (tmp_path / "last.ckpt.part").write_bytes(b"half")
        raise OSError("no space left")

    assert WholeFiles().load_checkpoint(address) == {"step": 1}
    with pytest.raises(OSError, match="no space"):
        replace(address, write)
    assert WholeFiles().load_checkpoint(address) == {"step": 1}


def test_a_plugin_in_the_background_writes_every_save(tmp_path: Path) -> None:
    saver = ModelCheckpoint(tmp_path, "{step}", every_n_train_steps=2, save_top_k=-1)
    strategy = DiLoCoStrategy(2, outer_momentum=0.5, checkpoint_io=AsyncCheckpointIO())
    trainer(strategy, 1, max_steps=4, callbacks=[saver]).fit(Regressor(), regression())
    assert [WholeFiles().load_checkpoint(tmp_path / f"step={k}.ckpt")["global_step"] for k in (2, 4)] == [2, 4]
