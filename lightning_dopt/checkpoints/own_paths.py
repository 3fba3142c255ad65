"""The place on this machine of a path that rank 0 has named.

Lightning makes the folders of checkpoints absolute and gives those of rank 0 to all ranks. The callbacks keep these paths,
because they must decide alike on all ranks. A path is translated only where a file is touched.
"""

from __future__ import annotations

import os
import tempfile
from pathlib import PurePath
from typing import Any

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.errors import as_refusal


def bases() -> list[str]:
    """Return the folders that a user's paths may be relative to: the working folder and the home folder."""
    return [whole_files.real("."), whole_files.real("~")]


class OwnPaths:
    """Knows which folder of this machine stands for which folder of rank 0."""

    def __init__(self) -> None:
        self._folders: dict[str, str] = {}
        self._bases: list[tuple[str, str]] = []
        self._pinned: set[str] = set()

    def pin(self, first: str, own: str) -> None:
        """Let a folder of this machine stand for one of rank 0, wherever both lie."""
        self._folders[first] = own
        self._pinned.add(first)

    def agree(self, disks: Disks, folders: list[str]) -> None:
        """Pair this rank's folders with those that rank 0 has in the same order. Collective."""
        first_bases, first_folders = disks.from_first((bases(), folders))
        for first, own in zip(first_folders, folders, strict=False):
            self.learn(first, own, first_bases)

    def learn(self, first: str, own: str, first_bases: list[str]) -> None:
        """Choose the folder of this machine for one of rank 0.

        A folder within the working or home folder on both machines keeps its relative path. That of rank 0 counts, since it
        may hold a version or a time. Any other folder is that of rank 0, as in Lightning, unless it cannot be written here.

        Args:
            first: The folder of rank 0.
            own: The folder that this rank has named for the same purpose.
            first_bases: The :func:`bases` of rank 0.
        """
        self._bases = list(zip(first_bases, bases(), strict=True))
        if first in (own, *self._pinned) or not os.path.isabs(first) or not whole_files.is_local(own):
            return
        own = whole_files.real(own)
        chosen = first
        for theirs, mine in self._bases:
            moved = _moved(first, theirs, mine)
            if moved is not None and PurePath(own).is_relative_to(mine):
                chosen = moved
                break
        if not os.access(_nearest_existing(chosen), os.W_OK):
            chosen = own
        self._folders[first] = chosen

    def here(self, path: Any) -> str:
        """Return the path on this machine of a checkpoint or its folder."""
        if str(path) in self._folders:
            return self._folders[str(path)]
        folder, name = os.path.split(str(path))
        if folder in self._folders:
            return os.path.join(self._folders[folder], name)
        # The name of a checkpoint may contain slashes. Then the deepest known folder above it counts.
        for first in sorted(self._folders, key=len, reverse=True):
            moved = _moved(str(path), first, self._folders[first])
            if moved is not None and not self._is_own(str(path)):
                return moved
        return str(path)

    def _is_own(self, path: str) -> bool:
        return any(PurePath(path).is_relative_to(own) for own in self._folders.values())

    def places(self, path: Any) -> list[str]:
        """Return the paths at which this rank may have its part of a checkpoint: its own, and that of rank 0."""
        moved = [_moved(str(path), theirs, mine) for theirs, mine in self._bases]
        found = dict.fromkeys([self.here(path), str(path), *filter(None, moved)])
        return [place for place in found if place == self.here(path) or _may_look(place)]

    def existing(self, path: Any) -> str:
        """Return the first of the :meth:`places` of a local checkpoint that exists, or else the first."""
        places = self.places(path)
        return next((place for place in places if os.path.exists(whole_files.latest(place))), places[0])


def try_write(folder: str) -> None:
    """Write a file where a local folder is or will be, and leave nothing behind.

    Raises:
        OSError: that has failed.
    """
    try:
        with tempfile.TemporaryFile(dir=_nearest_existing(folder), buffering=0) as file:
            file.write(b"\0")
    except OSError as error:
        advice = "give that machine a folder that it can write; a relative path is relative on each machine"
        raise as_refusal(OSError(error.errno, f"{error.strerror}; {advice}")) from error


def _moved(path: str, source: str, target: str) -> str | None:
    """Return a path with another beginning; ``None`` if it does not lie within ``source``."""
    if not PurePath(path).is_relative_to(source):
        return None
    return str(PurePath(target, PurePath(path).relative_to(source)))


def _nearest_existing(path: str) -> str:
    """Return a local path if it exists, or else the nearest of its parents that does."""
    path = whole_files.real(path)
    while not os.path.exists(path) and path != os.path.dirname(path):
        path = os.path.dirname(path)
    return path


def _may_look(path: str) -> bool:
    """Return whether this process may look for a path. It may not in the home folder of another user."""
    return not whole_files.is_local(path) or os.access(_nearest_existing(os.path.dirname(path) or "."), os.X_OK)
