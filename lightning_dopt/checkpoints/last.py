"""Chooses the checkpoint that a run resumes from. Lightning chooses on each rank alone, before the ranks are connected."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from typing import Any, NamedTuple

from fsspec.core import url_to_fs

from lightning_dopt.checkpoints import addresses, own_paths, replica_files, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.shard_folders import META
from lightning_dopt.errors import as_refusal
from lightning_dopt.lightning import ModelCheckpoint, OnExceptionCheckpoint, TrainerFn, rank_zero_warn


class _LastReport(NamedTuple):
    """The result of one rank's search for the checkpoint to resume from."""

    path: str | None
    parts: dict[str, str]
    """The result of :func:`_parts_of_last`."""
    node: str


REQUEUED = "requeued.json"
"""The note in a callback's folder that names the checkpoint of this run's last requeue, with its time.

Lightning writes that checkpoint into ``default_root_dir``, where other experiments have theirs under like names.
"""


def note_requeue(trainer: Any, path: str) -> None:
    """Let ``"last"`` find the checkpoint that SLURM's warning has caused."""
    note = json.dumps([path, _modified(path)]).encode()
    for _, folder in _savers(trainer):
        whole_files.touch(os.path.join(folder, REQUEUED), note)


def _requeued(folder: str) -> list[str]:
    """Return the checkpoint that a folder's note names, unless it has been replaced since."""
    note = os.path.join(folder, REQUEUED)
    if not whole_files.exists(note):
        return []
    with suppress(ValueError):  # a kill may have cut it short
        fs, inner = addresses.uncached(note)
        path, modified = json.loads(fs.cat_file(inner))
        if _modified(path) == modified:
            return [path]
    return []


def unknown_to_lightning(trainer: Any) -> str | None:
    """Return the newest last checkpoint, if Lightning would miss some: those of a requeue, or at an fsspec address."""
    savers = _savers(trainer)
    found = [path for _, folder in savers for path in _requeued(folder)]
    if not found and all(whole_files.is_local(folder) for _, folder in savers):
        return None
    found += _saved_on_exception(trainer)
    for saver, folder in savers:
        # The listing of a bucket may lag, so the usual name is tried in any case.
        names = {saver.CHECKPOINT_NAME_LAST + saver.FILE_EXTENSION, *whole_files.names(folder)}
        found += [os.path.join(folder, name) for name in names if re.fullmatch(_pattern_of_last(saver), name)]
    return _newest(found)


def _in_place_of_last(trainer: Any) -> str | None:
    """Return the newest file that a failure has left in place of a callback's last checkpoint, in the same folder.

    A checkpoint with any other name, or of the logger's earlier versions, may belong to another experiment.
    """
    found = []
    for saver, folder in _savers(trainer):
        # After a kill in whole_files.exchange(), a checkpoint may exist only with this suffix.
        names = {name.removesuffix(".before") for name in whole_files.names(folder)}
        pattern = f"{_pattern_of_last(saver)}|{re.escape(rescued_name(0))}"
        found += [os.path.join(folder, name) for name in names if re.fullmatch(pattern, name)]
    return _newest(found)


def rescued_name(rank: int) -> str:
    """Return the name of the file that a rank writes in place of ``last.ckpt`` after the loss of other machines."""
    return f"interrupted-rank{rank}.ckpt"


def _newest(paths: list[str]) -> str | None:
    return max(filter(_is_checkpoint, paths), key=_modified, default=None)


def _saved_on_exception(trainer: Any) -> list[str]:
    return [saver.ckpt_path for saver in trainer.callbacks if isinstance(saver, OnExceptionCheckpoint)]


def folders(trainer: Any) -> list[str]:
    """Return the folders of the callbacks that save checkpoints."""
    usual = [folder for _, folder in _savers(trainer)]
    return usual + [os.path.dirname(path) for path in _saved_on_exception(trainer)]


def try_writes(disks: Disks, paths: own_paths.OwnPaths, trainer: Any) -> None:
    """Try a write in each local folder to which this fit will save, so that no training is lost to it. Collective.

    Raises:
        OSError: on all ranks, if one cannot write.
    """
    due = []
    for saver, folder in _savers(trainer):
        saves = saver.save_top_k != 0 or saver.save_last
        takes_part = trainer.is_global_zero or not saver.save_weights_only
        if saves and takes_part and whole_files.is_local(folder):
            due.append(paths.here(folder))

    def write() -> None:
        for folder in due:
            own_paths.try_write(folder)

    disks.agreed(f"cannot write checkpoints to {', '.join(dict.fromkeys(due))}", write)


