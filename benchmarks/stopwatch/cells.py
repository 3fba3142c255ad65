"""The cells of the table: which fits each needs, and its figures from the stored results."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import median
from typing import NamedTuple

from benchmarks import tables
from benchmarks.stopwatch.fit import ALONE, DDP, HOOK, KEPT, LIMIT, Method
from benchmarks.stopwatch.jobs import JOBS, QUICK
from benchmarks.stopwatch.machines import Link
from benchmarks.support import whole_runs

RESULTS = tables.RESULTS / "stopwatch.json"
OURS = Method("slow_link")
ADVISED = (OURS, Method("adaptive_ddp"), Method("fast_gossip"))
SETTINGS = {DDP: (8, 4, 2, 1), HOOK: (2, 8, 32)}
"""The settings of the baselines, from the fewest bytes to the most. The search begins at the last but one."""
AS_GOOD = 1.03
"""A loss is as good as one machine's up to this multiple of it."""
SEEDS = (1, 2, 3)
SHORT = 4
"""The optimizer steps from which the time of DDP without a hook is extended on the slow link, where each takes seconds."""
FAST, SLOW = LINKS = Link(1000), Link(50, 50)
SEARCHED_ON = {DDP: FAST, HOOK: SLOW}


class Fit(NamedTuple):
    """One run. One machine has no link."""

    job: str
    method: Method
    link: Link | None = None
    seed: int = 1

    @property
    def key(self) -> str:
        link = "alone" if self.link is None else f"{self.link.mbit}/{self.link.round_trip}"
        return f"{self.job}, {self.method.name} {self.method.setting}, {link}, {self.seed}"

    @property
    def is_short(self) -> bool:
        """Whether it ends after :data:`SHORT` steps."""
        return self.method.name == DDP and self.link != FAST

    @property
    def result(self) -> whole_runs.Result | None:
        return whole_runs.read(RESULTS).get(self.key)


def results(job: str, method: Method, link: Link) -> dict[int, whole_runs.Result]:
    """Return the results so far, by their seeds."""
    first = Fit(job, method, link if method.machines > 1 else None)
    found = {seed: result for seed in SEEDS if (result := first._replace(seed=seed).result)}
    if not first.is_short:
        return found
    wholes = results(job, method, FAST)
    return {seed: _extended(wholes[seed], short, JOBS[job].steps / method.accumulated) for seed, short in found.items()}


def _extended(whole: whole_runs.Result, short: whole_runs.Result, steps: float) -> whole_runs.Result:
    """Return a whole fit with the start and the fastest step that a short fit has had on another link.

    A mean would multiply the warm-up and any disturbance of the machine, at the baseline's cost.
    """
    between_batches = whole["seconds"] - whole["start"] - whole["in batches"]
    return whole | {"seconds": short["start"] + short["fastest step"] * steps + between_batches}


def ratio(job: str, figure: str, method: Method, other: Method) -> float | None:
    """Return the median over the seeds of a figure of one method on the slow link, divided by that of another."""
    above, below = results(job, method, SLOW), results(job, other, SLOW)
    ratios = [above[seed][figure] / below[seed][figure] for seed in above.keys() & below.keys()]
    return median(ratios) if ratios else None


def _loss(job: str, method: Method) -> float:
    return float(results(job, method, SEARCHED_ON.get(method.name, SLOW))[SEEDS[0]]["loss"])


def _is_as_good(job: str, method: Method) -> bool:
    # No more is asked of a baseline than our method reaches.
    return _loss(job, method) <= max(AS_GOOD * _loss(job, Method(ALONE)), _loss(job, OURS))


def search(job: str, name: str) -> Iterator[Fit]:
    """Yield settings of a baseline with fewer bytes while they are as good, or else with more. Each must run before the next."""
    *fewer, first, most = (Fit(job, Method(name, setting), SEARCHED_ON[name]) for setting in SETTINGS[name])
    yield first
    if not _is_as_good(job, first.method):
        yield most
        return
    for fit in reversed(fewer):
        yield fit
        if not _is_as_good(job, fit.method):
            return


def tried(job: str, name: str) -> list[Method]:
    """Return the settings of a baseline that have run."""
    methods = [Method(name, setting) for setting in SETTINGS[name]]
    return [method for method in methods if results(job, method, SEARCHED_ON[name])]


def best(job: str, name: str) -> Method:
    """Return the setting with the fewest bytes that is as good as one machine, or else that with the lowest loss."""
    methods = tried(job, name)
    lowest = min(methods, key=lambda method: _loss(job, method), default=Method(name))
    return next((method for method in methods if _is_as_good(job, method)), lowest)


def fits(job: str) -> Iterator[Fit]:
    """Yield the fits of a job. Those that a ratio compares follow each other. Each must run before the next is asked for."""
    for seed in SEEDS:
        yield Fit(job, Method(ALONE), seed=seed)
        yield Fit(job, Method(LIMIT), seed=seed)
        yield Fit(job, OURS, SLOW, seed)
        if job != QUICK:
            yield from search(job, HOOK)
            yield Fit(job, best(job, HOOK), SLOW, seed)
    if job == QUICK:
        return
    yield from search(job, DDP)
    for method in (*ADVISED, Method(KEPT), best(job, HOOK), best(job, DDP)):
        yield from (Fit(job, method, link) for link in LINKS)
