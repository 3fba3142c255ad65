"""``python -m benchmarks.stopwatch [JOB ...]``: time whole fits on two machines of one core, behind limited links.

It takes several hours, and needs two idle cores and what ``dopt slow`` needs. Fits that ``docs/_data/results/stopwatch.json``
holds are not repeated, so it continues after an interruption. ``DOPT_BENCHMARK_DATA`` names the folder of the data.
"""

from __future__ import annotations

import argparse
from concurrent.futures import ThreadPoolExecutor

from benchmarks import tables
from benchmarks.stopwatch import cells, machines, report
from benchmarks.stopwatch.fit import LIMIT
from benchmarks.stopwatch.jobs import JOBS
from benchmarks.support import whole_runs


def measure(fit: cells.Fit) -> whole_runs.Result:
    """Run a fit in processes of its own. The limit is the slower of two fits at once, which share caches as two ranks do."""
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(_run, [fit] * (2 if fit.method.name == LIMIT else 1)))
    return max(results, key=lambda result: result["seconds"])


def _run(fit: cells.Fit) -> whole_runs.Result:
    words = [fit.job, fit.method.name, str(fit.method.setting), f"--seed={fit.seed}"]
    if fit.is_short:
        words.append(f"--max-steps={cells.SHORT}")
    return machines.run("benchmarks.stopwatch.fit", words, fit.method.machines, fit.link)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("jobs", nargs="*", metavar="JOB", default=list(JOBS), help=", ".join(JOBS))
    given = parser.parse_args()
    for job in given.jobs:
        # The emulated machines cannot reach a model hub, so this fills the cache.
        JOBS[job].model()
        for fit in cells.fits(job):
            if fit.result is None:
                whole_runs.keep(cells.RESULTS, {fit.key: measure(fit)})
                print(f"{fit.key}: {fit.result}", flush=True)
        print(report.times(job).markdown())
    report.figure().savefig(report.IMAGE, dpi=130)
    tables.write()


if __name__ == "__main__":
    main()
