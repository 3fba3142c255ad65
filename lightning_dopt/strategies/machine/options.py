"""The address and the options of a machine, which ``dopt host`` and ``dopt join`` may override."""

from __future__ import annotations

import inspect
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.processes import launcher
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt_command.store import series
from lightning_dopt_command.store.stores import check_url

_FOR_THE_MACHINE = frozenset(
    {
        "log_metrics",
        "offload",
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
    "shard_outer": (True, False),
    "last_round": (True,),
    "sync_dist": ("always",),
    "state_dtype": ("float32",),
}
"""Values that ask for what a site does anyway: it validates the run's model, and keeps that once."""


def store_url(owner: str, url: str | Path | None) -> str:
    """Return the address of the run: ``url``, or else the variable.

    Raises:
        ValueError: there is no valid address, or ``url`` names another run than the launcher's.
    """
    if launcher.is_lockstep():
        raise RefusalError(f'{owner}: has no fixed ranks, which `dopt host --lockstep` asks for; use "slow_link"')
    if url is None:
        return check_url(os.environ.get(launcher.STORE), owner)
    given = check_url(url, owner)
    if launcher.is_launched() and _normalized(given) != _normalized(os.environ.get(launcher.STORE, given)):
        raise RefusalError(
            f"{owner}(url={given!r}): is not the run of `dopt host` or `dopt join`; remove the url argument"
        )
    return given


def begin_fit(url: str, options: SiteOptions, process: int | None = None) -> tuple[str, SiteOptions]:
    """Return the address of a fit's run, and options with this machine's folder for that run. Collective.

    The n-th fit of a launched command joins the n-th run. Without a launcher, each joins the run at its address.

    Args:
        url: The address of the first run.
        options: The options of this machine.
        process: See :func:`~lightning_dopt.processes.launcher.begin_fit`.
    """
    if options.folder is None:
        return url, options
    run = launcher.begin_fit(process)
    return series.address_of(url, run), replace(options, folder=options.folder / series.prefix(run))


def _normalized(url: str) -> str:
    path = url.removeprefix("file://")
    if "://" in path:
        return path.rstrip("/")
    return os.path.realpath(os.path.expanduser(path))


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
