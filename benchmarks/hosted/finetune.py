"""``python -m benchmarks.hosted.finetune``: the comparison of ``make headline`` for the README's model and recipe.

The text is Tiny Shakespeare, from the folder that ``DOPT_BENCHMARK_DATA`` names. No training reads a block of it twice, so the
model cannot learn it by heart. Each machine is one CPU core, so measure on a quiet computer.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import tempfile
from pathlib import Path

from benchmarks import tables
from benchmarks.hosted import report
from benchmarks.second_machine.jobs import DATA
from recipes import demo

STEPS = 48
JOB = [
    "--config=llm/finetune",
    "--model.lora=8",
    "--data.context=64",
    "--data.max_val=64",
    # The validation before training and the samples after it would lie outside the measured time.
    "--trainer.num_sanity_val_steps=0",
    "--model.samples=0",
]


def table_of(found: demo.Comparison) -> tables.Table:
    """Return the loss of each training by its length."""
    kinds = {"hosted": [found.hosted], "plain": found.plain, "outer": found.outer, "ddp": [found.ddp]}
    rows = []
    for kind, trainings in kinds.items():
        ends = "; ".join(f"{each.loss:.3f} after {each.steps} steps" for each in trainings)
        rows.append([demo.LABELS[kind], ends, f"{trainings[0].sent / 1e6:,.0f}"])
    return tables.Table(
        columns=["", "validation loss of each complete training", "MB sent by a machine"],
        rows=rows,
        command="python -m benchmarks.hosted.finetune",
        hardware=report.hardware(),
        spread="one run for each training",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=STEPS, help="of the two machines")
    report.add_options(parser)
    given = parser.parse_args()
    text = Path(os.environ.get(DATA, ""), "tinyshakespeare", "input.txt").absolute()
    if not text.exists():
        parser.error(f"{text} is missing; set {DATA}")
    with tempfile.TemporaryDirectory() as temporary:
        folder = Path(given.logs or temporary)
        found = asyncio.run(demo.compare(given.steps, [f"--data.path={text}"], job=JOB, folder=folder))
    report.publish("hosted_finetune", {"same_loss": table_of(found)}, given.print_only)


if __name__ == "__main__":
    main()
