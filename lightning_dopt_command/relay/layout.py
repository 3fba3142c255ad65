"""The files and objects of a hosted run with fixed ranks.

::

    launcher.json                   how the ranks reach the running launcher
    lockstep                        at the host: the run began with `--lockstep`
    ranks/readings.jsonl            this machine's own readings of its last fit
    ranks/fit-<n>/last.ckpt         on the first machine: the last complete checkpoint of the n-th fit
    ranks/fit-<n>/last.ckpt.replicas/   the files of this machine's ranks
    ranks/fit-<n>/home              in place of these two: the folder of a recipe, which has them
    ranks/fit-<n>/model.ckpt        on the other machines: the final model, if they have all of it
    ranks/machines.json             at the host: the names of the machines, by number
    objects/ranks/<n>/<start>/      at the host: the readings of a machine
"""

from __future__ import annotations

import os
from pathlib import Path

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.store import places, series

LAUNCHER = "launcher.json"
RANKS = "ranks"
LOCKSTEP = "lockstep"
MACHINES = f"{RANKS}/machines.json"
LAST, MODEL = "last.ckpt", "model.ckpt"
HOME = "home"


def fit_folder(folder: Path, fit: int) -> Path:
    """Return the folder for the checkpoint of a fit, counted from 1."""
    return folder / RANKS / f"fit-{fit}"


def _home_of(fit: Path) -> Path:
    """The note is relative, so that a working folder can be moved as a whole."""
    note = fit / HOME
    return fit / note.read_text(encoding="utf-8") if note.is_file() else fit


def checkpoint_of(address: str) -> str:
    """Return the newest checkpoint in the folder of a machine with fixed ranks. Any other address is returned as it is.

    Raises:
        ValueError: this machine does not have the model.
    """
    typed, fit = series.split(address)
    folder = Path(os.path.expanduser(typed))
    if not (os.path.isfile(folder / places.MACHINE) and os.path.isdir(folder / RANKS)):
        return address
    if fit is None:
        fit = 1
        while fit_folder(folder, fit + 1).is_dir():
            fit += 1
    own = fit_folder(folder, fit)
    for path in (own / LAST, _home_of(own) / LAST, own / MODEL):
        if path.is_file():
            return str(path)
    if not fit_folder(folder, 1).is_dir() and places.own_copy(folder) is not None:
        return address
    raise RefusalError(
        f"{typed} has no model of fit {fit}: with fixed ranks, export on the first machine once it has saved; "
        "`dopt status` names it"
    )
