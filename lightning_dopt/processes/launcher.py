"""All that a training process learns from ``dopt host`` or ``dopt join``, and tells it, in both kinds of hosted run.

The launcher sets variables. The process writes the stage of its fits into the machine's folder, from which the launcher decides
whether a restart can help. Without a launcher, nothing is written.
"""

from __future__ import annotations

import hashlib
import os
import re
import socket
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace
from pathlib import Path

import torch.distributed as dist

from lightning_dopt.comm import SyncError, plain, relayed
from lightning_dopt.comm.hosting import LAUNCHER_FOLDER
from lightning_dopt.engine.host_memory import is_out_of_memory
from lightning_dopt.errors import Refusal
from lightning_dopt.lightning import SIGTERMException, _private
from lightning_dopt_command import readings
from lightning_dopt_command.relay import client
from lightning_dopt_command.store import latest, weights
from lightning_dopt_command.store.progress import FIRST_STEPS, LACKED_MEMORY, UNFINISHED, CommandProgress
from lightning_dopt_command.store.weights import Weight

STORE, SITE, FOLDER = "DOPT_STORE", "DOPT_SITE", LAUNCHER_FOLDER
"""The variables with the address of the run, the name of this machine, and the folder of its launcher."""
STARTED = "DOPT_STARTED"
"""The variable with the time at which the launcher has started, in seconds since the epoch."""
ALLOW_CHANGES, LOCAL_FITS, SAME_DATA = "DOPT_ALLOW_CHANGES", "DOPT_LOCAL_FITS", "DOPT_SAME_DATA"
"""The variables for the launcher's options ``--allow_changes``, ``--local_fits`` and ``--same_data``."""
WEIGHT, LOCKSTEP = "DOPT_WEIGHT", "DOPT_LOCKSTEP"
"""The variables for the launcher's ``--weight``, and for the host's ``--lockstep``."""


def folder() -> Path | None:
    """Return the folder of the launcher that has started this process; ``None`` if none has."""
    given = os.environ.get(FOLDER)
    if not given:
        return None
    return Path(given)


def is_launched() -> bool:
    """Return whether ``dopt host`` or ``dopt join`` has started this process."""
    return folder() is not None


def is_lockstep() -> bool:
    """Return whether the host has asked for fixed ranks, also with ``slow_link``."""
    return is_launched() and bool(os.environ.get(LOCKSTEP))


def weight() -> Weight:
    """Return the launcher's ``--weight``."""
    given = os.environ.get(WEIGHT)
    if not given:
        return None
    return weights.parse(given, f"{WEIGHT}=")


def started_at() -> float:
    """Return the time from which this machine has wanted to train: the start of its launcher, or else now."""
    return float(os.environ.get(STARTED) or time.time())


def site_name() -> str:
    """Return the default name of this site: the variable, or else the name of the machine."""
    machine = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()).lstrip("._-")[:80]
    return os.environ.get(SITE) or machine or "site"


# ---------------------------------------------------------------------- the fits of a command


def begin_fit(process: int | None = None) -> int:
    """Return the number of the fit that begins, from 1. Collective.

    Args:
        process: The process of the script, if it has started this one only for the fit.
    """
    with _changing() as progress:
        _follow_process(progress, process or os.getpid())
        progress.stage = "starting"
    return plain.broadcast(progress.fits + 1, 0)


def _follow_process(progress: CommandProgress, process: int) -> None:
    """Count on in the next script of a shell. A script that torchrun or a loop repeats after a crash gets its runs again."""
    if process == progress.process:
        return
    arguments = hashlib.sha256(repr(sys.argv).encode()).hexdigest()
    # Where the variables were set by hand, nothing tells one command from the next, so each process counts as one.
    if STARTED not in os.environ:
        progress.fits = 0
    elif progress.stage == "training" and arguments == progress.arguments:
        progress.fits = progress.fits_before
    progress.process = process
    progress.arguments = arguments
    progress.fits_before = progress.fits


