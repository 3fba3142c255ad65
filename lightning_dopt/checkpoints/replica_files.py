"""The files of replicas next to an ordinary checkpoint.

``epoch=3.ckpt`` is an ordinary Lightning checkpoint with the mean model. ``epoch=3.ckpt.replicas/<tag>/`` holds one
checkpoint per rank, without the tensors that another file on its disk has (:mod:`.references`). The main file names its tag
and is written last, atomically; older tags are removed only then. So a kill at any moment leaves either the previous
checkpoint or the new one complete. The functions here act on the disk that this rank sees, and other ranks may remove the
same files at the same time.

With ``RestartPoints`` a file refers to that of the first rank on its disk. Files of a custom ``CheckpointIO`` are
self-contained. Unlike Lightning, a save waits until its files are on the disk.

The replicas of a save stay while any file in its folder belongs to it. So a main file that you rename, copy or compress there,
with ``.ckpt`` still in the name of the archive, resumes exactly. To move it elsewhere for good, move its ``.replicas`` folder
with it. A file that is away keeps its replicas until files have vanished three more times. Then the run takes it that your code
deletes checkpoints of that age, says so, and removes their replicas at the next save. In a bucket, with a custom
``CheckpointIO`` and under ``RestartPoints``, replicas go when their main file is replaced or removed by the run.

Code that finds checkpoints by the start of their name must skip the ``.replicas`` folders.
"""

from __future__ import annotations

import os
import re
import shutil
import tempfile
import uuid
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import fsspec
import torch

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.format import FORMAT, refuse_newer
from lightning_dopt.errors import RefusalError

TAG = re.compile(r"step=\d+-[0-9a-f]{8}")
_SUFFIX = ".replica"
_RUN_DIGITS = 5
"""The first digits after the step of a tag name the run, and the other three count its saves."""
KEY = "lightning_dopt"
"""Entry of the main checkpoint that points to the replicas' files."""


def new_run() -> str:
    """A name that distinguishes the saves of one fit from those of others."""
    return uuid.uuid4().hex[:8]  # not from a generator that users seed


def new_tag(global_step: int, run: str | None = None) -> str:
    """A folder name for the replicas of one save (of the fit ``run``)."""
    return f"step={global_step}-{run or new_run()}"


def folder(path: str | os.PathLike[str], tag: str) -> str:
    """The folder of the replicas' files of the checkpoint at ``path``; a reader first follows a link with :func:`resolve`."""
    return f"{place(path)}.replicas/{tag}"


def file(path: str | os.PathLike[str], tag: str, rank: int, size: int) -> str:
    """The file of one replica. Its suffix keeps a search for checkpoints from finding it."""
    return f"{folder(path, tag)}/{rank:05d}-of-{size:05d}{_SUFFIX}"


def candidates(path: str | os.PathLike[str], tag: str, rank: int, size: int) -> list[str]:
    """The paths at which a reader looks for the file of one replica: with either suffix that such files have."""
    present = file(resolve(path), tag, rank, size)
    return [present, present.removesuffix(_SUFFIX) + ".ckpt"]


@contextmanager
def local(path: Any) -> Iterator[Any]:
    """Within the block, a local path of a file: the file itself, or a copy if ``path`` is a web address.

    torch's own downloads are cached by the last part of the address, which is the same for all runs.
    """
    if not str(path).startswith(("http://", "https://")):
        yield path
        return
    with tempfile.TemporaryDirectory() as temporary, fsspec.open(str(path), "rb") as there:
        copy = os.path.join(temporary, "copy.ckpt")
        with open(copy, "wb") as here:
            shutil.copyfileobj(there, here)
        yield copy


def saves(path: str | os.PathLike[str]) -> list[str]:
    """The tags of the saves that have a folder for the checkpoint at ``path``; the user's own files there are left out."""
    return [name for name in whole_files.names(f"{place(path)}.replicas") if TAG.fullmatch(name)]


def saved_as(path: str, tag: str) -> list[str]:
    """Return the paths beside a local checkpoint under which its save was written. They differ from ``path`` after a renaming."""
    if not (whole_files.is_local(path) and TAG.fullmatch(tag)):
        return []
    beside = Path(resolve(path)).parent.glob(f"*.replicas/{tag}")
    return [str(save.parent).removesuffix(".replicas") for save in beside]


def announce(path: str | os.PathLike[str]) -> None:
    """Create the folder for the saves of a checkpoint, before any rank writes a file.

    So if another node has files of a checkpoint and the first node lacks this folder, the first node must have lost it.
    """
    if whole_files.is_local(path):
        with suppress(OSError):  # writing the file will say why
            os.makedirs(f"{place(path)}.replicas", exist_ok=True)