def agree(disks: Disks, paths: own_paths.OwnPaths, path: Any, trainer: Any, wants_last: bool) -> Any:
    """Return this rank's path, or that of the first rank that has one. Collective.

    Args:
        disks: All ranks.
        paths: The folders of this machine.
        path: The path that Lightning has chosen on this rank; ``None`` if it has found nothing.
        trainer: Trainer of this run.
        wants_last: Whether the user has asked for ``"last"``.

    Raises:
        FileNotFoundError: a node has a part of the last checkpoint, and the first node has nothing of it.
    """
    if path:
        own = _LastReport(str(path), {}, disks.node)
    elif wants_last:
        own = _LastReport(None, _parts_of_last(trainer, paths), disks.node)
    else:
        own = _LastReport(None, {}, disks.node)
    reports = disks.gather_records(own)
    if path:
        return path
    for report in reports.values():
        if report.path:
            return report.path

    _refuse_lost_main_file(reports)
    if not wants_last or trainer.state.fn != TrainerFn.FITTING:
        return None

    def search_on_first_rank() -> str | None:
        if disks.ranks.global_rank != min(reports):
            return None
        return _in_place_of_last(trainer)

    found = disks.agreed_on("cannot list checkpoints", search_on_first_rank)
    if found:
        rank_zero_warn(
            f"ckpt_path='last' resumes from {found}, which a failed run has left; remove ckpt_path for a new run"
        )
    return found


def _refuse_lost_main_file(reports: dict[int, _LastReport]) -> None:
    """Refuse to start from the beginning if the first node has lost a checkpoint of which another node has a part."""
    first = reports[min(reports)]
    for report in reports.values():
        for main, part in report.parts.items():
            # After a kill during the first save nothing is lost, and the first node has at least the folder.
            if part and main not in first.parts:
                message = (
                    f"{main} is missing on {first.node}, but {report.node} has a part of it: restore it, or move "
                    f"{part} away there to start from the beginning"
                )
                raise as_refusal(FileNotFoundError(message))


def _parts_of_last(trainer: Any, paths: own_paths.OwnPaths) -> dict[str, str]:
    """Return the checkpoints that ``"last"`` may mean and that have a folder for the ranks' files here.

    Each has the path of this folder, or an empty text if the folder is empty.
    """
    mains = _saved_on_exception(trainer)
    for saver, folder in _savers(trainer):
        # A link may point to a checkpoint of any name.
        pattern = ".*" if saver.save_last == "link" else _pattern_of_last(saver)
        for place in paths.places(folder):
            for name in whole_files.names(place):
                if re.fullmatch(rf"{pattern}\.replicas", name):
                    mains.append(os.path.join(folder, name.removesuffix(".replicas")))
    parts: dict[str, str] = {}
    for main in mains:
        for place in paths.places(main):
            if not parts.get(main) and whole_files.exists(f"{place}.replicas"):
                parts[main] = f"{place}.replicas" if replica_files.saves(place) else ""
    return parts


def _savers(trainer: Any) -> list[tuple[Any, str]]:
    """The callbacks that save checkpoints, each with its folder; Lightning chooses a default only later, in ``setup``."""
    savers = [saver for saver in trainer.callbacks if isinstance(saver, ModelCheckpoint)]
    return [(saver, str(saver.dirpath or _default_folder(trainer))) for saver in savers]


def _default_folder(trainer: Any) -> str:
    if not trainer.loggers:
        return os.path.join(trainer.default_root_dir, "checkpoints")
    logger = trainer.loggers[0]
    version = logger.version
    if not isinstance(version, str):
        version = f"version_{version}"
    return os.path.join(logger.save_dir or trainer.default_root_dir, str(logger.name), version, "checkpoints")


def _is_checkpoint(path: str) -> bool:
    """Return whether a path is a file, or the folder of a sharded checkpoint with a complete save."""
    path = whole_files.latest(path)
    found = addresses.info(path)
    if found is None:
        return False
    if found["type"] != "directory":
        return True
    return whole_files.exists(f"{path}/{META}") or whole_files.exists(f"{path}.part/{META}")


def _pattern_of_last(saver: Any) -> str:
    return rf"{re.escape(saver.CHECKPOINT_NAME_LAST)}(?:-v\d+)?{re.escape(saver.FILE_EXTENSION)}"


def _modified(path: str) -> float:
    fs, inner = url_to_fs(whole_files.latest(path))
    if fs.isdir(inner):
        # A bucket knows no time of a folder.
        inner = f"{inner}/{META}"
    if not fs.exists(inner):
        return 0.0
    return fs.modified(inner).timestamp()
