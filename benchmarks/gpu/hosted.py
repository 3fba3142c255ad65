"""What a hosted run costs a GPU: copies, waits, memory, and its share of the time beside a slower machine.

``python -m benchmarks.gpu.hosted`` measures the mock GPU of the tests, and ``make gpu`` a real one. The slower machine is a CPU
that sleeps, so one GPU is enough, and the equal hashes at the end show that both kinds of machine have the same model.

On the mock, the seconds cover only the host's own work. They leave out the kernels and a driver's time for their launches,
which only a real GPU can show. Set ``OMP_NUM_THREADS=1`` and
``GLIBC_TUNABLES=glibc.malloc.mmap_max=0:glibc.malloc.trim_threshold=8000000000``, so that the mock keeps freed memory as CUDA
does.
"""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from benchmarks.gpu.hosted_machine import MOCK, RESULT
from tests.support.ports import free_port

Row = dict[str, Any]
STEP_SECONDS, SLOWER = 0.2, 4
_DOPT = [sys.executable, "-m", "lightning_dopt_command"]
_ROOT = Path(__file__).parents[2]


def _start(launcher: list[str], case: str, device: str, **options: Any) -> subprocess.Popen[str]:
    command = [*launcher, sys.executable, "-m", "benchmarks.gpu.hosted_machine", case, device, json.dumps(options)]
    return subprocess.Popen(command, cwd=_ROOT, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)


def _result(process: subprocess.Popen[str]) -> Any:
    output, _ = process.communicate()
    if process.returncode or RESULT not in output:
        raise RuntimeError(output[-2000:])
    return json.loads(output.partition(RESULT)[2].splitlines()[0])


def _pair(device: str, steps: int) -> tuple[Any, Any]:
    """Return the figures of a host with a device, and of a slower machine."""
    with tempfile.TemporaryDirectory() as folder:
        invitation = Path(folder, "host", "invitation")
        hosting = [*_DOPT, "host", "--dir", str(invitation.parent), "--bind", "127.0.0.1", "--port", str(free_port())]
        options = {"steps": steps, "strategy": "slow_link"}
        host = _start([*hosting, "--machines", "2", "--"], "paced", device, seconds=STEP_SECONDS, **options)
        while not invitation.exists() and host.poll() is None:
            time.sleep(0.1)
        joining = [*_DOPT, "join", str(invitation), "--dir", f"{folder}/guest", "--"]
        guest = _start(joining, "paced", "cpu", seconds=SLOWER * STEP_SECONDS, **options)
        try:
            return _result(host), _result(guest)
        finally:
            guest.terminate()


def _beside_a_slower_machine(device: str, steps: int) -> Iterator[Row]:
    alone = _result(_start([], "paced", device, seconds=STEP_SECONDS, steps=max(steps // 8, 8), strategy="auto"))
    fast, slow = _pair(device, steps)
    on_cpu = fast if device == "cpu" else _pair("cpu", steps)[0]
    yield {
        "figure": "speed beside a machine that is four times slower, of its own",
        "value": fast["speed"] / alone["speed"],
    }
    yield {"figure": "the same in the second half of the run", "value": fast["later_speed"] / alone["later_speed"]}
    yield {"figure": "longest round on loopback with 62 tensors, in steps", "value": fast["round"]}
    yield {"figure": "the same for a CPU", "value": on_cpu["round"]}
    is_equal = fast["hash"] == slow["hash"]
    yield {"figure": "the last model equals the CPU's", "value": is_equal, "error": "" if is_equal else "they differ"}


def _arithmetic(device: str, width: int) -> Iterator[Row]:
    for offload, place in ((False, "on the device"), (True, "offloaded")):
        found = _result(_start([], "arithmetic", device, width=width, offload=offload))
        yield {"figure": f"bytes for each weight between host and device in a round, {place}", "value": found["bytes"]}
        weights = f"{found['weights'] / 1e6:.0f}M weights"
        yield {"figure": f"seconds that training waits in a round, {weights}, {place}", "value": found["seconds"]}


def _peaks(device: str, width: int) -> Iterator[Row]:
    for at_site, kind in ((True, "offloaded"), (False, "in plain Lightning")):
        found = _result(_start([], "peak", device, width=width, at_site=at_site))
        yield {"figure": f"peak bytes for each weight on the device, {kind}", "value": found["bytes"]}


PARTS: dict[str, Callable[[str, bool], Iterator[Row]]] = {
    "arithmetic": lambda device, small: _arithmetic(device, 48 if small else 576),
    "speed": lambda device, small: _beside_a_slower_machine(device, 16 if small else 600),
    "memory": lambda device, small: _peaks(device, 2048 if device == "cuda" and not small else 256),
}


def rows(device: str, small: bool = False, parts: tuple[str, ...] = tuple(PARTS)) -> Iterator[Row]:
    """Yield the rows of the table. A CPU has no copies and no memory of its own."""
    for part in parts if device != "cpu" else ["speed"]:
        try:
            for row in PARTS[part](device, small):
                yield row | {"error": row.get("error", "")}
        except RuntimeError as problem:  # the others are of interest all the same
            print(problem, file=sys.stderr)
            yield {"figure": part, "error": str(problem).strip().splitlines()[-1][:300]}


def main() -> None:
    """Print the table."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--device", choices=[MOCK, "cuda"], default=MOCK, help=f"{MOCK} is the mock GPU")
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--small", action="store_true", help="only show that it runs")
    given = parser.parse_args()
    for row in rows(given.device, given.small, tuple(given.parts)):
        print(f"| {row['figure']} | {row['error'] or format(row['value'], '.3g')} |", flush=True)


if __name__ == "__main__":
    main()
