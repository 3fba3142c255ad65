"""Play a script of events for a method, in namespaces that vanish with all their processes."""

from __future__ import annotations

import json
import os
import signal
import sys
import tempfile
import time
from collections.abc import Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.hosted.methods import Method
from benchmarks.hosted.network import MACHINES, Link, Network
from benchmarks.hosted.records import NotInTimeError, Record, read_steps, wait_for
from lightning_dopt_command.slow import sandbox

LAST_WAIT = 90.0
"""Seconds that the machines have to end."""


@dataclass(frozen=True)
class Run:
    """One run. Its clock starts when both machines train, and the model of each contains a step of the other.

    Args:
        method: What trains.
        link: The link between the machines.
        seconds: The sleep in a step of each machine.
        length: Seconds until the run is asked to end.
        events: By their second: ``reset``, ``cut``, ``mend``, ``kill`` or ``return``. They happen to machine 1.
        python: The interpreter that has the method's library.
    """

    method: type[Method]
    link: Link
    seconds: Sequence[float]
    length: float
    events: Mapping[float, str] = field(default_factory=dict)
    python: str = sys.executable


class FailedRunError(Exception):
    """A run could not be played. The message names the reason."""


def play(run: Run, folder: Path) -> Record:
    """Play a run, and return its record with times on the run's clock.

    Raises:
        FailedRunError: the namespaces cannot be made, the machines have not begun to train together, or marks are false.
    """
    folder.mkdir(parents=True)
    if sandbox.run(lambda _: _play_inside(run, folder)):
        failure = folder / "failure"
        raise FailedRunError(failure.read_text() if failure.exists() else "its namespaces have failed; see above")
    begun = json.loads((folder / "begun").read_text())
    record = Record.read(folder).since(begun)
    if record.has_false_marks():
        raise FailedRunError("a model has the mark of a step that was not taken yet, so its steps cannot be counted")
    return record


def _play_inside(run: Run, folder: Path) -> int:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: os._exit(128 + number))
    network = Network(run.link, folder)
    method = run.method(network, run.seconds, run.python)
    disks = [network.disk(machine) for machine in MACHINES]

    def trains(disk: Path) -> bool:
        return any(step.newest_of_other is not None or not method.communicates for step in read_steps(disk))

    try:
        for machine in MACHINES:
            method.start(machine)
        wait_for(lambda: all(map(trains, disks)), "the machines to train together")
    except NotInTimeError as error:
        (folder / "failure").write_text(str(error))
        return 1
    begun = time.time()
    (folder / "begun").write_text(json.dumps(begun))
    actions = {
        "reset": network.reset,
        "cut": network.cut,
        "mend": network.mend,
        "kill": lambda: network.kill(1),
        "return": lambda: method.start(1),
        "stop": method.stop,
    }
    for second, event in [*sorted(run.events.items()), (run.length, "stop")]:
        time.sleep(max(0.0, begun + second - time.time()))
        actions[event]()
    with suppress(NotInTimeError):  # the record tells which machine has not ended
        wait_for(lambda: all((disk / "model").exists() for disk in disks), "the end", LAST_WAIT)
    return 0


def side_by_side(runs: Mapping[str, Run], logs: Path | None, gap: float) -> dict[str, Record | FailedRunError]:
    """Play runs at the same time, each in its own namespaces.

    Args:
        runs: The runs by their names.
        logs: A folder that keeps the files of all machines; ``None`` removes them.
        gap: Seconds between two starts, so that the runs do not import torch at the same moments.
    """
    with tempfile.TemporaryDirectory() as temporary, ProcessPoolExecutor(len(runs)) as pool:
        if logs is not None:
            logs.mkdir(parents=True, exist_ok=True)
        folder = Path(temporary if logs is None else tempfile.mkdtemp(dir=logs)).resolve()
        playing = {}
        for name, run in runs.items():
            time.sleep(gap if playing else 0.0)
            print(f"{name}: {run.length:g} s in {folder / name}", flush=True)
            playing[name] = pool.submit(play, run, folder / name)
        found: dict[str, Record | FailedRunError] = {}
        for name, future in playing.items():
            try:
                found[name] = future.result()
            except FailedRunError as error:
                found[name] = error
        return found
