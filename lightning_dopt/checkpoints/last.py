"""Chooses the checkpoint that a run resumes from. Lightning chooses on each rank alone, before the ranks are connected."""

from __future__ import annotations

import os
import re
from typing import Any

from fsspec.core import url_to_fs

from lightning_dopt.checkpoints import addresses, own_paths, replica_files, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.shard_folders import META
from lightning_dopt.errors import as_refusal
from lightning_dopt.lightning import ModelCheckpoint, OnExceptionCheckpoint, TrainerFn, rank_zero_warn


def last_at_address(trainer: Any) -> str | None:
    """The newest last checkpoint, if a callback saves to an fsspec address; Lightning would look on the local disk."""
    savers = _savers(trainer)
    if all(whole_files.is_local(folder) for _, folder in savers):
        return None
    found = [saver.ckpt_path for saver in trainer.callbacks if isinstance(saver, OnExceptionCheckpoint)]
    for saver, folder in savers:
        names = {saver.CHECKPOINT_NAME_LAST + saver.FILE_EXTENSION, *whole_files.names(folder)}  # listings may lag
        found += [os.path.join(folder, name) for name in names if re.fullmatch(_last(saver), name)]
    return max(filter(_is_checkpoint, found), key=_modified, default=None)


def _nearest(trainer: Any) -> str | None:
    """The newest checkpoint of any name in the callbacks' folders, or else in those of the logger's earlier versions."""
    savers = [(saver, folder) for saver, folder in _savers(trainer) if not saver.save_weights_only]
    earlier = [  # a logger counts its version up at each start
        (saver, f"{match[1]}{number}{match[3]}")
        for saver, folder in savers
        if (match := re.fullmatch(r"(.*version_)(\d+)(.checkpoints)", folder))
        for number in reversed(range(int(match[2])))
    ]
    for folders in (savers, *([pair] for pair in earlier)):
        found = [
            os.path.join(folder, name)
            for saver, folder in folders
            for name in {name.removesuffix(".before") for name in whole_files.names(folder)}
            if name.endswith(saver.FILE_EXTENSION)
        ]
        if newest := max(filter(_is_checkpoint, found), key=_modified, default=None):
            return newest
    return None


def folders(trainer: Any) -> list[str]:
    """Return the folders of the callbacks that save checkpoints."""
    on_errors = [saver.ckpt_path for saver in trainer.callbacks if isinstance(saver, OnExceptionCheckpoint)]
    return [folder for _, folder in _savers(trainer)] + [os.path.dirname(path) for path in on_errors]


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
    parts = _parts_of_last(trainer, paths) if wants_last and not path else {}
    reports = disks.gather((str(path) if path else None, parts, disks.node))
    chosen = next((theirs for theirs, _, _ in reports.values() if theirs), None)
    if chosen is not None:
        return path or chosen
    _, first_parts, first_node = reports[min(reports)]
    for _, theirs, node in reports.values():
        for main, part in theirs.items():
            # A kill during the first save leaves the folder on the first node.
            if part and main not in first_parts:
                raise as_refusal(
                    FileNotFoundError(
                        f"{main} is missing on {first_node}, but {node} has a part of it: restore it, or move "
                        f"{part} away there to start from the beginning"
                    )
                )
    if not wants_last or trainer.state.fn != TrainerFn.FITTING:
        return None
    first = disks.ranks.global_rank == min(reports)
    nearest = disks.gather(disks.agreed("cannot list checkpoints", lambda: _nearest(trainer) if first else None))
    if found := nearest[min(nearest)]:
        rank_zero_warn(
            f"ckpt_path='last' resumes from {found}, the newest checkpoint; leave ckpt_path out for a new run"
        )
    return found


def _parts_of_last(trainer: Any, paths: own_paths.OwnPaths) -> dict[str, str]:
    """Return the checkpoints that ``"last"`` may mean and that have a folder for the ranks' files here.

    Each has the path of this folder, or an empty text if the folder is empty.
    """
    mains = [saver.ckpt_path for saver in trainer.callbacks if isinstance(saver, OnExceptionCheckpoint)]
    for saver, folder in _savers(trainer):
        pattern = ".*" if saver.save_last == "link" else _last(saver)
        for place in paths.places(folder):
            names = whole_files.names(place)
            matches = (re.fullmatch(rf"({pattern})\.replicas", name) for name in names)
            mains += [os.path.join(folder, match[1]) for match in matches if match]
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
    version = logger.version if isinstance(logger.version, str) else f"version_{logger.version}"
    return os.path.join(logger.save_dir or trainer.default_root_dir, str(logger.name), version, "checkpoints")


def _is_checkpoint(path: str) -> bool:
    """Whether a path is a file, or the folder of a sharded checkpoint whose first save was completed."""
    found = addresses.info(path := whole_files.latest(path))
    if found is None or found["type"] != "directory":
        return found is not None
    return whole_files.exists(f"{path}/{META}") or whole_files.exists(f"{path}.part/{META}")


def _last(saver: Any) -> str:
    return rf"{re.escape(saver.CHECKPOINT_NAME_LAST)}(?:-v\d+)?{re.escape(saver.FILE_EXTENSION)}"


def _modified(path: str) -> float:
    fs, inner = url_to_fs(whole_files.latest(path))
    newest = f"{inner}/meta.pt" if fs.isdir(inner) else inner  # a bucket knows no time of a folder
    return fs.modified(newest).timestamp() if fs.exists(newest) else 0.0
