"""The variables that ``dopt host`` and ``dopt join`` set for the training process, and its answer that it has joined."""

from __future__ import annotations

import inspect
import os
import re
import socket
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.processes.rendezvous import LAUNCHER_FOLDER
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt_command.store import weights
from lightning_dopt_command.store.stores import check_url
from lightning_dopt_command.store.weights import Weight

STORE, SITE, FOLDER = "DOPT_STORE", "DOPT_SITE", LAUNCHER_FOLDER
"""The variables with the address of the run, the name of this machine, and the folder of its launcher."""
STARTED = "DOPT_STARTED"
"""The variable with the time at which the launcher has started, in seconds since the epoch."""
ALLOW_CHANGES, LOCAL_FITS = "DOPT_ALLOW_CHANGES", "DOPT_LOCAL_FITS"
"""The variables for the launcher's options ``--allow_changes`` and ``--local_fits``."""
WEIGHT, LOCKSTEP = "DOPT_WEIGHT", "DOPT_LOCKSTEP"
"""The variables for the launcher's ``--weight``, and for the host's ``--lockstep``."""

_FOR_THE_MACHINE = frozenset(
    {
        "timeout",
        "process_group_backend",
        "start_method",
        "accelerator",
        "parallel_devices",
        "cluster_environment",
        "checkpoint_io",
        "precision_plugin",
    }
)
"""Options of the ranks within one machine. They keep their meaning."""
_ALREADY_SO: dict[str, tuple[Any, ...]] = {
    "evaluate": ("auto", "consensus", "anchor"),
    "offload": ("auto", True, False),
    "shard_outer": (True, False),
    "last_round": (True,),
    "state_dtype": ("float32",),
}
"""Values that ask for what a site does anyway: it validates the run's model, and keeps that once, off the device."""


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


def tell_joined() -> None:
    """Tell a launcher that the run has accepted this machine, so that a restart may help from now on."""
    own = folder()
    if own is not None:
        (own / "joined").touch()


def store_url(owner: str, url: str | Path | None) -> str:
    """Return the address of the run: ``url``, or else the variable.

    Raises:
        ValueError: there is no valid address, or ``url`` names another run than the launcher's.
    """
    if is_lockstep():
        raise RefusalError(f'{owner}: has no fixed ranks, which `dopt host --lockstep` asks for; use "slow_link"')
    if url is None:
        return check_url(os.environ.get(STORE), owner)
    given = check_url(url, owner)
    if is_launched() and _normalized(given) != _normalized(os.environ.get(STORE, given)):
        raise RefusalError(
            f"{owner}(url={given!r}): is not the run of `dopt host` or `dopt join`; remove the url argument"
        )
    return given


def _normalized(url: str) -> str:
    path = url.removeprefix("file://")
    if "://" in path:
        return path.rstrip("/")
    return os.path.realpath(os.path.expanduser(path))


def site_name() -> str:
    """Return the default name of this site: the variable, or else the name of the machine."""
    machine = re.sub(r"[^A-Za-z0-9._-]", "-", socket.gethostname()).lstrip("._-")[:80]
    return os.environ.get(SITE) or machine or "site"


def options_for_site(owner: str, options: Mapping[str, Any]) -> dict[str, Any]:
    """Return those options of a strategy of fixed ranks that a site takes.

    Raises:
        ValueError: an option asks for something that only fixed ranks do.
    """
    defaults = inspect.signature(ReplicaStrategy.__init__).parameters
    for name, value in options.items():
        is_default = name in defaults and value == defaults[name].default
        if not (is_default or name in _FOR_THE_MACHINE or value in _ALREADY_SO.get(name, ())):
            raise RefusalError(
                f"{owner}({name}={value!r}): is for fixed ranks; remove it under `dopt host` and `dopt join`"
            )
    return {name: value for name, value in options.items() if name in _FOR_THE_MACHINE}
