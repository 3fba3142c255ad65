"""``python -m benchmarks.stopwatch.forecast [JOB ...]``: the error of the speed that ``dopt simulate`` forecasts for two machines.

For each seed, a trial of one epoch on one machine gives the forecast. Then the job is timed on one machine and on two.
With the first seed, the limit, which is two machines without any link, shows what sharing one host costs them.
It needs what ``python -m benchmarks.stopwatch`` needs, and also continues after an interruption. It has results of its own,
since a trial can only be compared with runs on the same host.
"""

from __future__ import annotations

import argparse
import functools
from statistics import median

from benchmarks import tables
from benchmarks.stopwatch import __main__ as stopwatch
from benchmarks.stopwatch import cells, machines, report
from benchmarks.stopwatch.fit import ALONE, LIMIT, TRIAL, Method
from benchmarks.stopwatch.jobs import ALL_JOBS, LONG_ROUNDS
from benchmarks.stopwatch.machines import Link
from benchmarks.support import whole_runs
from lightning_dopt.cli.simulate import simulate

RESULTS = tables.RESULTS / "stopwatch_forecast.json"
LINKS = dict.fromkeys(ALL_JOBS, cells.SLOW) | {LONG_ROUNDS: Link(1, 50)}
HARDWARE = "two emulated machines, each with one core of a shared AMD EPYC"
_WITHOUT_EXCHANGE = ("--mbit=1e6", "--ms=0", "--round_seconds=0", "--checkpoint_seconds=0")


@functools.cache
def forecast(job: str, command: str, *options: str) -> float:
    """Return the speed on two machines, given the command that a trial has printed."""
    _, _, *words = command.split()
    link = LINKS[job]
    words += [f"--steps={ALL_JOBS[job].steps}", f"--mbit={link.mbit}", f"--ms={link.round_trip / 2}", *options]
    return float(simulate(words).splitlines()[1].split()[1])


def measure(job: str, seed: int) -> whole_runs.Result:
    """Run the fits of a seed."""

    def run(method: str, link: Link | None = None, steps: int = -1) -> whole_runs.Result:
        words = [job, method, "1", f"--seed={seed}", f"--max-steps={steps}"]
        return machines.run("benchmarks.stopwatch.fit", words, 1 if link is None else 2, link)

    result = {"command": run(TRIAL, steps=ALL_JOBS[job].batches)["command"], "one": run(ALONE)["seconds"]}
    if seed == cells.SEEDS[0]:
        result["limit"] = stopwatch.measure(cells.Fit(job, Method(LIMIT), seed=seed))["seconds"]
    return result | {"two": run(cells.OURS.name, LINKS[job])["seconds"]}


def _error_from_the_limit(job: str, result: whole_runs.Result) -> float:
    """Return the error of the speed if the measured limit takes the place of the forecast's computing."""
    command = result["command"]
    exchanging = 1 / forecast(job, command) - 1 / forecast(job, command, *_WITHOUT_EXCHANGE)
    return float(result["two"] / (result["limit"] + exchanging * result["one"]) - 1)


def errors() -> tables.Table:
    """The speed on two machines against one, as forecast from a trial of one epoch, and as measured.

    The link has 50 Mbit/s and round trips of 50 ms; the job with long rounds has 1 Mbit/s and six epochs. The last two jobs had
    no part in making the forecast. The limit is two fits with half the batch that run at once and never talk. The last column
    keeps the forecast's time for exchanging, and takes the time of computing from the limit.
    """
    stored = whole_runs.read(RESULTS)
    rows = []
    for job in ALL_JOBS:
        results = [stored[key] for seed in cells.SEEDS if (key := f"{job}, {seed}") in stored]
        if results:
            first = results[0]
            expected = median(forecast(job, result["command"]) for result in results)
            measured = median(result["one"] / result["two"] for result in results)
            figures = [f"{expected:.2f}", f"{measured:.2f} ({len(results)})", f"{expected / measured - 1:+.0%}"]
            of_limit = [f"{first['one'] / first['limit']:.2f}", f"{_error_from_the_limit(job, first):+.0%}"]
            rows.append([ALL_JOBS[job].title, *figures, *of_limit])
    columns = ["job", "forecast", "measured", "error", "the limit", "error, given the limit"]
    spread = "medians, with the number of seeds in brackets; the last two columns have the first seed"
    return tables.Table(columns, rows, f"{report.COMMAND}.forecast", HARDWARE, spread)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", default=list(ALL_JOBS), help=", ".join(ALL_JOBS))
    jobs = parser.parse_args().jobs
    for job in jobs:
        # The emulated machines cannot reach a model hub, so this fills the cache.
        ALL_JOBS[job].model()
    for seed in cells.SEEDS:
        for job in jobs:
            if (key := f"{job}, {seed}") not in whole_runs.read(RESULTS):
                whole_runs.keep(RESULTS, {key: measure(job, seed)})
    print(errors().markdown())


if __name__ == "__main__":
    main()
