"""Time, traffic and bill of a run at a bucket, by :mod:`.traffic`. Tests compare it with the protocol on the virtual clock."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lightning_dopt.plan import Plan
from lightning_dopt.plans import slow_link
from lightning_dopt.sync.ladder import FRAGMENTS

from . import closing, fitting, traffic
from .closer import FEW
from .closing import Timing
from .fragments import LARGEST, StoredPiece
from .layout import Layout, check_plan
from .options import Averaging
from .traffic import Lines


@dataclass(frozen=True)
class Prices:
    """Dollars for a gigabyte downloaded, and for a million requests. Storage is small next to them, and left out."""

    gigabyte: float
    writes: float
    reads: float


PRICES = {"s3": Prices(0.09, 5.0, 0.40), "r2": Prices(0.0, 4.5, 0.36), "folder": Prices(0.0, 0.0, 0.0)}
"""List prices of Amazon S3 towards the internet and of Cloudflare R2; providers change them."""


def bucket_lines(up: float, down: float, request_seconds: float) -> Lines:
    """Return the lines of machines at a bucket, where about twelve requests of a round wait for each other."""
    return Lines(up, down, latency=12 * request_seconds, store_trains=False)


@dataclass
class StoreForecast:
    """The costs of a run. Bytes and requests are those of all sites together."""

    seconds: float = 0.0
    stall_s: float = 0.0
    round_s: float = 0.0
    """From the last step of the longest round to its result."""
    uploaded: float = 0.0
    downloaded: float = 0.0
    writes: float = 0.0
    reads: float = 0.0
    means: bool = False

    def bill(self, prices: Prices) -> float:
        """Return the dollars for the run."""
        return (self.downloaded * prices.gigabyte / 1e3 + self.writes * prices.writes + self.reads * prices.reads) / 1e6


def forecast_sites(
    plan: Plan,
    sites: int,
    shapes: Mapping[str, Sequence[int]],
    steps: int,
    link: Lines,
    step_seconds: float,
    bills: bool,
) -> StoreForecast:
    """Forecast a run of equal sites that start together and never fail. Encoding and the outer step take no time.

    Raises:
        ValueError: sites cannot follow the plan.
    """
    check_plan(plan)
    if plan.fit_link and step_seconds:
        rung = traffic.forecast(
            link, sites, sum(map(math.prod, shapes.values())), step_seconds, signs=not plan.pools
        ).rung
        interval = fitting.spaced(rung.interval, step_seconds, steps) if bills else rung.interval
        plan = slow_link(FRAGMENTS * interval, fragments=FRAGMENTS, overlap=rung.overlap, bits=rung.bits)
    return forecast_layout(Layout(plan, shapes), sites, steps, link, step_seconds)


def forecast_layout(
    layout: Layout, sites: int, steps: int, link: Lines, step_seconds: float, averaging: Averaging = "auto"
) -> StoreForecast:
    """:func:`forecast_sites` for a given layout."""
    total = StoreForecast()
    periods = math.ceil(steps / layout.period)
    replayed = 0.0
    due = [step for step in range(layout.period + 1, 2 * layout.period + 1) if layout.due(step)]
    timing = Timing.of(step_seconds * layout.period / len(due), sites, None)
    for step in due:
        pieces = layout.pieces(step)
        one = _round(pieces, sites, link, timing, averaging)
        upload = sum(piece.nbytes for piece in pieces) / link.up
        one.writes += 2 * sites * _beats(Timing.of(timing.round, sites, None, upload))  # a write and a listing each
        total.round_s = max(total.round_s, one.round_s)
        total.means = total.means or one.means
        total.stall_s += periods * max(0.0, one.round_s - layout.delay * step_seconds)
        for count in ("uploaded", "downloaded", "writes", "reads"):
            setattr(total, count, getattr(total, count) + periods * getattr(one, count))
        if one.means:
            replayed += sum(piece.tail_bytes for piece in pieces)
        else:
            replayed += sites * sum(piece.nbytes for piece in pieces)
    periods_per_snapshot = max(closing.SNAPSHOT_ROUNDS / len(due), layout.snapshot_bytes / replayed)
    start = sum(fragment.numel for fragment in layout.fragments) * layout.dtype.itemsize
    snapshots = start + (periods // periods_per_snapshot + 1) * layout.snapshot_bytes
    total.uploaded += snapshots
    total.writes += snapshots / LARGEST
    total.stall_s += (start + layout.snapshot_bytes) / link.up  # the first and the last snapshot
    total.seconds = steps * step_seconds + total.stall_s
    return total


def _round(pieces: Sequence[StoredPiece], sites: int, link: Lines, timing: Timing, way: Averaging) -> StoreForecast:
    """Return the traffic of one round, with its requests."""
    count = len(pieces)
    message = sum(piece.nbytes for piece in pieces)
    mean = sum(piece.mean_bytes for piece in pieces)
    means = closing.uses_means(way, sites, count, message, mean)
    one = traffic.exchange(link, sites, message, mean if means else 0.0)
    cost = StoreForecast(round_s=one.seconds, uploaded=sites * one.up, downloaded=sites * one.down, means=means)
    upload = message / link.up
    looks = sites * _looks(timing, one.seconds - upload)
    # Among few sites, all list and read the offers while the round is open. Otherwise only the closer does.
    readers = sites if sites <= FEW and not means else 1
    cost.writes = sites * (count + 2) + 5 * readers
    cost.reads = sites * (6 + readers + upload / 5) + looks
    if means:
        cost.writes += count + looks
        cost.reads += 2 * sites * count
    else:
        cost.reads += sites * (sites - 1) * count
    return cost


def _beats(timing: Timing) -> int:
    """Return the heartbeats of a site in a round."""
    left = timing.round
    beats = 0
    while timing.beats and left > 0:
        left = left - timing.beat(max(left - timing.upload, 0.0))
        beats = beats + 1
    return beats


def _looks(timing: Timing, seconds: float) -> int:
    """Return how often a site looks for something that takes this long."""
    waited = 0.0
    looks = 1
    while waited < seconds:
        waited = waited + timing.pause(waited) + 0.05
        looks = looks + 1
    return looks
