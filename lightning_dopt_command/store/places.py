"""Where a run is, from what a user types: a bucket, a folder, an invitation, or the folder of ``dopt host`` or ``dopt join``."""

from __future__ import annotations

import glob
import json
import os
import sys
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import asdict, dataclass, field
from functools import cache
from pathlib import Path
from typing import Any

from lightning_dopt_command.store import series
from lightning_dopt_command.store.host import pasted
from lightning_dopt_command.store.host.invitation import PREFIX, Invitation
from lightning_dopt_command.store.stores import Store, check_url, open_store

MACHINE, OBJECTS, OWN = "machine.json", "objects", "own"
"""Entries of a machine's folder."""
LOGS = "logs"
"""The file in it with the folder in which ``dopt fit`` has last saved its configuration."""
_LONGEST_FILE = 65_536
"""Bytes of a file with an invitation."""


@dataclass(frozen=True)
class RunPlace:
    """The address of a store, with the invitation if it is a host."""

    url: str
    invitation: Invitation | None = None

    @classmethod
    def of(cls, invitation: Invitation) -> RunPlace:
        """Return the place of a host."""
        return cls(invitation.url, invitation)

    def open(self, options: Mapping[str, Any] | None = None, name: str = "") -> Store:
        """Return the store, without connecting to it. With a ``name``, a host lists it among its visitors."""
        if self.invitation is None:
            return open_store(self.url, options)
        from lightning_dopt_command.store.host.store import HostStore  # aiohttp takes long to import

        return HostStore(self.invitation, name)


@dataclass(frozen=True)
class MachineFile:
    """The file in which ``dopt host`` and ``dopt join`` remember a machine's name and its run."""

    name: str
    store: str = field(repr=False)
    """The invitation with which this machine has last reached the run, or the address of a bucket or folder."""
    hosts: bool

    @classmethod
    def read(cls, folder: Path) -> MachineFile | None:
        """Return the machine that has used a folder; ``None`` if none has, or if its file is damaged."""
        try:
            return cls(**json.loads((folder / MACHINE).read_bytes()))
        except (FileNotFoundError, NotADirectoryError):
            return None
        except (ValueError, TypeError):
            _say_damaged(folder.absolute() / MACHINE)
            return None

    def to_text(self) -> str:
        """Return the content of its file, which only the owner may read."""
        return json.dumps(asdict(self)) + "\n"


@cache
def _say_damaged(file: Path) -> None:
    print(f"ignoring {file}, which is damaged; the next `dopt host` or `dopt join` replaces it", file=sys.stderr)


def without_invitation(text: str) -> str:
    """Return a message that may repeat what the user has typed, without any invitation in it."""
    return pasted.hidden(text)


def is_hosted(text: str) -> bool:
    """Return whether this is an invitation, a file with one, or the folder of a machine."""
    text, _ = series.split(text)
    return _word_in(text) is not None or os.path.isfile(os.path.join(os.path.expanduser(text), MACHINE))


def locate(text: str) -> RunPlace:
    """Return the place that a user means. The folder of a host stands for its files, whether it runs or not.

    Args:
        text: An address of a store, an invitation, a file with one, or the folder of a machine.

    Raises:
        ValueError: the address or the invitation is not valid.
    """
    text, _ = series.split(text)
    word = _word_in(text)
    if word is not None:
        return RunPlace.of(pasted.parse(word))
    folder = Path(os.path.expanduser(check_url(text, "dopt")))
    if "://" in text:
        return RunPlace(text)
    machine = MachineFile.read(folder)
    if machine is None:
        is_of_host = (folder / MACHINE).exists() and (folder / OBJECTS).is_dir()
        return RunPlace(str(folder / OBJECTS) if is_of_host else text)
    if machine.hosts:
        return RunPlace(str(folder / OBJECTS))
    if machine.store.startswith(PREFIX):
        return RunPlace.of(Invitation.parse(machine.store))
    return RunPlace(machine.store)


def own_copy(folder: str | Path) -> Path | None:
    """Return the copy of a run that the machine with this folder has saved last; ``None`` if it has none."""
    address, number = series.split(str(folder))
    root = glob.escape(os.path.expanduser(address))  # unlike Path.glob, this takes any text, also an invitation
    runs = ["", f"{series.RUNS}/*/"] if number is None else [series.prefix(number)]
    records = [Path(name) for run in runs for name in glob.glob(f"{root}/{run}{OWN}/*/rounds/[0-9]*")]
    saved = {}
    for record in records:
        with suppress(FileNotFoundError):  # a newer one has just replaced it
            saved[record.parents[1]] = record.stat().st_mtime
    return max(saved, key=saved.__getitem__, default=None)


def _word_in(text: str) -> str | None:
    """Return a text, or the content of the file of this name, if it is meant to be an invitation. It may be mistyped."""
    path = os.path.expanduser(text)
    if os.path.isfile(path):
        with open(path, "rb") as file:
            # UTF-16 has the same letters, with zeros between them.
            content = file.read(_LONGEST_FILE).replace(b"\0", b"").decode("ascii", "ignore").strip()
        if content.startswith(PREFIX) or pasted.has_beginning(content):
            return content
        return None
    if os.path.exists(path):
        return None
    is_cut_short = text.startswith(PREFIX) and text.isalnum()
    is_piece = os.sep not in text and pasted.has_part(text)
    if is_cut_short or is_piece or pasted.has_beginning(text):
        return text
    return None
