"""Remove a run that has ended in its first steps, so that the next command may train another model under the same invitation."""

from __future__ import annotations

from pathlib import Path

from lightning_dopt_command.store import kept, log, packs, progress, series
from lightning_dopt_command.store.host.objects import OBJECTS, begin_history, runs_in
from lightning_dopt_command.system import held

_OF_THE_HOST = (log.RUN, log.FOUNDER, log.MACHINES, kept.BUDGET, series.RUNS)


def remove(folder: Path) -> bool:
    """Remove the latest run in a host's folder if it holds no work, before the host serves. Return whether it was removed."""
    run = runs_in(folder / OBJECTS)[-1]
    if not ((folder / progress.FIRST_STEPS).exists() and (run / log.RUN).exists()) or len(packs.loose(run)) > 1:
        return False
    # Another machine may have trained alone since, unless the host has stayed to take its rounds.
    has_others = len(list(run.glob("names/*"))) > 1
    if has_others and not (folder / progress.LACKED_MEMORY).exists():
        return False
    begin_history(folder / OBJECTS)
    for path in run.glob("[!.]*"):
        if path.name not in _OF_THE_HOST:
            held.remove_any(path)
    # These go last, so that an interruption leads to the same result.
    held.remove(run / log.RUN)
    held.remove(folder / progress.LACKED_MEMORY)
    held.remove(folder / progress.FIRST_STEPS)
    return True
