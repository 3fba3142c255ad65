"""``python -m benchmarks.stopwatch [JOB ...]``: time whole fits on two machines of one core, behind limited links.

It takes several hours, and needs two idle cores and what ``dopt slow`` needs. Fits that ``docs/_data/results/stopwatch.json``
holds are not repeated, so it continues after an interruption. ``DOPT_BENCHMARK_DATA`` names the folder of the data.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from benchmarks import tables
from benchmarks.stopwatch import cells, report
from benchmarks.stopwatch.fit import LIMIT
from benchmarks.stopwatch.jobs import JOBS
from benchmarks.support import ranks, whole_runs


def measure(fit: cells.Fit) -> whole_runs.Result:
    """Run a fit in processes of its own. The limit is the slower of two fits at once, which share caches as two ranks do."""
    with ThreadPoolExecutor() as pool:
        results = list(pool.map(_run, [fit] * (2 if fit.method.name == LIMIT else 1)))
    return max(results, key=lambda result: result["seconds"])


def _run(fit: cells.Fit) -> whole_runs.Result:
    command = [sys.executable, "-m", "benchmarks.stopwatch.fit", fit.job, fit.method.name, str(fit.method.setting)]
    command.append(f"--seed={fit.seed}")
    if fit.is_short:
        command.append(f"--max-steps={cells.SHORT}")
    if fit.link is not None:
        command = [*ranks.behind_links(2, fit.link.mbit, fit.link.round_trip / 2), *command]
    with tempfile.TemporaryDirectory() as folder:
        out = Path(folder, "result.json")
        environment = dict(os.environ, OMP_NUM_THREADS="1", HF_HUB_OFFLINE="1")
        subprocess.run([*command, f"--json={out}"], env=environment, check=True)
        result: whole_runs.Result = json.loads(out.read_text())
    return result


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
