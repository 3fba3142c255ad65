"""Sharded checkpoints: a folder in torch's format, in which every rank has written its shards to its own disk.

torch and Lightning read and write local folders only, and expect all files in one. So a folder at an fsspec address passes
through a temporary one, and shards that a node lacks travel to it.
"""

from __future__ import annotations

import os
import shutil
import tempfile
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

import torch
from fsspec.core import url_to_fs

from lightning_dopt.checkpoints import addresses, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.errors import RefusalError, as_refusal

State = dict[str, Any]

META = "meta.pt"
"""The file of a folder with all that is no model or optimizer state. Lightning takes it as the sign of a checkpoint."""
_INDEX = ".metadata"


@refusing_os_errors()
def save(disks: Disks, path: str, leader: bool, checkpoint: State, key: str, write: Callable[[str], None]) -> None:
    """Write a checkpoint under a temporary name, and put it in place on every disk when all ranks have finished. Collective.

    Args:
        disks: All ranks.
        path: Path of the folder, or of the file if rank 0 writes the whole model.
        leader: Whether this is the first rank of its node.
        checkpoint: The checkpoint that ``write`` saves; ``write`` takes the shards out of it.
        key: The entry of ``checkpoint`` that gets the checksums of the folder's files.
        write: Writes to a local path. Collective.
    """
    what, rank = f"cannot write {path}", disks.ranks.global_rank
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as staging:
        local = whole_files.is_local(path)
        part = f"{whole_files.real(path)}.part" if local else os.path.join(staging, "part")
        disks.agreed(what, lambda: _make_room(path, part, rank, leader))
        disks.agreed(what, lambda: write(part))
        own = _own_files(part, rank)
        sums = disks.gather({name: _checksum(os.path.join(part, name)) for name in own})

        def complete() -> None:
            if rank == 0 and own:
                checkpoint[key]["files"] = {name: value for theirs in sums.values() for name, value in theirs.items()}
                torch.save(checkpoint, os.path.join(part, META))
            for name in own:
                _hand_in(os.path.join(part, name), None if local else f"{path}.part/{name}")

        disks.agreed(what, complete)
        disks.agreed(what, lambda: _put_in_place(part, path) if rank == 0 else None)
        if local:
            disks.agreed(what, lambda: _follow(part, path, own) if rank else None)


def _make_room(path: str, part: str, rank: int, leader: bool) -> None:
    """Remove the files that a killed save has left."""
    if whole_files.is_local(path):
        if leader:
            whole_files.discard(part)
            with suppress(FileNotFoundError):
                whole_files.remove(part)
    elif rank == 0:
        if addresses.is_whole(f"{path}.part/{META}"):
            _publish(path)  # a complete save that was killed on its way: the copy at `path` may be torn
        elif whole_files.names(f"{path}.part"):
            whole_files.discard(f"{path}.part")


def _own_files(folder: str, rank: int) -> list[str]:
    """The files that a rank has written; torch names shards by their rank."""
    names = whole_files.names(folder)
    return [name for name in names if name.startswith(f"__{rank}_") or (rank == 0 and name == _INDEX)]


def _checksum(file: str) -> int:
    value = 0
    with open(file, "rb") as stream:
        while part := stream.read(2**24):
            value = zlib.crc32(part, value)
    return value


def _hand_in(file: str, address: str | None) -> None:
    """Make a file durable: flush it to this disk, or upload it to an address."""
    if address is None:
        whole_files.to_disk(file)
    else:
        addresses.upload(file, address)


def _put_in_place(part: str, path: str) -> None:
    if whole_files.is_local(path):
        whole_files.exchange(part, path)
    elif os.path.isdir(part):
        _hand_in(os.path.join(part, META), f"{path}.part/{META}")
        _publish(path)
    else:
        whole_files.replace(path, lambda address: _hand_in(part, address))


def _publish(address: str) -> None:
    """Copy a complete folder to its place. A bucket cannot rename one; until the copy is whole, loading takes the original."""
    fs, inner = url_to_fs(address)
    names = whole_files.names(f"{address}.part")
    if META not in names:
        raise as_refusal(OSError(f"{address}.part was written, but is not listed"))
    with suppress(OSError):  # copying tells if it is missing
        fs.makedirs(inner, exist_ok=True)
    for name in sorted(names, key=lambda name: name == META):  # META last: it marks the folder as complete
        addresses.copy(f"{address}.part/{name}", f"{address}/{name}")
    for name in whole_files.names(address):
        if name.endswith(".distcp") and name not in names:
            addresses.remove(f"{address}/{name}")
    addresses.remove(f"{address}.part/{META}")
    if whole_files.exists(f"{address}.part/{META}"):  # loading would take the folder without its shards
        raise as_refusal(OSError(f"{address}.part/{META} cannot be removed"))
    whole_files.discard(f"{address}.part")


def _follow(part: str, path: str, names: list[str]) -> None:
    """Move shards to their place on a disk that rank 0 does not see; on its own disk it has moved the whole folder."""
    target = whole_files.real(path)
    for name in names:
        if os.path.exists(os.path.join(part, name)):
            os.makedirs(target, exist_ok=True)
            with suppress(FileNotFoundError):  # another node on the same disk was faster
                os.replace(os.path.join(part, name), os.path.join(target, name))
    whole_files.discard_if_empty(part)


