"""Merges the metrics of ``trainer.test`` and ``trainer.validate`` after a fit, as those of its validations."""

from __future__ import annotations

from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_dopt.lightning import SIGTERMException, rank_zero_info
from lightning_dopt.processes import launcher
from lightning_dopt.sites.features.metrics import later
from lightning_dopt.strategies.hosted.metrics import _private
from lightning_dopt.strategies.hosted.metrics.merging import MergedValidation, flattened
from lightning_dopt.strategies.machine.features.metrics import digest_of
from lightning_dopt.strategies.machine.identity import DataNames


def share_evaluation(trainer: Any, stack: ExitStack) -> None:
    """Merge the metrics of the test or validation that begins now, until the stack is closed. Collective."""
    attendance = later.attendance()
    if not trainer.strategy.broadcast(attendance is not None):
        if launcher.is_launched():
            rank_zero_info("This evaluation follows no fit with other machines, so it covers this machine only")
        return

    def stop_at_signal() -> None:
        if trainer.received_sigterm:
            raise SIGTERMException

    def run(method: Any, *args: Any) -> Any:
        result = attendance and attendance.background.run(method(attendance, *args), stop_at_signal)
        return trainer.strategy.broadcast(result)

    def end() -> None:
        stack.close()
        run(later.Attendance.end)
        validation.explain()

    data = ""
    if attendance is not None:
        names = DataNames(attendance.roster.entry.key)
        loaders = flattened(trainer.test_dataloaders if trainer.testing else trainer.val_dataloaders)
        data = names.joined([names.of_loader(loader) for loader in loaders], attendance.roster.number)
    others = run(later.Attendance.begin, data, digest_of(trainer.lightning_module))
    validation = MergedValidation(trainer, partial(run, later.Attendance.merge), others)
    validation.attach(stack)
    _private.after_validation(stack, trainer, end)
