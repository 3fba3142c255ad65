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
from typing import Any, NamedTuple

import torch
from fsspec.core import url_to_fs

from lightning_dopt.checkpoints import addresses, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.comm import hosting
from lightning_dopt.errors import RefusalError, as_refusal
from lightning_dopt_command.system import held
from lightning_dopt_command.system.files import to_disk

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
    what = f"cannot write {path}"
    rank = disks.ranks.global_rank
    is_local = whole_files.is_local(path)
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as staging:
        part = f"{whole_files.entry(path)}.part" if is_local else os.path.join(staging, "part")
        disks.agreed(what, lambda: _make_room(path, part, rank, leader))
        disks.agreed(what, lambda: write(part))
        own = _own_files(part, rank)
        sums = disks.gather({name: _checksum(os.path.join(part, name)) for name in own})

        def make_durable() -> None:
            if rank == 0 and own:
                checkpoint[key]["files"] = {name: value for theirs in sums.values() for name, value in theirs.items()}
                torch.save(checkpoint, os.path.join(part, META))
            for name in own:
                if is_local:
                    to_disk(os.path.join(part, name))
                else:
                    addresses.upload(os.path.join(part, name), f"{path}.part/{name}")

        def replace_on_first_disk() -> None:
            if rank == 0:
                _put_in_place(part, path)

        def replace_on_other_disks() -> None:
            if rank != 0:
                _move_shards(part, path, own)

        # Each step waits for all ranks, so no disk gives up the old checkpoint before the new one is complete.
        disks.agreed(what, make_durable)
        disks.agreed(what, replace_on_first_disk)
        if is_local:
            disks.agreed(what, replace_on_other_disks)


def _make_room(path: str, part: str, rank: int, leader: bool) -> None:
    """Remove the files that a killed save has left."""
    if whole_files.is_local(path):
        if leader:
            whole_files.discard(part)
            with suppress(FileNotFoundError):
                whole_files.remove(part)
    elif rank == 0:
        if addresses.is_whole(f"{path}.part/{META}"):
            # A complete save was killed while it was copied, so the files at `path` may be a mix of two saves.
            _publish(path)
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


def _put_in_place(part: str, path: str) -> None:
    if whole_files.is_local(path):
        whole_files.exchange(part, path)
    elif os.path.isdir(part):
        addresses.upload(os.path.join(part, META), f"{path}.part/{META}")
        _publish(path)
    else:
        whole_files.replace(path, lambda address: addresses.upload(part, address))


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


def _move_shards(part: str, path: str, names: list[str]) -> None:
    """Move shards to their place on a disk that rank 0 does not see; on its own disk it has moved the whole folder."""
    target = whole_files.entry(path)
    for name in names:
        if os.path.exists(os.path.join(part, name)):
            os.makedirs(target, exist_ok=True)
            with suppress(FileNotFoundError):  # another node on the same disk was faster
                held.replace(os.path.join(part, name), os.path.join(target, name))
    whole_files.discard_if_empty(part)


def remove_own(path: str, rank: int) -> None:
    """Remove a rank's shards of a checkpoint from a disk that rank 0 does not see."""
    if whole_files.is_local(path) and not os.path.islink(whole_files.entry(path)):
        for name in _own_files(path, rank):
            with suppress(FileNotFoundError):
                held.remove(os.path.join(whole_files.real(path), name))
        whole_files.discard_if_empty(path)


# ---------------------------------------------------------------------- load


@contextmanager
def on_this_disk(disks: Disks, path: Any, leader: bool) -> Iterator[str]:
    """Within the block, the local path of a checkpoint, which may not exist. Each node downloads an address once. Collective."""
    hosting.current().refuse_path(path)
    if whole_files.is_local(path):
        yield os.path.expanduser(whole_files.latest(path))
        return
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as staging:
        copy = os.path.join(staging, "copy")
        node = disks.ranks.node_rank

        def download_on_leader() -> None:
            if leader:
                _download(str(path), copy)

        disks.agreed(f"cannot read {path}", download_on_leader)
        copies = disks.gather((node, copy)).values()
        # The first rank of this node is its leader.
        yield next(their_copy for their_node, their_copy in copies if their_node == node)
        disks.gather(None)  # the copy stays until all have read it


