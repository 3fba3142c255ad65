"""``python -m benchmarks.fine_tuning [JOB ...]``: pretrained models at published learning rates, beside DDP.

It takes about 45 minutes on one core. Runs that ``docs/_data/results/fine_tuning.json`` holds are not repeated.
``DOPT_BENCHMARK_DATA`` names the folder of the data; see ``benchmarks/defaults/__init__.py``.
"""

from __future__ import annotations

import argparse
import itertools
import os
import warnings
from collections.abc import Callable
from functools import partial

import torch

from benchmarks import tables
from benchmarks.fine_tuning import runs
from benchmarks.fine_tuning.jobs import FIVE, FURTHER
from benchmarks.fine_tuning.report import PLANS, RESULTS, SEEDS, STRATEGIES
from benchmarks.second_machine.runs import apart
from benchmarks.support import whole_runs


def _measure(key: str, train: Callable[[], runs.Scores]) -> None:
    if key not in whole_runs.read(RESULTS):
        scores = train()
        print(f"{key}: {scores}", flush=True)
        whole_runs.keep(RESULTS, {key: scores})


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", default=[*FIVE, *FURTHER], help=", ".join(FIVE | FURTHER))
    chosen = parser.parse_args().jobs
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    # In a forked process, the threads that load weights can find torch's thread pool invalid.
    os.environ["HF_DEACTIVATE_ASYNC_LOAD"] = "1"
    # These fork, which torch refuses once this process has run a backward pass.
    for name, strategy in itertools.product(FURTHER, STRATEGIES):
        if name in chosen:
            FURTHER[name].data()
            _measure(f"{name}, {strategy}, 1", partial(apart, runs.fitted, FURTHER[name], strategy, 1))
    for seed, name, (method, plan) in itertools.product(SEEDS, FIVE, PLANS.items()):
        if name in chosen:
            _measure(f"{name}, {method}, {seed}", partial(runs.simulated, FIVE[name], plan, seed))
    tables.write()


if __name__ == "__main__":
    main()
