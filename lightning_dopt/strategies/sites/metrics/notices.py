"""Tells the user which metrics do not cover all machines."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from typing import Any

from lightning_dopt.lightning import TrainerFn, rank_zero_info, rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.sites.metrics import _private
from lightning_dopt.strategies.sites.metrics.merging import OF_THE_MACHINE, MergedValidation
from lightning_dopt.strategies.sites.metrics.monitors import monitored

_MOST_NAMES = 6


def say_own_data_only(trainer: Any) -> None:
    """Mark the metrics of ``validate`` and ``test`` under a launcher. They take no part in a run."""
    if launcher.is_launched() and trainer.state.fn in (TrainerFn.VALIDATING, TrainerFn.TESTING):
        rank_zero_info(f"The metrics of trainer.{trainer.state.fn.value} cover this machine only, also with sync_dist")


class Notices:
    """Prints each line once in a fit."""

    def __init__(self) -> None:
        self._said: set[str] = set()
        self._has_named_unequal = False

    def after_validation(self, validation: MergedValidation, is_last: bool) -> None:
        """Say what a validation has covered."""
        results = validation.results
        if any(result["datasets"] > 1 for result in results):
            line = "The machines have different validation data: sync_dist, torchmetrics and monitors cover all of them"
            if "PL_GLOBAL_SEED" not in os.environ:
                line += "; if they split one dataset at random, call seed_everything first"
            self._once(line)
        if validation.data_differ and validation.local:
            self._once(f"These validation metrics cover this machine only: {_listed(validation.local)}")
        if validation.unknown:
            self._once(
                f"Unless torchmetrics computed them, these cover this machine alone: {_listed(validation.unknown)}"
            )
        subject = "The last validation" if is_last else "A validation"
        say = rank_zero_warn if is_last else rank_zero_info
        if missing := {name for result in results for name in result["missing"]}:
            self._once(f"{subject} does not cover the data of machine {_listed(missing)}, which is slower or away", say)
        if stale := {name for result in results for name in result["stale"]}:
            self._once(f"{subject} uses earlier results of machine {_listed(stale)}, which is slower or away", say)

    def name_unequal(self, names: set[str]) -> None:
        """Name the metrics that differ between machines, although their weights and data seem equal."""
        if names and not self._has_named_unequal:
            self._has_named_unequal = True
            rank_zero_info(
                f"The machines seem to have equal validation data, but measure different values of {_listed(names)}; "
                "all report those of one machine only, the first to finish"
            )

    def after_training(self, trainer: Any) -> None:
        """Name the metrics of training that DDP would reduce over all machines, or that a monitor reads."""
        names = _private.logged_in_training(trainer, monitored(trainer))
        if local := [name for name in names if not name.startswith(OF_THE_MACHINE)]:
            self._once(f"These training metrics cover this machine only: {_listed(local)}")

    def _once(self, line: str, say: Callable[[str], None] = rank_zero_info) -> None:
        if line not in self._said:
            self._said.add(line)
            say(line)


def _listed(names: Iterable[str]) -> str:
    ordered = sorted(names)
    text = ", ".join(ordered[:_MOST_NAMES])
    if len(ordered) > _MOST_NAMES:
        text += f" and {len(ordered) - _MOST_NAMES} more"
    return text