def surviving(address: str) -> str:
    """Return the address of a folder, or that of its successor if this is complete and not yet in place."""
    if addresses.is_whole(f"{address}.part/{META}"):
        return f"{address}.part"
    return address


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


class _HeadReport(NamedTuple):
    """The node of a rank, and whether that rank has found the checkpoint as one file."""

    node: int
    node_name: str
    is_single_file: bool


class _ShardListing(NamedTuple):
    """The files that a rank sees in the folder of a checkpoint."""

    node: int
    sound: dict[str, str]
    """The paths of those that belong to the save and are undamaged, by name. Only the leader of a node checks them."""
    names: list[str]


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
    node = disks.ranks.node_rank
    what = f"cannot read {path}"
    have: dict[str, str] = {}
    reports = disks.gather_records(_HeadReport(node, disks.node, current and os.path.isfile(path)))
    if any(report.is_single_file for report in reports.values()):
        if current:
            have[META] = path
        return disks.with_files(what, have, [META], lambda paths: read(paths[META]))

    if hosting.current().relay:
        raise RefusalError(
            f"{what}: under `dopt host` and `dopt join` no machine loads the shards of another; "
            "use a checkpoint of ShardedStrategy(save_distributed_checkpoint=False)"
        )
    sound = _sound_files(path, current, sums) if leader else {}
    listings = disks.gather_records(_ShardListing(node, sound, whole_files.names(path))).values()
    anywhere = {name for listing in listings for name in listing.sound}
    need = sorted({META, *(sums or anywhere)})
    for name in need:
        if name in anywhere:
            continue
        # This run may have fewer ranks than the one that has saved.
        where = reports.get(_writer_of(name), reports[min(reports)]).node_name
        if any(name in listing.names for listing in listings):
            raise RefusalError(f"{what}: {name} has changed since it was written, on {where}; use another checkpoint")
        raise as_refusal(
            FileNotFoundError(f"{os.path.join(path, name)} is missing on {where}, and no other node has it")
        )

    for listing in listings:
        if listing.node == node:
            have |= listing.sound
    return disks.with_files(what, have, need, lambda paths: _read_together(paths, path, read))


def _writer_of(name: str) -> int:
    """Return the rank that has written a file. Shards have names such as ``__3_0.distcp``, and rank 0 writes all else."""
    if not name.endswith(".distcp"):
        return 0
    rank, _, _ = name.removeprefix("__").partition("_")
    return int(rank)


def _sound_files(folder: str, current: bool, sums: dict[str, int] | None) -> dict[str, str]:
    """The paths of the files of the save that are on this disk, by name."""
    if sums is None:
        names = whole_files.names(folder)
        return {name: os.path.join(folder, name) for name in names if current or name.endswith(".distcp")}
    folder = whole_files.real(folder)
    part = f"{folder}.part"

    def is_sound(place: str, name: str) -> bool:
        file = os.path.join(place, name)
        return os.path.isfile(file) and _checksum(file) == sums[name]

    if not current:
        # The run may have been killed when rank 0 had put the save in place, and this node had not.
        _move_shards(part, folder, [name for name in sums if is_sound(part, name)])
    found = [name for name in sums if is_sound(folder, name)]
    if current:
        found.append(META)
    return {name: os.path.join(folder, name) for name in found}


def _read_together(paths: dict[str, str], folder: str, read: Callable[[str], State]) -> State:
    """Call ``read`` with one folder that has all files. If some have come from other nodes, that is a folder of links."""
    if all(file == os.path.join(folder, name) for name, file in paths.items()):
        return read(folder)
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as together:
        for name, file in paths.items():
            try:
                os.symlink(os.path.abspath(file), os.path.join(together, name))
            except OSError:  # Windows needs a privilege for links
                shutil.copyfile(file, os.path.join(together, name))
        return read(together)
