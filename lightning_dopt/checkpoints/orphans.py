"""Decides when the replicas' files of a save may be deleted.

One rule holds wherever files go: **a save stays while any file in the folder of its checkpoint names its tag**, so a renamed,
copied, linked or compressed main file keeps it. Without such a file it goes at once if this run has replaced or removed the main
file. If the file has vanished in another way, it may have been deleted or only moved away. Such a save stays until files have
vanished :data:`GRACE` more times. That shows a library that deletes its checkpoints by itself, at a certain age. So the disk
does not fill, saves that vanish at this age then go at once, except for the newest.
"""

from __future__ import annotations

import os
import re
import zipfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from fsspec.compression import compr
from fsspec.utils import infer_compression

from lightning_dopt.checkpoints import replica_files, whole_files
from lightning_dopt.checkpoints.shard_folders import META

GRACE = 3
"""Saves outlast their vanished main files this many times. Files that vanish between the same two saves count once."""
_TAG = re.compile(replica_files.TAG.pattern.encode())
_HEAD = 2**24
"""The bytes that are searched in a file that is compressed or cut short. ``torch.save`` begins with its pickle."""


@dataclass
class _Save:
    """A save that this run may delete one day."""

    path: str
    is_searchable: bool
    """Whether the tag can be found in its main file, which is not so in a bucket or a custom format."""
    number: int
    """The count of saves up to this one."""
    is_given_up: bool = False
    """Whether this run has replaced or removed its main file."""
    last_age: int | None = None
    """The number of later saves when its main file vanished; ``None`` while it has one."""
    vanishing: int = 0
    """The count of vanishings at that time."""


class Orphans:
    """Knows the saves of a run. Only the rank with the main files can judge them."""

    def __init__(self) -> None:
        self._saves: dict[str, _Save] = {}
        self._count = 0
        self._vanishings = 0
        self._usual_ages: set[int] = set()
        self._tags_in: dict[tuple[str, int, int], set[str]] = {}
        self._known_at_failure: dict[tuple[str, int, int], set[str]] = {}
        self.vanished: str | None = None
        """The last checkpoint that has lost its replicas because its main file stayed away."""

    def add(self, path: str, tags: Iterable[str], is_searchable: bool) -> None:
        """Note saves that have a folder at a path."""
        for tag in tags:
            if tag not in self._saves:
                self._count += 1
                self._saves[tag] = _Save(path, is_searchable, self._count)

    @contextmanager
    def giving_up(self, path: str, unseen: bool = False) -> Iterator[None]:
        """Note that this run replaces or removes the main file at a path in this block. After an error its saves stay.

        Args:
            path: Path of the main file.
            unseen: Whether all saves at this path are meant, whichever of them the file names.
        """
        named = self._named_by(path) if whole_files.is_local(path) else set()
        yield
        for tag, save in self._saves.items():
            if save.path != path:
                save.is_given_up |= tag in named
            elif save.is_searchable and not unseen:
                # A later save of the same run would have replaced this file, unless it was cut short.
                save.is_given_up |= any(replica_files.follows(tag, other) for other in named)
            else:
                save.is_given_up = True

    def _named_by(self, path: str) -> set[str]:
        """Return the tags in a main file; none if it is missing, cannot be read, or is only a link to another."""
        place = whole_files.entry(path)
        try:
            return set() if os.path.islink(place) else self._tags_of(_version(place))
        except Exception:
            return set()

    def take(self, only_at: str | None = None) -> list[tuple[str, str]]:
        """Return the path and the tag of each save that is to be deleted now, and forget these."""
        saves = {tag: save for tag, save in self._saves.items() if only_at in (None, save.path)}
        paths = {save.path for save in saves.values() if save.is_searchable}
        kinds = {(os.path.dirname(whole_files.entry(path)), os.path.splitext(path)[1]) for path in paths}
        named = {tag for folder, suffix in kinds for tag in self._named_in(folder, suffix)}

        for tag in named.intersection(saves):
            saves[tag].is_given_up = False
            saves[tag].last_age = None
        unnamed = [save for tag, save in saves.items() if tag not in named]
        self._note_vanished([save for save in unnamed if save.is_searchable and not save.is_given_up])

        due = []
        for tag, save in saves.items():
            is_deleted = save.last_age in self._usual_ages and save.number < self._count
            if is_deleted and whole_files.exists(replica_files.folder(save.path, tag)):
                self.vanished = save.path
            if is_deleted or save.is_given_up:
                due.append((self._saves.pop(tag).path, tag))
        return due

    def _note_vanished(self, saves: list[_Save]) -> None:
        """Note the ages at which main files have vanished, and take those of the files that stay away for usual."""
        now = self._vanishings + 1
        for save in saves:
            if save.last_age is None:
                save.last_age = self._count - save.number
                save.vanishing = now
                if save.last_age not in self._usual_ages:
                    self._vanishings = now
        for save in saves:
            if save.last_age is not None and self._vanishings - save.vanishing >= GRACE:
                self._usual_ages.add(save.last_age)

    def _named_in(self, folder: str, suffix: str) -> set[str]:
        """Return the tags in the files of a folder. Of compressed files, those with ``suffix`` in their name are searched."""
        try:
            names = os.listdir(folder)
        except FileNotFoundError:
            return set()
        except OSError:
            return set(self._saves)
        tags: set[str] = set()
        for name in names:
            if suffix in name or infer_compression(name) is None:
                tags |= self._needed_by(os.path.join(folder, name))
        return tags

    def _needed_by(self, path: str) -> set[str]:
        """Return the tags that a file may name."""
        try:
            version = _version(path)
        except FileNotFoundError:
            return set()
        except OSError:
            version = (path, 0, 0)
        try:
            return self._tags_of(version)
        except Exception:  # each decompressor has errors of its own
            # It cannot name a later save, so a file that stays unreadable does not fill the disk.
            return self._known_at_failure.setdefault(version, set(self._saves))

    def _tags_of(self, version: tuple[str, int, int]) -> set[str]:
        if version not in self._tags_in:
            self._tags_in[version] = {tag.decode() for part in _read(version[0]) for tag in _TAG.findall(part)}
        return self._tags_in[version]


def _version(path: str) -> tuple[str, int, int]:
    """Return the file that has the entries of a checkpoint, and what tells it from other files of that name."""
    file = os.path.join(path, META) if os.path.isdir(path) else path
    state = os.stat(file)
    return file, state.st_ino, state.st_mtime_ns


def _read(file: str) -> list[bytes]:
    """Return the parts of a file that may have a tag. Pickles are searched as bytes, and never loaded."""
    if not os.path.isfile(file):  # reading a pipe would block
        return []
    if zipfile.is_zipfile(file):
        with zipfile.ZipFile(file) as archive:
            pickles = [archive.read(name) for name in archive.namelist() if name.endswith("/data.pkl")]
        if pickles:
            return pickles
    compression = infer_compression(file)
    with open(file, "rb") as raw:
        if compression is not None:
            return [compr[compression](raw, mode="rb").read(_HEAD)]
        # A copy that is still being made lacks the index at its end.
        return [raw.read(_HEAD)] if raw.read(2) == b"PK" else []
