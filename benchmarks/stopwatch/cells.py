"""The cells of the table: which fits each needs, and its figures from the stored results."""

from __future__ import annotations

from collections.abc import Iterator
from statistics import fmean, median
from typing import NamedTuple

from benchmarks import tables
from benchmarks.stopwatch.fit import ACCUMULATED, ALONE, ALONE_WITH_RULE, HOOK, Method
from benchmarks.stopwatch.jobs import JOBS
from benchmarks.support import whole_runs

RESULTS = tables.RESULTS / "stopwatch.json"
ADVISED = ("adaptive_ddp", "slow_link", "fast_gossip")
SETTINGS = {ACCUMULATED: (8, 4, 2), HOOK: (2, 8, 32)}
"""The settings of the baselines, from the fewest bytes to the most."""
AS_GOOD = 1.03
"""A loss is as good as DDP's up to this multiple of it."""
REPEATED, RUNS = "resnet", (1, 2, 3)
"""The job with cells that have several runs, and the numbers of these."""
SHORT = 20
"""The optimizer steps from which the time of DDP without a hook is extended on a slow link, where each takes seconds."""


class Link(NamedTuple):
    """Mbit/s in each direction, and the milliseconds of a round trip."""

    mbit: int
    round_trip: int = 0

    def __str__(self) -> str:
        if self.round_trip:
            return f"{self.mbit:,} Mbit/s, round trips of {self.round_trip} ms"
        return f"{self.mbit:,} Mbit/s"


FAST = Link(1000)
LINKS = (FAST, Link(200), Link(50), Link(50, 50))
DDP = Method("ddp")


class Fit(NamedTuple):
    """One run. One machine has no link."""

    job: str
    method: Method
    link: Link | None = None
    run: int = 1
    """All runs have the same seed. Their results differ, since our methods follow measured times."""

    @property
    def key(self) -> str:
        link = "alone" if self.link is None else f"{self.link.mbit}/{self.link.round_trip}"
        return f"{self.job}, {self.method.name} {self.method.setting}, {link}, {self.run}"

    @property
    def is_short(self) -> bool:
        """Whether it ends after :data:`SHORT` steps."""
        return self.method.name in (DDP.name, ACCUMULATED) and self.link != FAST

    @property
    def result(self) -> whole_runs.Result | None:
        return whole_runs.read(RESULTS).get(self.key)


class Cell(NamedTuple):
    """The median time and the mean scores of a row on a link."""

    seconds: float
    loss: float
    accuracy: float
    runs: int = 1


def cell(job: str, method: Method, link: Link | None) -> Cell | None:
    """Return the figures of all runs so far."""
    first = Fit(job, method, link)
    results = [result for run in RUNS if (result := first._replace(run=run).result)]
    if not results:
        return None
    if first.is_short:
        return _extended(job, method, results[0])
    seconds = median(result["seconds"] for result in results)
    scores = [fmean(result[score] for result in results) for score in ("loss", "accuracy")]
    return Cell(seconds, scores[0], scores[1], len(results))


def _extended(job: str, method: Method, short: whole_runs.Result) -> Cell:
    """Return the whole fit on the fastest link, with the start and the fastest step that a short fit has had.

    A mean would multiply the warm-up and any disturbance of the machine, at the baseline's cost.
    """
    whole = Fit(job, method, FAST).result
    assert whole is not None
    between_batches = whole["seconds"] - whole["start"] - whole["in batches"]
    steps = JOBS[job].steps / method.accumulated
    seconds = short["start"] + short["fastest step"] * steps + between_batches
    return Cell(seconds, whole["loss"], whole["accuracy"])


def search(job: str, name: str) -> Iterator[Method]:
    """Yield the settings of a baseline until one ends as well as DDP. Each must have run before the next is asked for."""
    # No more is asked of a baseline than our compressed gradients reach.
    limit = max(AS_GOOD * _loss(job, DDP), _loss(job, Method("adaptive_ddp")))
    for setting in SETTINGS[name]:
        yield Method(name, setting)
        if _loss(job, Method(name, setting)) <= limit:
            return


def best(job: str, name: str) -> Method:
    """Return the setting with the fewest bytes that ends as well as DDP, or else that with the lowest loss."""
    return min(search(job, name), key=lambda method: _loss(job, method))


def _loss(job: str, method: Method) -> float:
    result = Fit(job, method, FAST).result
    assert result is not None
    return float(result["loss"])


def fits(job: str) -> Iterator[Fit]:
    """Yield the fits of a job, the most telling first. Each must have run before the next is asked for."""
    yield Fit(job, Method(ALONE))
    yield Fit(job, Method(ALONE, 2))
    yield Fit(job, Method(ALONE_WITH_RULE))
    yield Fit(job, DDP, FAST)
    for name in ADVISED[:2]:
        yield from (Fit(job, Method(name), link) for link in LINKS)
    for name in SETTINGS:
        yield from (Fit(job, method, FAST) for method in search(job, name))
    for method in (best(job, HOOK), best(job, ACCUMULATED), DDP, Method(ADVISED[2])):
        yield from (Fit(job, method, link) for link in LINKS)
    if job == REPEATED:
        for run in RUNS[1:]:
            yield Fit(job, Method(ALONE), run=run)
            yield from (Fit(job, Method(name), link, run) for name in ADVISED[:2] for link in LINKS[1:])
