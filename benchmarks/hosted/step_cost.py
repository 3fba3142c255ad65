"""``python -m benchmarks.hosted.step_cost``: the time of the hosted run of ``make run``, against two plain trainings side by side.

The plain pair has the same steps and the same load, and sends nothing. So it is the limit for two machines.
"""

from __future__ import annotations

import argparse
import asyncio
import tempfile
from pathlib import Path
from statistics import mean, median

from recipes import demo
from recipes._common.demo_link import Link
from recipes._common.demo_machines import Job


async def ratio(folder: Path, steps: int) -> float:
    """Return the time of the hosted pair, in that of the plain one."""
    length = [f"--trainer.max_steps={steps}", f"--trainer.val_check_interval={steps}"]
    options = [*demo.SMALL, *length, "--trainer.check_val_every_n_epoch=null"]
    pair = await asyncio.gather(*(Job(folder / f"plain{core}", options, core).plain() for core in range(2)))
    hosted = await Job(folder / "hosted", options).hosted(Link(demo.MBIT, demo.ROUND_TRIP_MS))
    plain = mean(training.seconds for training in pair)
    print(f"plain {plain:.1f} s, hosted {hosted.seconds:.1f} s", flush=True)
    return hosted.seconds / plain


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--steps", type=int, default=demo.STEPS)
    parser.add_argument("--repeats", type=int, default=3)
    given = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        ratios = [asyncio.run(ratio(Path(folder), given.steps)) for _ in range(given.repeats)]
    print(f"hosted / plain: median {median(ratios):.2f}, from {min(ratios):.2f} to {max(ratios):.2f}")


if __name__ == "__main__":
    main()
