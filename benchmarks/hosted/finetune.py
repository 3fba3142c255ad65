"""``python -m benchmarks.hosted.finetune [ROW ...]``: the README's job on one machine, two hosted ones, and two with DDP.

Each machine is one CPU core, so measure on a quiet computer. Rows are stored one by one, and can be measured separately.
Options after ``--`` go to every ``dopt fit``, with absolute paths; the result is then only printed.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import subprocess
import sys
import tempfile
from dataclasses import asdict
from pathlib import Path
from typing import Any

import torch
from safetensors.torch import load_file

from benchmarks import tables
from benchmarks.hosted import report
from recipes._common.demo_link import Link
from recipes._common.demo_machines import DOPT, Job
from recipes.demo import MBIT, ROUND_TRIP_MS

RESULT = tables.RESULTS / "hosted_finetune.json"
# The validation before training and the samples after it lie outside the measured time.
JOB = ["--config=llm/finetune", "--model.lora=8", "--model.samples=0", "--trainer.num_sanity_val_steps=0"]
ROWS = {
    "one": "one machine under `dopt host`",
    "hosted": "two hosted machines",
    "ddp": "two with DDP, without the link",
}
Results = dict[str, dict[str, Any]]


def measure(row: str, job: Job) -> dict[str, Any]:
    """Run the training of one row."""
    if row == "one":
        return asdict(asyncio.run(job.hosted()))
    if row == "ddp":
        return asdict(asyncio.run(job.ddp()))
    training = asyncio.run(job.hosted(Link(MBIT, ROUND_TRIP_MS)))
    first, second = (_exported(job.home(machine)) for machine in range(2))
    is_equal = first.keys() == second.keys() and all(torch.equal(first[name], second[name]) for name in first)
    return asdict(training) | {"exports": "equal" if is_equal else "different"}


def _exported(home: Path) -> dict[str, torch.Tensor]:
    subprocess.run([*DOPT, "export", "dopt_run", "exported"], cwd=home, check=True, stdout=subprocess.DEVNULL)
    (file,) = (home / "exported").glob("*.safetensors")
    return load_file(file)


def _stored() -> Results:
    if not RESULT.exists():
        return {}
    return json.loads(RESULT.read_text())


def _cells(row: str, results: Results) -> list[object]:
    if row not in results:
        return ["not measured", None, None, None, None, None]
    found = results[row]
    time = f"{found['seconds']:.0f} s"
    if row != "one" and "one" in results:
        time += f" ({found['seconds'] / results['one']['seconds']:.2f} of one)"
    loss = f"{found['loss']:.3f}"
    if row != "ddp" and "ddp" in results:
        loss += f" (DDP {found['loss'] / results['ddp']['loss'] - 1:+.1%})"
    return [time, found["steps"], f"{found['passes']:.2f}", loss, f"{found['sent'] / 1e6:,.0f}", found.get("exports")]


def table(results: Results | None = None) -> tables.Table:
    """Return the table of some results, or of the stored ones."""
    results = results or _stored()
    return tables.Table(
        columns=["", "training time", "steps", "passes", "validation loss", "MB sent by a machine", "exported models"],
        rows=[[label, *_cells(row, results)] for row, label in ROWS.items()],
        command="python -m benchmarks.hosted.finetune",
        hardware=max((found["hardware"] for found in results.values()), default="CPU"),
        spread="one run for each row",
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"{', '.join(ROWS)}; default: all")
    report.add_options(parser)
    words = [*sys.argv[1:], "--"]
    given = parser.parse_args(words[: words.index("--")])
    extra = words[words.index("--") + 1 : -1]
    if unknown := set(given.rows) - ROWS.keys():
        parser.error(f"unknown row {min(unknown)!r}: choose from {', '.join(ROWS)}")
    results: Results = {}
    with tempfile.TemporaryDirectory() as temporary:
        for row in given.rows or ROWS:
            job = Job(Path(given.logs or temporary, row), [*JOB, *extra])
            results[row] = measure(row, job) | {"hardware": report.hardware()}
            if not (extra or given.print_only):
                results = _stored() | {row: results[row]}
                RESULT.write_text(json.dumps(results, indent=1) + "\n")
                tables.write([report.PAGE])
    print(table(results).markdown())


if __name__ == "__main__":
    main()
