"""Checkpoint files that are complete or absent, with checksums that are compared when they are read."""

from __future__ import annotations

import ctypes
import os
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import torch
from typing_extensions import override

from lightning_dopt.checkpoints import addresses
from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.errors import RefusalError, as_refusal
from lightning_dopt.lightning import AsyncCheckpointIO, CheckpointIO, TorchCheckpointIO
from lightning_dopt_command import atomic
from lightning_dopt_command.system import held
from lightning_dopt_command.system.files import to_disk

_SHARDED = re.compile(r".*\.distcp|\.metadata|meta\.pt")
"""The names that torch and Lightning give to the files of a checkpoint that is a folder."""
_OF_ONE_SAVE = re.compile(r".*\.replicas/step=[^/]*/[^/]*|.*\.part")
"""Paths that cannot have a file of an earlier save, so that they may be written directly."""
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
"""Constants of Linux for ``renameat2``."""


class WholeFiles(TorchCheckpointIO):
    """Writes Lightning's checkpoint files under a temporary name in the same folder, and renames them when they are on disk.

    Lightning writes to the folder for temporary files and moves the result. If that is another file system, as on most
    clusters, this copies over the old file, and a kill during the copy leaves neither the old nor the new one. At an
    address it does not report a write that is denied.
    """

    @override
    @refusing_os_errors()
    def save_checkpoint(self, checkpoint: dict[str, Any], path: Any, storage_options: Any = None) -> None:
        """Write a file. A function as ``storage_options`` runs in place of that, in the thread of a plugin around this one.

        Raises:
            OSError: the disk is full or cannot be written; the old file stays.
        """
        if callable(storage_options):
            storage_options()
        elif storage_options is not None:
            super().save_checkpoint(checkpoint, path, storage_options)
        elif is_local(path):
            replace(path, lambda part: _write(checkpoint, part))
        else:
            _write_to_address(checkpoint, str(path))

    @override
    @refusing_os_errors()
    def load_checkpoint(self, path: Any, *args: Any, **kwargs: Any) -> dict[str, Any]:
        """Read a file.

        Raises:
            ValueError: the file has changed since it was written.
        """
        if is_local(path):
            refuse_changed(real(path))
            return super().load_checkpoint(real(path), *args, **kwargs)
        with tempfile.TemporaryDirectory() as folder:  # downloaded once, for the checksums and for torch
            return self.load_checkpoint(download(str(path), os.path.join(folder, "copy.ckpt")), *args, **kwargs)


def by_default(io: CheckpointIO | None) -> CheckpointIO:
    """Return the plugin that the user has chosen, with :class:`WholeFiles` wherever the choice was left open."""
    if io is None:
        return WholeFiles()
    if isinstance(io, AsyncCheckpointIO):
        io.checkpoint_io = WholeFiles()  # has no effect if the user has chosen what it wraps
    return io


def direct(io: CheckpointIO) -> CheckpointIO:
    """The plugin that writes before it returns: ``io``, or the one it wraps if it writes in the background."""
    if isinstance(io, AsyncCheckpointIO) and io.checkpoint_io is not None:
        return io.checkpoint_io
    return io


def in_background(io: CheckpointIO) -> bool:
    """Return whether a plugin returns before it has written."""
    return direct(io) is not io


def keeps_everything(io: CheckpointIO) -> bool:
    """Whether a plugin is known to write a checkpoint as it is given. A custom one may drop or convert tensors."""
    if in_background(io) and type(io) is not AsyncCheckpointIO:
        return False
    return type(direct(io)) in (WholeFiles, TorchCheckpointIO)


class Witness:
    """Notices that a custom plugin has returned without writing, as Lightning's does if it is denied.

    A plugin may store files under other names or elsewhere. So it is trusted until one has appeared at the path that it was given.
    """

    def __init__(self) -> None:
        self._writes_to_given_paths = False

    @refusing_os_errors()
    def watch(self, io: CheckpointIO, path: Any, write: Callable[[], None]) -> None:
        """Call ``write``, which lets ``io`` write to ``path``.

        Raises:
            OSError: the file there is missing, cut short, or the old one.
        """
        if type(io) is WholeFiles or in_background(io):
            write()
            return
        before = addresses.info(path)
        write()
        after = addresses.info(path)

        is_lightnings = type(io) is TorchCheckpointIO
        if after is None:
            has_failed = is_lightnings or self._writes_to_given_paths
        elif after["type"] == "file":
            # Without a time or a version, the metadata of a new file may equal that of the old one.
            has_times = bool(after.keys() - {"name", "size", "type"})
            is_old = has_times and after == before
            has_failed = is_old or (is_lightnings and not addresses.is_whole(str(path)))
        else:
            has_failed = False
        if has_failed:
            message = f"{type(io).__name__} has reported no error, but has not written {path}; is it denied, or full?"
            raise as_refusal(OSError(message))
        if after is not None:
            self._writes_to_given_paths = True


