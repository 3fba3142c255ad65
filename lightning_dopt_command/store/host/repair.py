"""Remove the files of a host that a power cut has damaged, before it serves. Some disks confirm writes that they then lose."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

from lightning_dopt_command.store import log, packs, series, status
from lightning_dopt_command.store.client import Checksum
from lightning_dopt_command.store.host.objects import OBJECTS, begin_history, finish_rewind, runs_in
from lightning_dopt_command.system import held

LAST_SECONDS = 120.0
"""Files are checked if they were written this long before the last one, or later."""
_INDEXES = {"parts": "snapshots", log.STATE_PARTS: log.STATES, log.CONSTANT_PARTS: log.CONSTANTS}
_REPLAYED = (packs.RECORDS, "data", "means", log.ALONE, log.ALONE_PARTS)
_OF_A_ROUND = (packs.RECORDS, "offers", "data", "means")
_RANKS = "ranks"
"""The objects of fixed ranks have no checksum."""
_SEAL_BYTES = 28


async def repair(folder: Path) -> str:
    """Repair the latest run in a host's folder. Return a line that says what was done; nothing if all was whole."""
    finish_rewind(folder)
    run = runs_in(folder / OBJECTS)[-1]
    if not _has_checksum(run, log.RUN):
        return ""
    is_whole = await _test_of(folder / OBJECTS)
    damaged = [key for key in _last_written(run) if not is_whole(key, (run / key).read_bytes())]
    if not damaged:
        return ""
    line = f"ignoring {len(damaged)} damaged file{'s' * (len(damaged) > 1)} in {run}, such as {damaged[0]}"
    for key in damaged:
        _remove_index(run, key)
    lost = _first_lost_round(run, damaged)
    if lost is not None:
        begin_history(folder / OBJECTS)
        _remove_rounds(run, lost)
        line += f"; the run continues from before step {lost}"
    # These go last, so that a second power cut leads to the same repair.
    for key in damaged:
        held.remove(run / key)
    return line


def _has_checksum(run: Path, key: str) -> bool:
    return (run / key).is_file() and Checksum().unwrap(key, (run / key).read_bytes()) is not None


async def _test_of(objects: Path) -> Callable[[str, bytes], bool]:
    """Return a function that tells whether an object is whole."""
    try:
        client, _ = await status.connect(str(objects), quiet=True)
    except ValueError:
        # Without the secret only the usual damage shows: an empty file, or zeros at its end.
        return lambda key, data: len(data) >= _SEAL_BYTES and any(data[-_SEAL_BYTES:])
    return lambda key, data: client.envelope.unwrap(key, data) is not None


def _last_written(run: Path) -> list[str]:
    # Without the first record, a machine would begin the run again from its own weights.
    files = [run / packs.RECORDS / name for name in packs.loose(run)[1:][-packs.LOOSE :]]
    for kind in set(os.listdir(run)) - {packs.RECORDS, packs.FOLDER, series.RUNS, _RANKS}:
        files += [Path(inner, name) for inner, _, names in os.walk(run / kind) for name in names]
    times = {file.relative_to(run).as_posix(): file.stat().st_mtime for file in files}
    last = max(times.values(), default=0.0)
    return sorted(key for key, time in times.items() if time >= last - LAST_SECONDS)


def _remove_index(run: Path, key: str) -> None:
    """Remove the index that needs a damaged object, so that machines take the snapshot or state before."""
    kind, *names = key.split("/")
    if kind == packs.RECORDS:
        shutil.rmtree(run / "snapshots" / names[0], ignore_errors=True)
    elif kind == "snapshots":
        held.remove(run / key)
    elif kind in _INDEXES and names[-1][0].isdecimal():
        if kind == log.STATE_PARTS:
            del names[1:2]  # its index does not name the writer
        index = run.joinpath(_INDEXES[kind], *names[:-1])
        if index.is_file():
            held.remove(index)


def _first_lost_round(run: Path, damaged: list[str]) -> int | None:
    """Return the first step after the newest snapshot with a round that cannot be replayed."""
    snapshot = max(log.steps_in(index.parent.name for index in run.glob("snapshots/*/*")), default=0)
    replayed = [key.partition("/")[2] for key in damaged if key.partition("/")[0] in _REPLAYED]
    return next((step for step in log.steps_in(replayed) if step > snapshot), None)


def _remove_rounds(run: Path, first: int) -> None:
    for kind in _OF_A_ROUND:
        for path in sorted(run.glob(f"{kind}/*"), reverse=True):
            if (log.step_of(path.name) or 0) >= first:
                held.remove_any(path)
