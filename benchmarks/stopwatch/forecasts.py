"""The planner's forecast of each whole fit, from the times of one machine."""

from __future__ import annotations

from benchmarks.stopwatch import cells
from benchmarks.stopwatch.fit import ALONE, ALONE_WITH_RULE, Method
from benchmarks.stopwatch.jobs import JOBS
from benchmarks.support import whole_runs
from lightning_dopt import Link
from lightning_dopt.strategies.planned.planner import choose
from lightning_dopt.strategies.planned.planner.run import COPY_SPEEDS

METHODS = ("ddp", "adaptive_ddp", "slow_link")


def key(job: str, link: cells.Link) -> str:
    """Return the name of a forecast among the results."""
    return f"{job}, forecast, {link.mbit}/{link.round_trip}"


def _outside_steps(job: str, method: str) -> float:
    """Return what the planner leaves out, as one machine has spent it: the start, validations and the writing of files."""
    alone = cells.Fit(job, Method(ALONE_WITH_RULE if method == "slow_link" else ALONE)).result
    assert alone is not None
    return float(alone["seconds"] - alone["in batches"])


def store(name: str) -> None:
    """Store the planner's choice and the seconds of each of its candidates, for all links."""
    job = JOBS[name]
    alone = cells.Fit(name, Method(ALONE)).result
    assert alone is not None
    shapes = {weight: tensor.shape for weight, tensor in job.model().named_parameters()}
    for link in cells.LINKS:
        choice = choose(
            2,
            shapes,
            job.steps,
            Link(mbit=link.mbit, ms=link.round_trip / 2),
            alone["in batches"] / job.steps,
            pretrained=job.is_pretrained,
            validate_every=job.batches,
            save_every=job.batches,
            copy_speed=COPY_SPEEDS["cpu"],
        )
        seconds = {
            each.method: round(each.total_seconds + _outside_steps(name, each.method), 1) for each in choice.candidates
        }
        # The planner lists adaptive_ddp only where it would leave the eight bits of compressed_ddp.
        seconds.setdefault("adaptive_ddp", seconds["compressed_ddp"])
        found = {method: seconds[method] for method in METHODS}
        whole_runs.keep(cells.RESULTS, {key(name, link): {"choice": choice.best.method, **found}})
