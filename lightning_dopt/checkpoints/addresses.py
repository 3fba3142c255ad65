"""Files at fsspec addresses. A bucket may refuse, cut or drop a write without an error, so each is read back."""

from __future__ import annotations

import hashlib
import os
import zipfile
from contextlib import suppress
from typing import Any

from fsspec.core import url_to_fs

from lightning_dopt.checkpoints.errors import refusing_os_errors
from lightning_dopt.errors import as_refusal

_WINDOW = 2**20
_WINDOWS = 16
"""A large file is compared in this many evenly spaced windows of ``_WINDOW`` bytes. The last one has torch's checksums."""


def uncached(path: str | os.PathLike[str]) -> tuple[Any, str]:
    """Return the file system of a path, and the path within it. Cached listings are dropped, since other ranks write there."""
    fs, inner = url_to_fs(str(path))
    fs.invalidate_cache()
    return fs, inner


@refusing_os_errors()
def info(path: str | os.PathLike[str]) -> dict[str, Any] | None:
    """Return the metadata of a file or folder; ``None`` if there is none. Unlike in fsspec, denied access is an error."""
    fs, inner = uncached(path)
    try:
        return dict(fs.info(inner))
    except (FileNotFoundError, NotADirectoryError):
        return None


def upload(file: str, address: str) -> None:
    """Copy a local file to an address. This is not atomic, so nothing of value may be there.

    Raises:
        OSError: the file is not at its target afterwards.
    """
    fs, inner = uncached(address)
    # The credentials may not allow creating a bucket. If the folder is really missing, the upload fails.
    with suppress(OSError):
        fs.makedirs(inner.rpartition("/")[0], exist_ok=True)
    fs.put_file(file, inner)
    _verify(address, _signature(file))


def copy(source: str, address: str) -> None:
    """Copy a file within a file system; one that cannot copy renames it.

    Raises:
        OSError: the file is not at its target afterwards.
    """
    expected = _signature(source)
    fs, inner = uncached(address)
    if expected is None:
        raise as_refusal(OSError(f"{source} was written without an error, but is not there"))
    _, inner_source = url_to_fs(source)
    try:
        fs.cp_file(inner_source, inner)
    except NotImplementedError:
        fs.mv(inner_source, inner)
    _verify(address, expected)


def remove(address: str) -> None:
    """Remove a file, if it exists."""
    fs, inner = uncached(address)
    with suppress(FileNotFoundError):
        fs.rm(inner)


@refusing_os_errors()
def is_whole(address: str) -> bool:
    """Return whether a file of ``torch.save`` is at an address, and is not cut short."""
    found = info(address)
    fs, inner = uncached(address)
    if found is None or found["type"] != "file":
        return False
    with fs.open(inner, "rb") as file:
        return zipfile.is_zipfile(file)


def surviving(address: str) -> str:
    """Return the address to read: ``address``, or its complete ``.part`` file if the copy from there was interrupted."""
    # Nothing is saved over HTTP.
    if address.startswith(("http://", "https://")) or is_whole(address):
        return address
    part = f"{address}.part"
    if is_whole(part):
        return part
    return address


def _verify(address: str, expected: tuple[int, bytes] | None) -> None:
    if _signature(address) != expected:
        raise as_refusal(OSError(f"{address} was written without an error, but does not read back as it was written"))


def _signature(path: str) -> tuple[int, bytes] | None:
    """Return the size and a hash of a file; ``None`` if it does not exist."""
    found = info(path)
    fs, inner = uncached(path)
    if found is None:
        return None
    size = int(found["size"])
    hashed = hashlib.sha256()
    if size <= _WINDOW * _WINDOWS:
        hashed.update(fs.cat_file(inner, start=None, end=None))
    else:
        for window in range(_WINDOWS):
            start = window * (size - _WINDOW) // (_WINDOWS - 1)
            hashed.update(fs.cat_file(inner, start=start, end=start + _WINDOW))
    return size, hashed.digest()
