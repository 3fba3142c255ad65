"""The error of the speed that ``dopt simulate`` forecasts for two machines, from a trial of one epoch on one machine."""

from __future__ import annotations

from statistics import median

from benchmarks import tables
from benchmarks.stopwatch import cells, report
from benchmarks.stopwatch.fit import ALONE, LIMIT, TRIAL, Method
from benchmarks.stopwatch.jobs import ALL_JOBS
from lightning_dopt.cli.simulate import simulate


def forecast(job: str, command: str) -> float:
    """Return the speed on two machines, given the command that a trial has printed."""
    _, _, *words = command.split()
    link = cells.slow_link_of(job)
    text = simulate([*words, f"--steps={ALL_JOBS[job].steps}", f"--mbit={link.mbit}", f"--ms={link.round_trip / 2}"])
    return float(text.splitlines()[1].split()[1])


def errors() -> tables.Table:
    """The forecast and the measured speed of each job that has run."""
    rows = []
    for job in ALL_JOBS:
        link = cells.slow_link_of(job)
        trials = cells.results(job, Method(TRIAL), link).values()
        measured = cells.ratio(job, "seconds", Method(ALONE), cells.OURS)
        limit = cells.ratio(job, "seconds", Method(ALONE), Method(LIMIT))
        if trials and measured and limit:
            expected = median(forecast(job, trial["command"]) for trial in trials)
            figures = [f"{expected:.2f}", f"{measured:.2f}", f"{expected / measured - 1:+.0%}", f"{limit:.2f}"]
            rows.append([ALL_JOBS[job].title, str(link.mbit), *figures, str(len(trials))])
    columns = ["job", "Mbit/s", "forecast speed", "measured speed", "error", "speed of the limit", "seeds"]
    return tables.Table(columns, rows, report.COMMAND, report.HARDWARE, "medians over the seeds")
