"""The folder of one machine of a run.

::

    lock            held by the running ``dopt host`` or ``dopt join``
    machine.json    this machine's name, and how it reaches the run
    joined          touched by the training process once it has joined the run
    admitted-<n>    names the launch in which the run has accepted the n-th fit
    seed            see :mod:`lightning_dopt_command.store.seeds`
    progress.json   the number of fits that the command has had, and the stage of the last
    unfinished      left by a command that has trained, and has then failed or was interrupted
    logs            names the folder with the logs of ``dopt fit``
    first-steps     left by a command that has ended in its first two steps
    lacked-memory   left by a command that has run out of memory
    stop-requests   on Windows: the signals for the command
    restart/        the checkpoint from which a restarted command resumes
    runs/<n>/       own/ and restart/ of the n-th fit, from the second on
    own/            the training process's own copy of the model
    copied/         own/, restart/ and runs/ of the machine from which this folder was copied
    ranks/          with fixed ranks: see :mod:`lightning_dopt_command.relay.layout`
    identity.pem    of a host: its key, certificate and secret
    invitation      of a host: the word for the other machines
    objects/        of a host: the run
"""

from __future__ import annotations

import os
import re
import secrets
import shutil
import socket
import time
from contextlib import ExitStack, suppress
from pathlib import Path

from lightning_dopt_command import atomic
from lightning_dopt_command.errors import as_refusal
from lightning_dopt_command.relay import layout
from lightning_dopt_command.store import latest, places, progress, series
from lightning_dopt_command.system import files, held

STARTING = ".starting"
_LONGEST_NAME = 80
_LOCK_SECONDS = 1.0
"""Time to wait for the lock. After a launcher was killed, it is held until the command has been killed too."""


class Folder:
    """A machine's folder. As a context manager it creates the folder, and locks it against a second launcher.

    Args:
        path: The folder as the user has typed it.
        name: The machine's name; ``None`` keeps the earlier one, or makes one up.
    """

    name: str
    lock: int
    """File descriptor that holds the lock."""

    def __init__(self, path: Path, name: str | None) -> None:
        self.typed = path
        self.path = path.expanduser().absolute()
        self.joined = self.path / "joined"
        self.given_name = name
        """The name that the user has chosen, if any."""

    def __enter__(self) -> Folder:
        try:
            self.path.mkdir(parents=True, exist_ok=True)
            self.lock = os.open(self.path / "lock", os.O_RDWR | os.O_CREAT, 0o600)
        except OSError as error:
            raise as_refusal(
                OSError(f"--dir {self.typed}: {error.strerror}; use a folder that you can write to")
            ) from error
        with ExitStack() as undo:
            undo.callback(os.close, self.lock)
            self._take_lock()
            held.remove(self.path / layout.LAUNCHER)  # a killed launcher leaves it
            self.earlier = places.MachineFile.read(self.path)
            """The machine of the last launch in this folder."""
            self.name = self.given_name or (self.earlier.name if self.earlier else _new_name())
            undo.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self.lock)

    @property
    def starting_name(self) -> str:
        """The name under which a host lists this machine's launcher, which is there also before and between fits."""
        return self.name[: _LONGEST_NAME - len(STARTING)] + STARTING

    def become_new_machine(self) -> None:
        """Take a new name, and set aside the state of the machine with the old one, so that no work counts twice."""
        self.name = _new_name()
        aside = self.path / "copied"
        shutil.rmtree(aside, ignore_errors=True)
        for name in (places.OWN, "restart", series.RUNS, progress.UNFINISHED):
            if (self.path / name).exists():
                aside.mkdir(exist_ok=True)
                held.replace(self.path / name, aside / name)

    def begin_command(self) -> None:
        """Remove what an earlier start of the command has told the launcher."""
        held.remove(self.joined)
        held.remove(self.path / progress.FILE)
        held.remove(self.path / latest.FILE)

    def end_command(self, status: int) -> None:
        """Note whether the same command has work left, for which it must pass through its finished fits."""
        if not self.joined.exists():
            return
        mark = self.path / progress.UNFINISHED
        with suppress(OSError):  # a full disk must not hide the command's status
            if status:
                mark.touch()
            else:
                held.remove(mark)

    def progress(self) -> progress.CommandProgress:
        """Return how far the command has come."""
        return progress.CommandProgress.read(self.path) or progress.CommandProgress()

    def remember(self, place: places.RunPlace, hosts: bool) -> None:
        """Keep the name for the next start, and the way to the run for ``dopt status``, ``stop`` and ``export``."""
        store = place.url if place.invitation is None else place.invitation.word
        self.write(places.MACHINE, places.MachineFile(self.name, store, hosts).to_text())

    def write(self, name: str, text: str) -> None:
        """Replace a file at once, with one that only this user can read."""
        atomic.write(self.path / name, text.encode(), private=True)

    def _take_lock(self) -> None:
        deadline = time.monotonic() + _LOCK_SECONDS
        try:
            while not (is_locked := files.lock(self.lock)) and time.monotonic() <= deadline:
                time.sleep(0.05)
        except OSError as error:  # without locks, a second launcher or `dopt rewind` could damage the run
            problem = f"--dir {self.typed} cannot be locked ({error.strerror})"
            raise as_refusal(OSError(f"{problem}; use a folder on a local disk")) from error
        if not is_locked:
            problem = f"--dir {self.typed} is in use by another `dopt host` or `dopt join`"
            raise as_refusal(OSError(f"{problem}: stop that one, or use a different --dir"))


def _new_name() -> str:
    """Return the host name with a suffix, since rented machines and containers often have equal names."""
    host = re.sub(r"[^A-Za-z0-9_-]", "-", socket.gethostname().partition(".")[0]).lstrip("_-")
    return f"{host[:40] or 'machine'}-{secrets.token_hex(3)}"