class Saves:
    """Names the saves of one run, and knows those of the runs that it continues."""

    def __init__(self) -> None:
        self._run = new_run()[:_RUN_DIGITS]
        self._count = 0
        self._known = {self._run}

    def new(self, global_step: int) -> str:
        """The folder name of the next save; all ranks use that of rank 0."""
        self._count += 1
        return f"step={global_step}-{self._run}{self._count % 4096:03x}"

    def continues(self, tag: str) -> None:
        """Note that this run continues from a save."""
        self._known.add(_run_of(tag))

    def are_own(self, tags: Iterable[str]) -> list[str]:
        """Leave out the saves of other runs, which may save under the same name at the same time."""
        return [tag for tag in tags if _run_of(tag) in self._known]


def follows(tag: str, other: str) -> bool:
    """Return whether a save is the other one, or a later one of the same run."""
    return _run_of(tag) == _run_of(other) and _parsed(tag) >= _parsed(other)


def prune_before(path: str | os.PathLike[str], tag: str) -> None:
    """Remove the replicas of saves before ``tag``: of other fits, and of earlier steps of the same fit."""
    step, run = _parsed(tag)
    for name in saves(path):
        other_step, other_run = _parsed(name)
        if other_run != run or other_step < step:
            whole_files.discard(folder(path, name))


def remove(path: str | os.PathLike[str], tags: Iterable[str], keep_folder: bool = False) -> None:
    """Remove the replicas' files of some saves of a checkpoint, and their folder if it has no other files.

    Args:
        path: Path of the main file.
        tags: The saves to remove.
        keep_folder: Whether the folder stays, because other ranks write into it.
    """
    for tag in tags:
        whole_files.discard(folder(path, tag))
    if not keep_folder:
        whole_files.discard_if_empty(f"{place(path)}.replicas")


def pointer(tag: str, size: int, plan: str, means: list[float] | None = None, **more: Any) -> dict[str, Any]:
    """The entry of the main file about the replicas; with ``means``, the weights of a mean that it does not hold itself."""
    entry = {"format": FORMAT, "replicas": tag, "world_size": size, "plan": plan}
    if means is not None:
        entry["means"] = means
    return entry | more


@contextmanager
def same_format(path: Any, entry: dict[str, Any]) -> Iterator[None]:
    """Within the block, errors for missing entries say that another version has written the checkpoint.

    Raises:
        ValueError: the format is newer than this version, or an entry is missing.
    """
    refuse_newer(entry.get("format", FORMAT), str(path))
    try:
        yield
    except KeyError as error:
        raise RefusalError(
            f"{path} has no entry {error}: it was written by another version of lightning_dopt, with which it can be resumed"
        ) from error


def mean(states: Iterable[dict[str, Any]], weights: list[float]) -> dict[str, Any]:
    """The weighted mean of the replicas' state dicts; other values than floating point tensors are those of the first.

    Variances of BatchNorm follow the law of total variance.
    """
    total: dict[str, Any] = {}
    for state, weight in zip(states, weights, strict=True):
        for name, value in _moments(state, 1.0).items():
            is_floating = torch.is_tensor(value) and value.is_floating_point()
            if not is_floating:
                total.setdefault(name, value)
            elif name in total:
                total[name] += value.double() * weight
            else:
                total[name] = value.double() * weight
        dtypes = {name: value.dtype for name, value in state.items() if torch.is_tensor(value)}
    total = _moments(total, -1.0)
    for name in total:
        if name in dtypes:
            total[name] = total[name].to(dtypes[name])
    return total


def _moments(state: dict[str, Any], sign: float) -> dict[str, Any]:
    """A state dict with ``var + sign mean^2`` in place of each running variance."""
    changed = dict(state)
    for name in state:
        mean_name = name.removesuffix("var") + "mean"
        if name.endswith("running_var") and mean_name in state:
            changed[name] = (state[name].double() + sign * state[mean_name].double().square()).clamp(min=0.0)
    return changed


def _parsed(tag: str) -> tuple[int, str]:
    step, _, run = tag.removeprefix("step=").partition("-")
    return int(step), run


def _run_of(tag: str) -> str:
    _, digits = _parsed(tag)
    return digits[:_RUN_DIGITS]


def resolve(path: str | os.PathLike[str]) -> str:
    """A local path with ``~`` and links followed; an address as it is."""
    if whole_files.is_local(path):
        return whole_files.real(path)
    return str(path)


def place(path: str | os.PathLike[str]) -> str:
    """The same for a write, which replaces a link in the last part of the path."""
    if whole_files.is_local(path):
        return whole_files.entry(path)
    return str(path)
