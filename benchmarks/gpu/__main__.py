"""``make gpu``: measure the package on one GPU, in parts of at most nine minutes. Nothing is downloaded.

time     A step of a compiled Llama of 135 million weights, on two machines behind two links, with each method. Without what
         ``dopt slow`` needs, the machines talk over loopback.
loss     The held-out loss of a Llama of 42 million weights after 40 million tokens, on one, two and eight machines.
cases    The README's commands. And every strategy, callback and fine-tuning recipe trains, stops on SIGTERM, resumes, and is
         compared with the CPU. Ranks talk over NCCL, also where they share a GPU.
cost     A round, and a step under each low-rank form, for a billion weights.
advised  The memory, copies, launches and memory traffic of the advised names on two servers of two devices.
hosted   The copies, waits and memory of a hosted machine.
codecs   The speed of each codec, and whether it agrees with the CPU.

Each row is written to ``FOLDER/results.json`` as soon as it exists. The next call measures only the rows that are missing there
or have failed, so delete the folder to begin again. ``python -m benchmarks.gpu.page FOLDER/results.json`` puts the figures into the
manual. On the CPU and on the mock GPU of the tests, the same code runs with tiny models.
"""

from __future__ import annotations

import argparse
import json
import sys
from collections.abc import Callable
from datetime import date
from pathlib import Path

import torch

from benchmarks.gpu import advised, cases, codecs, cost, hosted, main_job
from benchmarks.gpu.part import SECONDS, Part
from benchmarks.gpu.ranks import MOCK

PARTS: dict[str, Callable[[Part], None]] = {
    "time": main_job.times,
    "loss": main_job.losses,
    "cases": cases.cases,
    "cost": cost.costs,
    "advised": advised.advised,
    "hosted": hosted.hosted,
    "codecs": codecs.codecs,
}
_SECONDS_WITHOUT_GPU = 3600.0


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser("make gpu", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("--parts", nargs="+", choices=PARTS, metavar="PART", help="only these parts")
    parser.add_argument("--rows", nargs="+", default=(), metavar="NAME", help="only these rows, by default of `cases`")
    parser.add_argument("--device", choices=["cuda", "cpu", MOCK], default="cuda", help=f"{MOCK} is the mock GPU")
    parser.add_argument("--folder", type=Path, help="by default runs/gpu/DEVICE")
    parser.add_argument("--seconds", type=float, help=f"of each part; by default {SECONDS:g} on a GPU")
    return parser.parse_args()


def _begin(file: Path, device: str) -> None:
    """Create the file of results, or check that it is of this device."""
    origin = {"device": torch.cuda.get_device_name() if device == "cuda" else device, "torch": str(torch.__version__)}
    if not file.exists():
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(json.dumps(origin | {"date": date.today().isoformat()}))
    elif not origin.items() <= json.loads(file.read_text()).items():
        sys.exit(f"{file} is of another device or another torch; delete its folder, or name a new one with --folder")


def main() -> None:
    """Run the parts, and end with status 1 if a row is wrong or had no time."""
    given = _parse()
    if given.device == "cuda" and not torch.cuda.is_available():
        sys.exit("there is no GPU that torch can use here; make gpu DEVICE=cpu runs the same in small")
    folder = (given.folder or Path("runs", "gpu", given.device)).absolute()
    _begin(folder / "results.json", given.device)
    seconds = given.seconds or (SECONDS if given.device == "cuda" else _SECONDS_WITHOUT_GPU)
    problems = []
    unknown = set(given.rows)
    for name in given.parts or (["cases"] if given.rows else PARTS):
        print(name, flush=True)
        part = Part(name, given.device, folder, seconds, given.rows)
        PARTS[name](part)
        rows = [row for row in part.rows.values() if not given.rows or row["row"] in given.rows]
        problems += [f"{name}: {row['row']} has failed" for row in rows if row["error"]]
        problems += [f"{name}: {row} had no time; call this again" for row in part.postponed]
        unknown -= {*part.rows, *part.postponed}
    problems += [f"there is no row {row!r}" for row in sorted(unknown)]
    sys.exit("\n".join(problems) or 0)


if __name__ == "__main__":
    main()
