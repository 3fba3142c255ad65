"""What a hosted run costs a GPU: copies, waits, memory, and its share of the time beside a slower machine.

This is the part ``hosted`` of ``make gpu``. The slower machine is a CPU
that sleeps, so one GPU is enough, and the equal hashes at the end show that both kinds of machine have the same model.

On the mock, the seconds cover only the host's own work. They leave out the kernels and a driver's time for their launches,
which only a real GPU can show. Set ``OMP_NUM_THREADS=1`` and
``GLIBC_TUNABLES=glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=8000000000``, so that the mock keeps freed memory as CUDA
does.
"""

from __future__ import annotations

import json
import sys
import tempfile
import time
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any

from benchmarks.gpu.commands import hosting, joining
from benchmarks.gpu.hosted_machine import RESULT
from benchmarks.gpu.part import Part, Row
from benchmarks.stopwatch.machines import ROOT, Process, started

STEP_SECONDS, SLOWER = 0.2, 4


def _command(case: str, device: str, **options: Any) -> list[str]:
    return [sys.executable, "-m", "benchmarks.gpu.hosted_machine", case, device, json.dumps(options)]


def _result(process: Process, deadline: float) -> Any:
    return json.loads(process.wait(deadline).partition(RESULT)[2].splitlines()[0])


def _alone(command: Sequence[str], seconds: float) -> Any:
    with started(command, ROOT) as process:
        return _result(process, time.monotonic() + seconds)


def _pair(device: str, steps: int, deadline: float) -> tuple[Any, Any]:
    """Return the figures of a host with a device, and of a slower machine."""
    paced = partial(_command, "paced", steps=steps, strategy="slow_link")
    with (
        tempfile.TemporaryDirectory() as home,
        tempfile.TemporaryDirectory() as away,
        hosting(paced(device, seconds=STEP_SECONDS), Path(home), deadline) as host,
        joining(paced("cpu", seconds=SLOWER * STEP_SECONDS), Path(away), Path(home)) as guest,
    ):
        return _result(host, deadline), _result(guest, deadline)


def _beside_a_slower_machine(part: Part, seconds: float) -> Row:
    deadline = time.monotonic() + seconds
    steps = 600 if part.is_large else 16
    alone = _alone(
        _command("paced", part.device, seconds=STEP_SECONDS, steps=max(steps // 8, 8), strategy="auto"), seconds
    )
    fast, slow = _pair(part.device, steps, deadline)
    assert fast["hash"] == slow["hash"], "the last model differs from the CPU's"
    on_cpu = fast if part.device == "cpu" else _pair("cpu", steps, deadline)[0]
    return {
        "of its own speed": fast["speed"] / alone["speed"],
        "the same in the second half": fast["later_speed"] / alone["later_speed"],
        "longest round on loopback with 62 tensors, in steps": fast["round"],
        "the same for a CPU": on_cpu["round"],
    }


def _arithmetic(part: Part, offload: bool, seconds: float) -> Row:
    found = _alone(_command("arithmetic", part.device, width=576 if part.is_large else 48, offload=offload), seconds)
    return {
        "million weights": round(found["weights"] / 1e6),
        "bytes for each weight between host and device": found["bytes"],
        "seconds that training waits": found["seconds"],
    }


def _peak(part: Part, at_site: bool, seconds: float) -> Row:
    found = _alone(_command("peak", part.device, width=2048 if part.is_large else 256, at_site=at_site), seconds)
    return {"peak bytes for each weight": found["bytes"]}


def hosted(part: Part) -> None:
    """Measure the rows. A CPU has no copies and no memory of its own."""
    if part.device != "cpu":
        part.measure("a round on the device", partial(_arithmetic, part, False), 90)
        part.measure("a round, offloaded", partial(_arithmetic, part, True), 90)
        part.measure("memory, offloaded", partial(_peak, part, True), 90)
        part.measure("memory in plain Lightning", partial(_peak, part, False), 90)
    part.measure("beside a machine that is four times slower", partial(_beside_a_slower_machine, part), 400)
