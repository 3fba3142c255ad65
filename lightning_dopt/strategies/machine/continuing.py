"""Tell the user that a stored run continues, and where this script differs from the one that began it."""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private, rank_zero_info, rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.sites.site import Site
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt.strategies.machine import script

_NAMED = 4
"""Differences that one line names."""


def describe(loop: Loop, site: Site) -> dict[str, Any]:
    """Return the entry ``script`` of the description of a run's model."""
    settings = script.describe(loop.module, loop.optimizers, _private.datamodule_of(loop.module), site.entry.key)
    return {"machine": site.options.name, "launch": os.environ.get(launcher.STARTED), "settings": settings}


def compare(site: Site, run: Mapping[str, Any] | None, own: Mapping[str, Any]) -> None:
    """Name the differences between two results of :func:`describe`. A run may have none.

    Raises:
        ValueError: the machine that began the run was launched again with other settings. Under DDP that is a new run.
    """
    if run is None:
        return
    began_here = run["machine"] == own["machine"]
    if usual := script.changed_as_usual(run["settings"], own["settings"]):
        rank_zero_info(
            f"These hyperparameters differ from the run's, which their names suggest is intended: {', '.join(usual)}"
        )
    settings = script.changed_settings(run["settings"], own["settings"], with_data=began_here)
    changes = settings + script.changed_code(run["settings"], own["settings"])
    if not changes:
        return
    named = ", ".join(changes[:_NAMED])
    if len(changes) > _NAMED:
        named += f", and {len(changes) - _NAMED} more"
    if not began_here:
        rank_zero_warn(
            f"machine {own['machine']} runs a different script from {run['machine']}, which began the run: {named}; "
            "their changes are averaged anyway, so give all machines the same code and configuration"
        )
        return
    line = f"the script has changed since the run began: {named}; for a new run, use {other_place(site)}"
    # Edited code is not refused, since that is how the cause of a crash is mended.
    is_new_launch = launcher.is_launched() and run["launch"] != own["launch"]
    if settings and is_new_launch and not os.environ.get(launcher.ALLOW_CHANGES):
        raise RefusalError(f"{line}; to continue this one, add --allow_changes before the --")
    rank_zero_warn(line)


def say_if_continued(site: Site, has_later_runs: bool) -> None:
    """Say so if the host, or the first machine at a bucket, has found a run with something left to train."""
    founder = site.entry.founder
    leads = site.member.number == 0 if founder is None else founder == site.options.name
    if not leads or site.created or site.ended:
        return
    line = f"continuing the stored run from step {site.step}, with its weights; for a new run, use {other_place(site)}"
    if has_later_runs:
        line += "; later fits also continue their stored runs, which do not start again from this one's result"
    rank_zero_info(line)


def other_place(site: Site) -> str:
    """Return what the user must change to begin a new run."""
    if site.options.folder is None:
        return "a different address"
    if site.entry.founder == site.options.name:
        return "a different --dir"
    return "a different bucket or --dir"
