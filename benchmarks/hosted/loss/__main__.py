"""What is a slower second machine worth? The final loss of hosted runs, beside the fast machine alone and beside fixed ranks.

``python -m benchmarks.hosted.loss [JOB ...]`` takes a few minutes on one core. The jobs and ``DOPT_BENCHMARK_DATA`` are those
of ``benchmarks.second_machine``. Runs that ``docs/_data/results/unequal_machines.json`` holds are not repeated.
"""

from __future__ import annotations

import argparse
import logging
import warnings
from typing import Any
from unittest import mock

import torch

from benchmarks import tables
from benchmarks.hosted.loss import report, runs
from benchmarks.second_machine import runs as fixed_ranks
from benchmarks.second_machine.jobs import JOBS
from benchmarks.support import whole_runs
from lightning_dopt.sites import closing

RESULTS = tables.RESULTS / "unequal_machines.json"


def train(name: str, case: str, seed: int) -> dict[str, Any]:
    """Return the result of one run."""
    job, rate = JOBS[name], report.RATES[name]
    if case == report.FIXED:
        return {"loss": round(fixed_ranks.train(job, "slow_link", 2, rate, seed, runs.rung_of_fixed_ranks(job)), 4)}
    if case.endswith(report.UNSTRETCHED):
        with mock.patch.object(closing, "stretched", tuple):
            return runs.train(job, report.HOSTED[case.removesuffix(report.UNSTRETCHED)], rate, seed)
    return runs.train(job, report.HOSTED[case], rate, seed)


def measure(name: str) -> None:
    """Run all cases of a job."""
    JOBS[name].data()
    for seed in range(report.SEEDS):
        for case in report.CASES:
            key = report.key(name, case, seed)
            if key not in whole_runs.read(RESULTS):
                found = fixed_ranks.apart(train, name, case, seed)
                print(f"{key}: {found}", flush=True)
                whole_runs.keep(RESULTS, {key: found})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", default=list(report.RATES), help=", ".join(report.RATES))
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    logging.disable(logging.INFO)
    warnings.simplefilter("ignore")
    for name in parser.parse_args().jobs:
        measure(name)
    tables.write()


if __name__ == "__main__":
    main()
