"""``python -m benchmarks.same_loss``: the time to the same loss on four machines, for each method and link.

It trains the settings that ``docs/_data/results/same_loss.json`` lacks, and then draws the tables and the figure.
``DOPT_BENCHMARK_DATA`` names the folder of the data; see ``docs/measurements/index.md``.
"""

from __future__ import annotations

import argparse
import itertools

import torch

from benchmarks.same_loss import report, runs
from benchmarks.same_loss.clock import LINKS
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import TITLES, options
from benchmarks.support import whole_runs


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--jobs", nargs="+", choices=JOBS, help="train only these, and draw nothing")
    parser.add_argument("--methods", nargs="+", choices=TITLES, help="likewise")
    given = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # the moments of rare rows would slow AdamW down
    # Compressed gradients need the learning rate of DDP.
    methods = ["ddp", *(given.methods or TITLES)]
    for method, name, link in itertools.product(methods, given.jobs or JOBS, LINKS):
        for option in options(JOBS[name], link)[method]:
            if f"{name}: {option.setting.name}" not in whole_runs.read(runs.FILE):
                runs.measure(name, option.setting)
    if not given.jobs and not given.methods:
        report.write()


if __name__ == "__main__":
    main()
