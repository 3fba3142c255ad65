"""Which checkpoint a run resumes from. Lightning chooses on each rank alone, before the ranks are connected."""

from __future__ import annotations

import os
import re
from typing import Any

from fsspec.core import url_to_fs

from lightning_dopt.lightning import ModelCheckpoint, OnExceptionCheckpoint
from lightning_dopt.strategies.resume import replica_files, whole_files
from lightning_dopt.strategies.resume.disks import Disks


def last_at_address(trainer: Any) -> str | None:
    """The newest last checkpoint, if a callback saves to an fsspec address; Lightning would look on the local disk."""
    savers = _savers(trainer)
    if all(whole_files.is_local(saver.dirpath) for saver in savers):
        return None
    found = [saver.ckpt_path for saver in trainer.callbacks if isinstance(saver, OnExceptionCheckpoint)]
    for saver in savers:
        names = whole_files.names(saver.dirpath)
        found += [os.path.join(saver.dirpath, name) for name in names if re.fullmatch(_last(saver), name)]
    return max(filter(whole_files.exists, found), key=_modified, default=None)


def agree(disks: Disks, path: Any, trainer: Any, wants_last: bool) -> Any:
    """Return this rank's path, or that of the first rank that has one. Collective.

    Args:
        disks: All ranks.
        path: What Lightning has chosen on this rank; ``None`` if it has found nothing.
        trainer: Of this run.
        wants_last: Whether the user has asked for ``"last"``.

    Raises:
        FileNotFoundError: a node has a part of the last checkpoint, and the first node has nothing of it.
    """
    parts = _parts_of_last(trainer) if wants_last and not path else {}
    reports = disks.gather((str(path) if path else None, parts, disks.node))
    chosen = next((theirs for theirs, _, _ in reports.values() if theirs), None)
    if chosen is not None:
        return path or chosen
    _, first_parts, first_node = reports[min(reports)]
    for _, theirs, node in reports.values():
        for main, has_files in theirs.items():
            if (
                has_files and main not in first_parts
            ):  # a kill during the first save leaves the folder on the first node
                raise FileNotFoundError(
                    f"{main} is missing on {first_node}, but {node} has a part of it: restore it, or move "
                    f"{main}.replicas away there to start from the beginning"
                )
    return None


def _parts_of_last(trainer: Any) -> dict[str, bool]:
    """The checkpoints that ``"last"`` may mean and that have a folder for the ranks' files here; true if it is not empty."""
    mains = [saver.ckpt_path for saver in trainer.callbacks if isinstance(saver, OnExceptionCheckpoint)]
    for saver in _savers(trainer):
        pattern = ".*" if saver.save_last == "link" else _last(saver)
        matches = (re.fullmatch(rf"({pattern})\.replicas", name) for name in whole_files.names(saver.dirpath))
        mains += [os.path.join(saver.dirpath, match[1]) for match in matches if match]
    return {main: bool(replica_files.saves(main)) for main in mains if whole_files.exists(f"{main}.replicas")}


def _savers(trainer: Any) -> list[Any]:
    return [saver for saver in trainer.callbacks if isinstance(saver, ModelCheckpoint) and saver.dirpath]


def _last(saver: Any) -> str:
    return rf"{re.escape(saver.CHECKPOINT_NAME_LAST)}(?:-v\d+)?{re.escape(saver.FILE_EXTENSION)}"


def _modified(path: str) -> float:
    fs, inner = url_to_fs(path)
    newest = f"{inner}/meta.pt" if fs.isdir(inner) else inner  # a bucket knows no time of a folder
    return fs.modified(newest).timestamp() if fs.exists(newest) else 0.0
