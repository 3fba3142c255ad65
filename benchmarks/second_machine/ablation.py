"""The loss of ``slow_link`` without each constant of its rule, on a job for which that constant is meant.

``python -m benchmarks.second_machine.ablation`` needs the results of ``python -m benchmarks.second_machine``, for DDP's best
learning rates. Ranks are simulated. Runs that ``docs/_data/results/rule_ablation.json`` holds are not repeated.
"""

from __future__ import annotations

import argparse
from typing import Any, NamedTuple

import torch

from benchmarks import tables
from benchmarks.second_machine import report, runs
from benchmarks.second_machine.jobs import JOBS
from benchmarks.support import whole_runs
from lightning_dopt.outer import newton_schulz
from lightning_dopt.sync.ladder import Rung

RESULTS = tables.RESULTS / "rule_ablation.json"
HALF = "products in float16"


class Case(NamedTuple):
    """A job, and the constants that are changed; ``None`` takes the arithmetic of large matrices on a GPU instead."""

    job: str
    constants: dict[str, Any] | None
    rung: Rung = Rung(2, 4)
    ranks: int = 2
    factor: int = 1
    """On DDP's learning rate."""

    @property
    def setting(self) -> str:
        if self.factor == 1:
            return str(self.rung)
        return f"{self.rung}, {self.factor} times the learning rate"

    @property
    def change(self) -> str:
        if self.constants is None:
            return HALF
        return ", ".join(f"`{name}={value}`" for name, value in self.constants.items())

    @property
    def key(self) -> str:
        return f"{self.job}, {self.setting}, {self.ranks}, {self.change}"

    @property
    def default(self) -> Case:
        return self._replace(constants={})


CASES = [
    Case("regression", {"bound": None}),
    Case("regression", {"bound": None}, factor=4),
    Case("denoiser", {"bound": None}),
    Case("forecast", {"bound": None}),
    Case("small_gpt", {"own_gain": None}, Rung(4, 4)),
    Case("regression", {"own_bound": 1.0}, Rung(4, 4, early=True)),
    Case("denoiser", {"own_bound": 1.0}, Rung(4, 4, early=True)),
    Case("ratings", {"roles": {"*": "other"}}),
    Case("ratings", {"scale_tables": False}),
    Case("small_gpt", None),
    Case("small_gpt", {"momentum": 0.3}),
    Case("small_gpt", {"first_share": 1.0}),
    Case("small_gpt", {"most_replicas": 2}, ranks=8),
    Case("muon", {"muon_factor": 1.0}),
]


def _loss(case: Case) -> float:
    if case.constants is None:
        newton_schulz.uses_half = lambda matrix: True  # in a process of its own
    rate = case.factor * report.row_of(case.job, case.ranks).rate
    return runs.simulated(JOBS[case.job], "slow_link", case.ranks, rate, 0, case.rung, **case.constants or {})


def table() -> tables.Table:
    """The table of the stored results."""
    results = whole_runs.read(RESULTS)
    rows = []
    for case in CASES:
        default, changed = results[case.default.key]["loss"], results[case.key]["loss"]
        job = f"{JOBS[case.job].title}; {case.ranks} ranks, {case.setting}"
        rows.append([case.change, job, f"{default:#.4g}", f"{changed:#.4g}", f"{changed / default - 1:+.1%}"])
    columns = ["change", "job", "loss by default", "with the change", "difference"]
    return tables.Table(columns, rows, "python -m benchmarks.second_machine.ablation", "CPU", "one seed")


def main() -> None:
    argparse.ArgumentParser(description=__doc__).parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    for changed in CASES:
        JOBS[changed.job].data()
        for case in (changed.default, changed):
            if case.key not in whole_runs.read(RESULTS):
                loss = runs.apart(_loss, case)
                print(f"{case.key}: {loss:.5f}", flush=True)
                whole_runs.keep(RESULTS, {case.key: {"loss": round(loss, 5)}})
    tables.write()


if __name__ == "__main__":
    main()
