"""Refuse a script that differs from the run's, and tell the user that a stored run continues."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private, rank_zero_info, rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.sites.features.outcome.verdict import SAME_SPLIT
from lightning_dopt.sites.site import Site
from lightning_dopt.strategies.base.loop import Loop, TrainerLoop
from lightning_dopt.strategies.machine import door, held_out, script
from lightning_dopt_command.store.log import SCRIPTS

_NAMED = 4
"""Differences that one line names."""


class OwnScript:
    """The script of a machine that is about to join.

    Args:
        loop: Its training loop.
        rates: The learning rates with which its optimizers were made.
        leads: Whether this is its first rank, which alone compares.
    """

    def __init__(self, loop: Loop, rates: list[float], leads: bool) -> None:
        self._loop = loop
        self._rates = rates
        self._split = held_out.Split(loop.trainer if leads and isinstance(loop, TrainerLoop) else None)

    def describe(self, site: Site) -> dict[str, Any]:
        """Return the entry ``script`` of the description of a run's model."""
        loop, key = self._loop, site.entry.key
        settings = script.describe(loop.module, loop.optimizers, _private.datamodule_of(loop.module), key)
        settings |= door.describe(loop, key)
        settings["rates"] = {"learning rate": " and ".join(map(str, self._rates))}
        return {"machine": site.options.name, "settings": settings, "split": self._split.describe(key)}

    async def compare(self, site: Site, model: Mapping[str, Any], own: Mapping[str, Any]) -> None:
        """Compare a result of :meth:`describe` with the run's script, which the host or its first machine may replace.

        Raises:
            ValueError: this machine would train something else, or on rows that another one holds out.
        """
        source = site.entry.source
        later = await source.names(SCRIPTS)
        run = json.loads(await source.read_whole(f"{SCRIPTS}/{later[-1]}") or b"") if later else model.get("script")
        if run is None:
            return
        began_here = run["machine"] == own["machine"]
        found = door.differences(self._loop, run["settings"], own["settings"])
        # The first machine may edit its code and its rate, since that is how the cause of a crash is mended.
        refused = script.changed_settings(run["settings"], own["settings"]) if began_here else found
        if self._split.overlaps(run.get("split", {}), site.entry.key):
            refused.insert(0, f"the data are split differently, so validation rows would be trained on ({SAME_SPLIT})")
        if not (changes := list(dict.fromkeys(refused + found))):
            return
        _refuse_or_warn(site, run, own, changes, is_refused=bool(refused))
        if (began_here or site.entry.hosts) and source is site.client:
            await source.write(f"{SCRIPTS}/{len(later):06}", json.dumps(own).encode())


def _refuse_or_warn(
    site: Site, run: Mapping[str, Any], own: Mapping[str, Any], changes: list[str], is_refused: bool
) -> None:
    named = ", ".join(changes[:_NAMED])
    if len(changes) > _NAMED:
        named += f", and {len(changes) - _NAMED} more"
    allow = "add --allow_changes before the --" if launcher.is_launched() else f"set {launcher.ALLOW_CHANGES}=1"
    if run["machine"] == own["machine"]:
        line = f"the script has changed since the run began: {named}; for a new run, use {other_place(site)}"
        advice = f"to continue this one, {allow}"
        is_refused &= launcher.is_launched()
    else:
        line = f"machine {own['machine']} runs a different script from {run['machine']}: {named}"
        advice = f"give all machines the same code and configuration, or {allow}"
    if is_refused and not (os.environ.get(launcher.ALLOW_CHANGES) or launcher.restarts_admitted_fit()):
        raise RefusalError(f"{line}; {advice}")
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
