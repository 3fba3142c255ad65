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

_WINDOW, _WINDOWS = 2**20, 16
"""A larger file than this many windows is compared in as many, evenly spaced. The last has the checksums that torch writes."""


def uncached(path: str | os.PathLike[str]) -> tuple[Any, str]:
    """The file system of a path, without the listings that it remembers: other ranks change the same folders."""
    fs, inner = url_to_fs(str(path))
    fs.invalidate_cache()
    return fs, inner


@refusing_os_errors()
def info(path: str | os.PathLike[str]) -> dict[str, Any] | None:
    """Return the metadata of a file or folder; ``None`` if there is none. Unlike in fsspec, a refusal is an error."""
    fs, inner = uncached(path)
    try:
        return dict(fs.info(inner))
    except (FileNotFoundError, NotADirectoryError):
        return None


def upload(file: str, address: str) -> None:
    """Copy a local file to an address at which nothing of value is.

    Raises:
        OSError: the file is not at its target afterwards.
    """
    fs, inner = uncached(address)
    with suppress(OSError):  # keys need not be allowed to create their bucket; the upload tells of a missing folder
        fs.makedirs(inner.rpartition("/")[0], exist_ok=True)
    fs.put_file(file, inner)
    _verify(address, _signature(file))


def copy(source: str, address: str) -> None:
    """Copy a file within a file system; one that cannot copy renames it.

    Raises:
        OSError: the file is not at its target afterwards.
    """
    expected, (fs, inner) = _signature(source), uncached(address)
    if expected is None:
        raise as_refusal(OSError(f"{source} was written without an error, but is not there"))
    try:
        fs.cp_file(url_to_fs(source)[1], inner)
    except NotImplementedError:
        fs.mv(url_to_fs(source)[1], inner)
    _verify(address, expected)


def remove(address: str) -> None:
    """Remove a file, if it exists."""
    fs, inner = uncached(address)
    with suppress(FileNotFoundError):
        fs.rm(inner)


@refusing_os_errors()
def is_whole(address: str) -> bool:
    """Whether there is a file of ``torch.save`` that has its end."""
    found, (fs, inner) = info(address), uncached(address)
    if found is None or found["type"] != "file":
        return False
    with fs.open(inner, "rb") as file:
        return zipfile.is_zipfile(file)


def surviving(address: str) -> str:
    """``address``, or its successor if that is complete and was cut short on its way there."""
    part = f"{address}.part"
    stays = address.startswith(("http://", "https://")) or is_whole(address)  # nothing is saved over HTTP
    return address if stays or not is_whole(part) else part


def _verify(address: str, expected: tuple[int, bytes] | None) -> None:
    if _signature(address) != expected:
        raise as_refusal(OSError(f"{address} was written without an error, but does not read back as it was written"))


def _signature(path: str) -> tuple[int, bytes] | None:
    found, (fs, inner) = info(path), uncached(path)
    if found is None:
        return None
    size, digest = int(found["size"]), hashlib.sha256()
    starts = [k * (size - _WINDOW) // (_WINDOWS - 1) for k in range(_WINDOWS)]
    for start, stop in [(start, start + _WINDOW) for start in starts] if size > _WINDOW * _WINDOWS else [(None, None)]:
        digest.update(fs.cat_file(inner, start=start, end=stop))
    return size, digest.digest()