def finish(io: CheckpointIO) -> None:
    """Wait until ``io`` has written all files in the background, so that older files can be removed.

    Raises:
        OSError: a file could not be written.
    """
    if in_background(io):
        io.teardown()
        AsyncCheckpointIO.__init__(io, direct(io))  # type: ignore[arg-type]  # Lightning 2.4 starts no new thread


@refusing_os_errors()
def replace(path: str | os.PathLike[str], write: Callable[[str], None]) -> None:
    """Replace a file atomically: ``write`` creates it under a temporary name, then it is renamed.

    Args:
        path: A local path, or an address that fsspec knows. A link is replaced, and its target stays.
        write: Called with the temporary name.
    """
    if is_local(path):
        with _replacing(path) as part:
            write(part)
            to_disk(part)
        return
    # A bucket cannot rename, so the file is copied. Until that has succeeded, readers take the part.
    part = f"{path}.part"
    if addresses.surviving(str(path)) == part:
        # After a kill this is the only whole copy, and it is about to be overwritten.
        addresses.copy(part, str(path))
    write(part)
    addresses.copy(part, str(path))
    with suppress(OSError):  # the next save replaces it
        addresses.remove(part)


@contextmanager
def staged(checkpoint: dict[str, Any], path: str | os.PathLike[str]) -> Iterator[None]:
    """Write a local checkpoint under a temporary name, and flush it during the block. Unless that raises, it replaces ``path``."""
    with _replacing(path) as part, ThreadPoolExecutor(1) as pool:
        _write(checkpoint, part)
        flush = pool.submit(to_disk, part)
        yield
        flush.result()


@contextmanager
def _replacing(path: str | os.PathLike[str]) -> Iterator[str]:
    """Yield a temporary name. The block must flush the file, or a power cut could leave the final name without contents."""
    target = entry(path)
    folder = os.path.dirname(target)
    os.makedirs(folder, exist_ok=True)
    with atomic.replacing(Path(target), Path(f"{target}.part"), _replace_or_keep) as part:
        yield str(part)
    to_disk(folder)  # makes the new name durable


def _replace_or_keep(part: Path, target: Path) -> None:
    """Give a complete file its name. If another program holds the old one for too long, keep the new one beside it."""
    try:
        held.replace(part, target)
    except OSError as error:
        if not held.is_in_use(error):
            raise
        beside = target.with_name(f"{target.name}.new")
        shutil.copyfile(part, beside)
        to_disk(beside)
        raise as_refusal(OSError(f"another program holds {target} open, so the new file is {beside}")) from error


@refusing_os_errors()
def exchange(part: str, path: str | os.PathLike[str]) -> None:
    """Replace the file or folder at ``path`` by a complete one, and then remove the old one.

    If the file system cannot exchange folders atomically, the old one is renamed first; :func:`latest` finds it.

    Raises:
        IsADirectoryError: ``path`` is a folder with files that do not belong to a checkpoint.
    """
    target = entry(path)
    before = f"{target}.before"
    is_folder = os.path.isdir(target) and not os.path.islink(target)
    if is_folder:
        for name in os.listdir(target):
            if not _SHARDED.fullmatch(name):
                raise IsADirectoryError(f"{path} has other files, such as {name!r}: the checkpoint is at {part}")
    for folder, _, files in os.walk(part):
        for name in files:
            to_disk(os.path.join(folder, name))
        to_disk(folder)
    are_files = not os.path.isdir(part) and not is_folder
    if are_files or not os.path.lexists(target):
        held.replace(part, target)
    elif not _swap(part, target):
        remove(before)
        held.replace(target, before)
        held.replace(part, target)
    to_disk(os.path.dirname(target))
    remove(before)
    remove(part)


def _swap(one: str, other: str) -> bool:
    """Exchange two names atomically; False if the system cannot (Linux can, with most file systems)."""
    swap = None
    if sys.platform == "linux":
        swap = getattr(ctypes.CDLL(None), "renameat2", None)
    if swap is None:
        return False
    return swap(_AT_FDCWD, os.fsencode(one), _AT_FDCWD, os.fsencode(other), _RENAME_EXCHANGE) == 0


def latest(path: Any) -> Any:
    """``path``, or the old version if the process was killed while :func:`exchange` replaced it."""
    if os.path.exists(real(path)):
        return path
    return next(filter(os.path.exists, (f"{entry(path)}.before", f"{real(path)}.before")), path)


