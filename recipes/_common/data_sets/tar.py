"""The files in a tar file, and the samples of WebDataset that they form.

The readers of ``webdataset`` and ``datasets`` need the files of a sample side by side, and end a key at its first dot.
"""

from __future__ import annotations

import codecs
import posixpath
import tarfile
import unicodedata
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from lightning_dopt.files import is_hidden

from .names import shared_depth


class Member(NamedTuple):
    """A file within a tar file without compression."""

    name: str
    start: int
    size: int

    def read(self, stream: BinaryIO) -> bytes:
        """Return its content."""
        stream.seek(self.start)
        return stream.read(self.size)

    def decoded(self, stream: BinaryIO) -> Any:
        """Return its value as ``datasets`` reads that extension, or else its text."""
        from datasets.packaged_modules.webdataset.webdataset import WebDataset

        decode = WebDataset.DECODERS.get(self.name.rpartition(".")[2].lower(), bytes.decode)
        try:
            return decode(self.read(stream).removeprefix(codecs.BOM_UTF8))
        except ValueError as error:
            raise ValueError(f"{self.name}: {error}") from error


class Sample(NamedTuple):
    """The files with one key, by what follows that in their names."""

    key: str
    files: dict[str, Member]


def members_of(file: Path) -> list[Member]:
    """Return the files that are not hidden. A link has the content of its target."""
    found = []
    links = {}
    with tarfile.open(file) as archive:
        while header := archive.next():
            archive.members.clear()  # type: ignore[attr-defined]  # millions would fill the memory
            folder, name = posixpath.split(header.name)
            if not header.isdir() and not is_hidden(name):
                found.append(Member(_plain(header.name), header.offset_data, header.size))
            if header.linkname:
                links[_plain(header.name)] = _plain(posixpath.join(folder if header.issym() else "", header.linkname))
        # tarfile takes a download that broke off between two files for a complete one.
        archive.fileobj.seek(archive.offset)
        if archive.fileobj.read(tarfile.BLOCKSIZE) != bytes(tarfile.BLOCKSIZE):
            raise EOFError("its end is missing")
    by_name = {member.name: member for member in found}
    depth = shared_depth(by_name)
    visible = (member for member in found if not any(map(is_hidden, member.name.split("/")[depth:])))
    return [by_name.get(links.get(member.name, ""), member)._replace(name=member.name) for member in visible]


def _plain(name: str) -> str:
    return unicodedata.normalize("NFC", posixpath.normpath(name)).lstrip("/")


def samples_of(members: Sequence[Member], endings: Collection[str]) -> list[Sample]:
    """Group files in any order. A key is what stands before one of the endings, or else before the extension."""
    dotted = {f".{ending.lower()}" for ending in endings}
    keys = {each.name[: -len(ending)] for ending in dotted for each in members if each.name.lower().endswith(ending)}
    samples = []
    latest: dict[str, Sample] = {}
    for member in members:
        key = _key_of(member.name, keys)
        field = member.name[len(key) + 1 :]
        if key not in latest or field in latest[key].files:  # joined shards may repeat their keys
            latest[key] = Sample(key, {})
            samples.append(latest[key])
        latest[key].files[field] = member
    return samples


def _key_of(name: str, keys: Collection[str]) -> str:
    key, ending = posixpath.splitext(name)
    stem = key
    while ending and key not in keys:
        key, ending = posixpath.splitext(key)
    return key if key in keys else stem
