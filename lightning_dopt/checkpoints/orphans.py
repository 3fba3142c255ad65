"""Finds the saves of a run that have lost their main file, as when a library deletes its checkpoints with ``os.remove``."""

from __future__ import annotations

import os
import re
import zipfile

from lightning_dopt.checkpoints import replica_files

_TAG = re.compile(replica_files.TAG.pattern.encode())


class Orphans:
    """Knows the local saves that this run has written. Only the rank with the main files can judge them."""

    def __init__(self) -> None:
        self._paths: dict[str, str] = {}
        """The path of each save by its tag, the oldest first."""
        self._renamed: set[str] = set()
        """The tags of the saves that a file with another name needs."""
        self._tags_in: dict[tuple[str, int, int], set[str]] = {}

    def add(self, path: str, tag: str) -> None:
        """Note a complete save. It replaces the one before at its path, unless that was renamed."""
        self._paths = {old: at for old, at in self._paths.items() if at != path or old in self._renamed}
        self._paths[tag] = path

    def renamed_from(self, path: str) -> list[str]:
        """Return the tags of the saves at a path that the last :meth:`take` has found under another name."""
        return [tag for tag in self._renamed if self._paths[tag] == path]

    def take(self) -> list[tuple[str, list[str]]]:
        """Return the path and the tag of each save that no file beside it names, except for the newest."""
        found = []
        named: dict[str, set[str]] = {}
        newest = next(reversed(self._paths), None)
        for tag, path in list(self._paths.items()):
            real = replica_files.resolve(path)
            if os.path.exists(real) and tag not in self._renamed:
                continue
            if not os.path.isdir(replica_files.folder(path, tag)):
                del self._paths[tag]
                continue
            folder = os.path.dirname(real)
            if folder not in named:
                named[folder] = self._named_in(folder)
            if tag in named[folder]:
                self._renamed.add(tag)
            elif tag != newest:
                found.append((self._paths.pop(tag), [tag]))
        self._renamed.intersection_update(self._paths)
        return found

    def _named_in(self, folder: str) -> set[str]:
        """Return the tags in the files of a folder; all that are known if a file cannot be read."""
        tags: set[str] = set()
        try:
            for entry in list(os.scandir(folder)):
                if entry.is_file():
                    version = (entry.path, entry.inode(), entry.stat().st_mtime_ns)
                    if version not in self._tags_in:
                        self._tags_in[version] = _read_tags(entry.path)
                    tags |= self._tags_in[version]
        except (OSError, zipfile.BadZipFile):
            return set(self._paths)
        return tags


def _read_tags(file: str) -> set[str]:
    """Return the tags in a file of ``torch.save``. Its pickle is searched as bytes, and no tensor is read."""
    if not zipfile.is_zipfile(file):
        return set()
    with zipfile.ZipFile(file) as archive:
        pickles = [archive.read(name) for name in archive.namelist() if name.endswith("/data.pkl")]
    return {tag.decode() for content in pickles for tag in _TAG.findall(content)}
