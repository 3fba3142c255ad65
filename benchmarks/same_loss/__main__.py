"""``python -m benchmarks.same_loss``: the time to the same loss, for each method and link.

It trains the settings that ``docs/_data/results/same_loss.json`` lacks, and then draws the tables.
``DOPT_BENCHMARK_DATA`` names the folder of the data; see ``benchmarks/defaults/__init__.py``.
"""

from __future__ import annotations

import argparse
import itertools

import torch

from benchmarks.same_loss import cells, report
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import TITLES


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, help="train only these, and draw nothing")
    parser.add_argument("--methods", nargs="+", choices=TITLES, help="likewise")
    given = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # the moments of rare rows would slow AdamW down
    for grid in cells.GRIDS:
        jobs = [job for job in grid.jobs if job in (given.jobs or JOBS)]
        # DDP comes first, since compressed gradients need its learning rate.
        methods = [method for method in grid.methods if method in ["ddp", *(given.methods or TITLES)]]
        for method, job, place in itertools.product(methods, jobs, grid.places.values()):
            cells.tried(job, place, method, cells.trained)
    if not given.jobs and not given.methods:
        report.write()


if __name__ == "__main__":
    main()
