"""The cells of the tables: the fastest setting of a method on a job at a place, from the stored steps."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from statistics import fmean
from typing import Any

import lightning_dopt as dopt
from benchmarks.same_loss import runs
from benchmarks.same_loss.clock import Place
from benchmarks.same_loss.jobs import JOBS, shapes_of
from benchmarks.same_loss.methods import DDP, FREE, TITLES, Option, options, powersgd
from benchmarks.support import whole_runs

_HOOK_RANKS = (1, 2, 4, 8, 16, 32, 64)
_HOOK_PASSES = 3
_HARDLY_WAITS = 1.3
"""The search begins at the highest rank whose step takes at most so many times its computing."""


@dataclass(frozen=True)
class Grid:
    """The jobs, the columns and the rows of a table."""

    jobs: tuple[str, ...]
    places: Mapping[str, Place]
    methods: tuple[str, ...]


def _links(*links: float) -> dict[str, Place]:
    return {f"{link:g}": Place(link) for link in links}


_ON_SIXTEEN = ("ddp", "fp16", "powersgd", "fast_gossip", "usual_rounds")
SMALL = Grid(
    ("llama", "convnet", "recommender"),
    _links(0.25, 1, 4, 16),
    tuple(method for method in TITLES if method != "adaptive_outer"),
)
MANY = Grid(
    ("llama on 16",),
    {
        "link 4": Place(4),
        "link 1.5, round trips of 50 ms": Place(1.5, round_trip=0.1),
    },
    (*_ON_SIXTEEN, "adaptive_outer"),
)
MUON = Grid(("llama with muon",), {"link 4": Place(4)}, (*_ON_SIXTEEN, "adaptive"))
GRIDS = (SMALL, MUON, MANY)


@dataclass(frozen=True)
class Timed:
    """The runs of an option, with the time of its step."""

    option: Option
    runs: dict[str, Any]
    step_time: float

    @property
    def steps(self) -> float:
        """The mean steps to the target."""
        return fmean(self.runs["steps"])

    @property
    def time(self) -> float:
        """The mean time to the target, in passes."""
        return self.step_time * self.steps


RunsOf = Callable[[str, runs.Setting], dict[str, Any]]
"""Returns the runs of a setting on a job."""


def stored(job: str, setting: runs.Setting) -> dict[str, Any]:
    """Return the runs of a setting, which must have been trained."""
    return whole_runs.read(runs.FILE)[f"{job}: {setting.name}"]


def trained(job: str, setting: runs.Setting) -> dict[str, Any]:
    """Return the runs of a setting, and train them first if they are not stored."""
    if f"{job}: {setting.name}" not in whole_runs.read(runs.FILE):
        runs.measure(job, setting)
    return stored(job, setting)


@functools.cache
def tried(job: str, place: Place, method: str, runs_of: RunsOf = stored) -> list[Timed]:
    """Return the options that a row has tried, the fastest first."""

    def timed(option: Option) -> Timed:
        return Timed(option, runs_of(job, option.setting), option.step_time(JOBS[job], place))

    found = _hooks(job, place, timed) if method == "powersgd" else map(timed, options(JOBS[job], place)[method])
    return sorted(found, key=lambda each: each.time)


def _hooks(job: str, place: Place, timed: Callable[[Option], Timed]) -> list[Timed]:
    """Search the hook's rank, and again with accumulation if that could win with the steps of DDP."""
    shapes = shapes_of(JOBS[job]).values()
    # Above these the hook compresses nothing, and equals the fp16 hook.
    ranks = [rank for rank in _HOOK_RANKS if any(map(dopt.LowRank(rank).factors, shapes))]

    def search(ranks: list[int], best: int, passes: int) -> dict[int, Timed]:
        """Move the rank until both neighbors are slower."""
        found: dict[int, Timed] = {}
        while missing := [rank for rank in ranks if best / 2 <= rank <= 2 * best and rank not in found]:
            found |= {rank: timed(powersgd(rank, passes)) for rank in missing}
            best = min(found, key=lambda rank: found[rank].time)
        return found

    hidden = [rank for rank in ranks if powersgd(rank, 1).step_time(JOBS[job], Place(place.link)) <= _HARDLY_WAITS]
    single = search(ranks, max(hidden, default=1), 1)
    best = min(single, key=lambda rank: single[rank].time)
    ddp, accumulated = (timed(Option(runs.Setting("ddp", DDP, count))) for count in (1, _HOOK_PASSES))
    if powersgd(1, _HOOK_PASSES).step_time(JOBS[job], place) * accumulated.steps >= single[best].time:
        return list(single.values())
    # A rank that doubles the steps lacks directions, which a larger batch does not bring.
    too_low = max((rank for rank, each in single.items() if each.steps > 2 * ddp.steps), default=0)
    higher = search([rank for rank in ranks if rank > too_low], 2 * best, _HOOK_PASSES)
    return [*single.values(), *higher.values()]


def fastest(job: str, place: Place, method: str) -> Timed:
    """Return the best option of a row."""
    return tried(job, place, method)[0]


def free_time(job: str, place: Place) -> float:
    """Return the time of the best row that needs only torch."""
    return min(fastest(job, place, free).time for free in FREE)


def ratio(job: str, place: Place, method: str) -> float:
    """Return the time of a row against the best free one."""
    return fastest(job, place, method).time / free_time(job, place)