@refusing_os_errors()
def remove(path: str) -> None:
    """Remove a file, a link or a folder, if it exists."""
    if os.path.isdir(path) and not os.path.islink(path):
        held.remove_folder(path)
    elif os.path.lexists(path):
        held.remove(path)


@refusing_os_errors()
def refuse_changed(path: str | os.PathLike[str]) -> None:
    """Compare the checksums in a file, which torch writes but does not read.

    Raises:
        ValueError: a checksum is wrong.
    """
    with open(path, "rb") as file:
        first = file.read(2)
    if not first:
        raise RefusalError("it is empty")
    if not zipfile.is_zipfile(path):
        if first == b"PK":
            raise RefusalError("its end is missing")
        return  # the old format has no checksums
    with zipfile.ZipFile(path) as parts:
        if not any(part.CRC for part in parts.infolist()):
            return  # written with torch.serialization.set_crc32_options(False)
        try:
            changed = parts.testzip()
        except (zipfile.BadZipFile, EOFError) as error:
            changed = str(error)
    if changed is not None:
        raise RefusalError(f"it has changed since it was written (checksum of {changed}); use another checkpoint")


def _write(checkpoint: dict[str, Any], path: str) -> None:
    try:
        with open(path, "wb") as file:
            torch.save(checkpoint, file)
    except RuntimeError as error:  # torch raises this on a full disk
        reason = error.__context__
        while reason is not None and not isinstance(reason, OSError):
            reason = reason.__context__
        if reason is None:
            raise
        raise as_refusal(OSError(reason.errno, f"{os.strerror(reason.errno or 0)}: {path} is not written")) from error


def _write_to_address(checkpoint: dict[str, Any], address: str) -> None:
    with tempfile.TemporaryDirectory(prefix="dopt-checkpoint-") as folder:
        file = os.path.join(folder, "copy.ckpt")
        _write(checkpoint, file)
        if _OF_ONE_SAVE.fullmatch(address):
            addresses.upload(file, address)
        else:
            replace(address, lambda part: addresses.upload(file, part))


def is_local(path: str | os.PathLike[str]) -> bool:
    """Whether a path is no fsspec address."""
    return "://" not in str(path)


def real(path: str | os.PathLike[str]) -> str:
    """A local path with ``~`` and links followed."""
    return os.path.realpath(os.path.expanduser(path))


def entry(path: str | os.PathLike[str]) -> str:
    """A local path with ``~`` and the links among its folders followed. A write there replaces a link, not its target."""
    folder, name = os.path.split(os.path.expanduser(path).rstrip("/"))
    return os.path.join(os.path.realpath(folder), name)


def exists(path: str | os.PathLike[str]) -> bool:
    """Whether there is a file or folder at a path or address."""
    return addresses.info(path) is not None


def touch(path: str, content: bytes = b"") -> None:
    """Create a small file at a path or address, with its folder."""
    fs, inner = addresses.uncached(path)
    fs.makedirs(inner.rpartition("/")[0], exist_ok=True)
    fs.pipe_file(inner, content)


@refusing_os_errors()
def names(folder: str | os.PathLike[str]) -> list[str]:
    """The names in a folder at a path or address; none if there is no such folder."""
    fs, inner = addresses.uncached(folder)
    try:
        entries = [str(entry).rstrip("/") for entry in fs.ls(inner, detail=False)]
    except (FileNotFoundError, NotADirectoryError):
        return []
    return sorted(os.path.basename(entry) for entry in entries if entry != inner.rstrip("/"))


def discard(folder: str) -> None:
    """Remove a folder at a path or address. Other ranks may remove it at the same time."""
    if is_local(folder):
        shutil.rmtree(os.path.expanduser(folder), ignore_errors=True)
        return
    fs, inner = addresses.uncached(folder)
    for name in names(folder):
        with suppress(FileNotFoundError):
            fs.rm(f"{inner}/{name}", recursive=True)
    discard_if_empty(folder)


def discard_if_empty(folder: str) -> None:
    """Remove a folder at a path or address, unless it has files or is a link."""
    fs, inner = addresses.uncached(folder)
    with suppress(OSError):
        if fs.isdir(inner) and not names(folder):  # buckets have no empty folders
            fs.rmdir(inner)


@refusing_os_errors()
def download(address: str, path: str) -> str:
    """Copy a file from an address to a local path, and return this path."""
    fs, inner = addresses.uncached(addresses.surviving(address))
    with fs.open(inner, "rb") as there, open(path, "wb") as here:
        shutil.copyfileobj(there, here, 2**24)
    return path
