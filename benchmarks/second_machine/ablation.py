"""The loss of ``slow_link`` with the neutral value of each constant of its rule, on small and pretrained jobs.

``python -m benchmarks.second_machine.ablation`` needs the results of ``python -m benchmarks.second_machine``, for DDP's best
learning rates. Ranks are simulated. Runs that ``docs/_data/results/rule_ablation.json`` holds are not repeated.
"""

from __future__ import annotations

import argparse
import warnings
from typing import Any, NamedTuple

import torch

from benchmarks import tables
from benchmarks.fine_tuning import runs as fine_tuning
from benchmarks.fine_tuning.jobs import FIVE
from benchmarks.second_machine import report, runs
from benchmarks.second_machine.jobs import JOBS
from benchmarks.support import whole_runs
from lightning_dopt import plans
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.sync.ladder import Rung

RESULTS = tables.RESULTS / "rule_ablation.json"
LONG = Rung(8, 1)


class Case(NamedTuple):
    """A job, and the constants that are changed."""

    job: str
    constants: dict[str, Any]
    rung: Rung = Rung(2, 4)
    ranks: int = 2
    factor: int = 1
    """On DDP's learning rate."""

    @property
    def setting(self) -> str:
        parts = [str(self.rung).removeprefix("rounds of ")]
        if self.ranks != 2:
            parts.append(f"{self.ranks} ranks")
        if self.factor != 1:
            parts.append(f"{self.factor} times the learning rate")
        return ", ".join(parts)

    @property
    def change(self) -> str:
        return ", ".join(f"`{name}={value}`" for name, value in self.constants.items())

    @property
    def key(self) -> str:
        return f"{self.job}, {self.setting}, {self.change}"

    @property
    def default(self) -> Case:
        return self._replace(constants={})


CASES = [
    *(Case(job, {"ramp": 1}) for job in ("small_gpt", "bert")),
    Case("resnet", {"ramp": 1}, LONG),
    *(Case(job, {"first_gain": 1.0}) for job in ("small_gpt", "bert")),
    *(Case(job, {"long_factor": 1.0}, LONG) for job in ("small_gpt", "bert")),
    *(Case(job, {"sign_factor": 1.0}, LONG) for job in ("small_gpt", "bert")),
    Case("small_gpt", {"own_gain": None}, LONG),
    Case("regression", {"own_bound": 1.0}, Rung(4, 4, early=True)),
    Case("regression", {"bound": None}, factor=4),
    *(Case("small_gpt", {"most_replicas": 2}, ranks=ranks) for ranks in (4, 8)),
    Case("muon", {"muon_factor": 1.0}),
    Case("ratings", {"scale_tables": False}),
    Case("ratings", {"scale_tables": False, "table_gain": 1.0}),
    Case("non_iid", {"variates_factor": 1.0}),
]


def _loss(case: Case) -> float:
    if case.job in FIVE:
        plan = plans.slow_link(**case.rung.options, outer=BoundedNesterov(**case.constants))
        return fine_tuning.simulated(FIVE[case.job], plan, 1)["loss"]
    rate = case.factor * report.best_rate(case.job, case.ranks)
    return runs.simulated(JOBS[case.job], "slow_link", case.ranks, rate, 0, case.rung, **case.constants)


def table() -> tables.Table:
    """The table of the stored results."""
    results = whole_runs.read(RESULTS)
    rows = []
    for case in CASES:
        default, changed = results[case.default.key]["loss"], results[case.key]["loss"]
        job = f"{(JOBS | FIVE)[case.job].title}; {case.setting}"
        rows.append([case.change, job, f"{default:#.4g}", f"{changed / default - 1:+.1%}"])
    columns = ["change", "job and rounds", "loss by default", "with the change"]
    return tables.Table(columns, rows, "python -m benchmarks.second_machine.ablation", "CPU", "one seed")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    warnings.simplefilter("ignore")
    for changed in CASES:
        for case in (changed.default, changed):
            if case.key not in whole_runs.read(RESULTS):
                loss = _loss(case)
                print(f"{case.key}: {loss:.5f}", flush=True)
                whole_runs.keep(RESULTS, {case.key: {"loss": round(loss, 5)}})
    tables.write()


if __name__ == "__main__":
    main()