def remove_own(path: str, rank: int) -> None:
    """Remove a rank's shards of a checkpoint from a disk that rank 0 does not see."""
    if whole_files.is_local(path):
        for name in _own_files(path, rank):
            with suppress(FileNotFoundError):
                os.remove(os.path.join(whole_files.real(path), name))
        whole_files.discard_if_empty(path)


# ---------------------------------------------------------------------- load


@contextmanager
def on_this_disk(disks: Disks, path: Any, leader: bool) -> Iterator[str]:
    """Within the block, the local path of a checkpoint, which may not exist. Each node downloads an address once. Collective."""
    if whole_files.is_local(path):
        yield os.path.expanduser(whole_files.latest(path))
        return
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as staging:
        copy, node = os.path.join(staging, "copy"), disks.ranks.node_rank
        disks.agreed(f"cannot read {path}", lambda: _download(str(path), copy) if leader else None)
        copies = disks.gather((node, copy)).values()
        yield next(theirs for other, theirs in copies if other == node)
        disks.gather(None)  # the copy stays until all have read it


def surviving(address: str) -> str:
    """Return the address of a folder, or that of its successor if this is complete and not yet in place."""
    return f"{address}.part" if addresses.is_whole(f"{address}.part/{META}") else address


def _download(address: str, copy: str) -> None:
    folder = surviving(address)
    if whole_files.exists(f"{folder}/{META}"):
        os.mkdir(copy)
        for name in whole_files.names(folder):
            whole_files.download(f"{folder}/{name}", os.path.join(copy, name))
    elif whole_files.exists(address) and not whole_files.names(address):
        whole_files.download(address, copy)


def read_head(path: str, weights_only: bool | None) -> State:
    """Read a local checkpoint without its shards; a single file is only mapped into memory."""
    file = os.path.join(path, META) if os.path.isdir(path) else path
    whole_files.refuse_changed(file)
    return torch.load(file, map_location="cpu", mmap=file == path, weights_only=bool(weights_only))


@refusing_os_errors()
def load(
    disks: Disks, path: str, leader: bool, current: bool, sums: dict[str, int] | None, read: Callable[[str], State]
) -> State:
    """Call ``read`` on every rank with a local checkpoint that has all files. Collective.

    Args:
        disks: All ranks.
        path: Path of the folder or file on this disk.
        leader: Whether this is the first rank of its node, which checks the files there.
        current: Whether this rank has read the head of the save that is meant.
        sums: The checksums of the folder's files, if the checkpoint has them.
        read: Loads from a local path. Collective.

    Raises:
        FileNotFoundError: no node has one of the files.
        ValueError: a file is damaged, and no node has a better one.
    """
    node, what = disks.ranks.node_rank, f"cannot read {path}"
    reports = disks.gather((node, disks.node, current and os.path.isfile(path)))
    if any(single for _, _, single in reports.values()):
        return disks.with_files(what, {META: path} if current else {}, [META], lambda paths: read(paths[META]))
    sound = _sound_files(path, current, sums) if leader else {}
    views = disks.gather((node, sound, whole_files.names(path))).values()
    anywhere = {name for _, theirs, _ in views for name in theirs}
    need = sorted({META, *(sums or anywhere)})
    for name in need:
        if name not in anywhere:
            writer = name.split("_")[2] if name.endswith(".distcp") else "0"
            where = reports.get(int(writer), reports[min(reports)])[1]
            if any(name in names for _, _, names in views):
                raise RefusalError(
                    f"{what}: {name} has changed since it was written, on {where}; use another checkpoint"
                )
            raise as_refusal(
                FileNotFoundError(f"{os.path.join(path, name)} is missing on {where}, and no other node has it")
            )
    have = {name: file for other, theirs, _ in views if other == node for name, file in theirs.items()}
    return disks.with_files(what, have, need, lambda paths: _read_together(paths, path, read))


def _sound_files(folder: str, current: bool, sums: dict[str, int] | None) -> dict[str, str]:
    """The paths of the files of the save that are on this disk, by name."""
    if sums is None:
        names = whole_files.names(folder)
        return {name: os.path.join(folder, name) for name in names if current or name.endswith(".distcp")}
    part = f"{whole_files.real(folder)}.part"

    def is_sound(place: str, name: str) -> bool:
        file = os.path.join(place, name)
        return os.path.isfile(file) and _checksum(file) == sums[name]

    if not current:  # the run may have been killed when rank 0 had put the save in place, and this node had not
        _follow(part, folder, [name for name in sums if is_sound(part, name)])
    found = [name for name in sums if is_sound(folder, name)] + ([META] if current else [])
    return {name: os.path.join(folder, name) for name in found}


def _read_together(paths: dict[str, str], folder: str, read: Callable[[str], State]) -> State:
    if all(file == os.path.join(folder, name) for name, file in paths.items()):
        return read(folder)
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as together:
        for name, file in paths.items():
            try:
                os.symlink(os.path.abspath(file), os.path.join(together, name))
            except OSError:  # Windows needs a privilege for links
                shutil.copyfile(file, os.path.join(together, name))
        return read(together)