def taken() -> int:
    """Return the number of fits that have taken a run."""
    return _read().fits


def repeats_unfinished_command() -> bool:
    """Return whether the last command that has trained in this machine's folder has failed, or was interrupted."""
    return _has_mark(UNFINISHED)


def count_trial() -> int:
    """Return the number of a search for a learning rate, among those before the same fit."""
    with _changing() as progress:
        progress.trials += 1
    return progress.trials


def joined() -> None:
    """Count the present fit, which the run has accepted. From now on a restart may mend a crash."""
    with _changing() as progress:
        if progress.stage == "starting":
            progress.fits += 1
            progress.trials = 0
            progress.stage = "training"
    if (own := folder()) is not None:
        (own / "joined").touch()
        (own / f"admitted-{progress.fits}").write_text(os.environ.get(STARTED, ""), encoding="utf-8")


def restarts_admitted_fit() -> bool:
    """Return whether the run has accepted the fit that is starting, in an earlier start under the same launcher."""
    return _has_mark(f"admitted-{taken() + 1}", os.environ.get(STARTED))


def _has_mark(name: str, content: str | None = "") -> bool:
    own = folder()
    return own is not None and (own / name).exists() and (own / name).read_text(encoding="utf-8") == content


def mark_first_steps(have_ended: bool) -> None:
    """Note the start or the end of a fit's first steps. A run that has not come further binds no later command."""
    if (own := folder()) is None:
        return
    if have_ended:
        (own / FIRST_STEPS).unlink(missing_ok=True)
    else:
        (own / FIRST_STEPS).touch()


def has_lacked_memory() -> bool:
    """Return whether a command has run out of memory in this machine's folder."""
    return _has_mark(LACKED_MEMORY)


def finished() -> None:
    """Note that training is over, so that a later error ends the command."""
    with _changing() as progress:
        progress.stage = "finished"


def failed(error: BaseException) -> None:
    """Note an error that a restart would only repeat, and whether an error follows from the end of another fixed rank."""
    # A failing disk or link may recover.
    is_refusal = isinstance(error, Refusal) and not isinstance(error, OSError | SyncError)
    follows = isinstance(error, SyncError | SIGTERMException) or _private.is_lost_connection(error)
    with suppress(OSError):  # it must not hide the error
        progress = _read()
        # Any rank writes this, since it may be the only one with the error.
        if is_refusal and (own := folder()) is not None and progress.stage == "training":
            replace(progress, stage="refused").write(own)
        if is_out_of_memory(error) and (own := folder()) is not None:
            (own / LACKED_MEMORY).touch()
            if (own / FIRST_STEPS).exists() and progress.stage == "training":
                replace(progress, stage="too large").write(own)
        if relayed.is_active():
            client.ask("failure", is_own=is_refusal or not follows)


def report(reading: readings.Reading) -> None:
    """Pass on a status report. With fixed ranks, the launcher also takes it to the host."""
    if relayed.is_active():
        client.ask("reading", text=reading.encoded.decode())
    elif (own := folder()) is not None:
        latest.write(own, reading)


def is_stopped() -> bool:
    """Return whether ``dopt stop`` has asked the fixed ranks to end."""
    return bool(client.ask("is_stopped"))


def _read() -> CommandProgress:
    launch = " ".join(os.environ.get(name, "") for name in (STORE, SITE, STARTED))
    own = folder()
    progress = None if own is None else CommandProgress.read(own)
    if progress is None or progress.launch != launch:
        return CommandProgress(launch)
    return progress


@contextmanager
def _changing() -> Iterator[CommandProgress]:
    """Let the first rank of this machine write what the block changes."""
    progress = _read()
    yield progress
    if (own := folder()) is not None and (dist.get_rank() == 0 or relayed.is_first_on_machine()):
        progress.write(own)
