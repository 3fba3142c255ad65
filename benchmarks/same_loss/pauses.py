"""``python -m benchmarks.same_loss.pauses``: the time of a step on 16 real ranks that stall at random.

All methods get the same pauses, which are the first ones of the clock. It needs a quiet machine for half an hour, and times the
methods that ``docs/_data/results/same_loss_pauses.json`` lacks.
"""

from __future__ import annotations

import argparse
import json
from dataclasses import asdict, replace

from benchmarks import tables
from benchmarks.same_loss import cells, real
from benchmarks.same_loss.clock import computing_times
from benchmarks.same_loss.jobs import JOBS
from benchmarks.same_loss.methods import TITLES
from benchmarks.support import whole_runs

FILE = tables.RESULTS / "same_loss_pauses.json"
LONG_RUN = replace(cells.PAUSES, link=0.001)
"""The link hides no transfer of ours, and costs nothing for the hook, which cannot overlap over gloo."""
SHORT_RUN = replace(LONG_RUN, paused_steps=256)
JOB = cells.MANY.jobs[0]
CLOCKED = ("ddp", "powersgd", "fast_gossip")
UNCLOCKED = "async_gossip"
"""Neither the forecast nor ``dopt.compare`` runs it, so it gets no time to the loss."""


def _for_node(method: str) -> dict[str, object]:
    hook = cells.fastest(JOB, cells.PAUSES, "powersgd").option.setting
    computing = computing_times(SHORT_RUN, 1, JOBS[JOB].machines)
    return {"method": method, "rank": int(hook.method.split()[-1]), "accumulated": 1, "computing": computing}


def _time_to_loss(job: str, method: str, real_step: float) -> float:
    """A short run has too few pauses for their mean cost. So only its excess over the clock counts, on top of a long run."""
    timed = cells.fastest(job, cells.PAUSES, method)
    excess = real_step - timed.option.step_time(JOBS[JOB], SHORT_RUN)
    return timed.steps * (timed.option.step_time(JOBS[job], LONG_RUN) + excess)


def table() -> tables.Table:
    """The time of a step on real ranks and by the clock, and the time to the loss against the best free row."""
    steps = {method: result["step"] for method, result in whole_runs.read(FILE).items()}
    rows: list[list[object]] = []
    for method in CLOCKED:
        modelled = cells.fastest(JOB, cells.PAUSES, method).option.step_time(JOBS[JOB], SHORT_RUN)
        ratios = []
        for job in cells.MANY.jobs:
            free = min(_time_to_loss(job, each, steps[each]) for each in ("ddp", "powersgd"))
            ratios.append(f"{_time_to_loss(job, method, steps[method]) / free:.2f}")
        rows.append([TITLES[method], f"{steps[method]:.2f} ({modelled:.2f})", " / ".join(ratios)])
    rows.append([f'`"{UNCLOCKED}"`', f"{steps[UNCLOCKED]:.2f}", "not measured"])
    columns = ["16 real ranks with pauses", "a step", "time to the loss, Llama / ConvNet"]
    command = "python -m benchmarks.same_loss.pauses"
    return tables.Table(columns, rows, command, "2 CPU cores for all ranks", "one run, and the steps of three seeds")


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    for method in (*CLOCKED, UNCLOCKED):
        if method not in whole_runs.read(FILE):
            (result,) = real.on_nodes(JOBS[JOB], SHORT_RUN.link, [_for_node(method)])
            whole_runs.keep(FILE, {method: result})
    (tables.RESULTS / "same_loss_pauses_table.json").write_text(json.dumps(asdict(table()), indent=1) + "\n")
    tables.write([tables.DOCS / "measurements" / "same_loss.md"])


if __name__ == "__main__":
    main()
