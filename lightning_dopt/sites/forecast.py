"""Time, traffic and bill of a run of sites, in closed form. Tests compare it with the protocol on the virtual clock."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from lightning_dopt.plan import Plan

from . import closing
from .closer import FEW, OFFERS_AT_ONCE
from .closing import Timing
from .fragments import LARGEST, StoredPiece
from .layout import Layout, check_plan
from .options import Averaging
from .snapshots import DOWNLOADS, UPLOADS


@dataclass(frozen=True)
class Prices:
    """Dollars for a gigabyte downloaded, and for a million requests. Storage is small next to them, and left out."""

    gigabyte: float
    writes: float
    reads: float


PRICES = {"s3": Prices(0.09, 5.0, 0.40), "r2": Prices(0.0, 4.5, 0.36), "folder": Prices(0.0, 0.0, 0.0)}
"""List prices of Amazon S3 towards the internet and of Cloudflare R2; providers change them."""


@dataclass(frozen=True)
class StoreLink:
    """The link of each site to the store: bytes per second, and the seconds of a request besides its transfer."""

    up: float = math.inf
    down: float = math.inf
    latency: float = 0.05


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
    plan: Plan, sites: int, shapes: Mapping[str, Sequence[int]], steps: int, link: StoreLink, step_seconds: float
) -> StoreForecast:
    """Forecast a run of equal sites that start together and never fail. Encoding and the outer step take no time.

    Raises:
        ValueError: sites cannot follow the plan.
    """
    check_plan(plan)
    return forecast_layout(Layout(plan, shapes), sites, steps, link, step_seconds)


def forecast_layout(
    layout: Layout, sites: int, steps: int, link: StoreLink, step_seconds: float, averaging: Averaging = "auto"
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


def _round(pieces: Sequence[StoredPiece], sites: int, link: StoreLink, timing: Timing, way: Averaging) -> StoreForecast:
    """Return the costs of one round. Its time consists of the upload, the closing, and the rest after the record."""
    count = len(pieces)
    message = sum(p.nbytes for p in pieces)
    mean = sum(p.mean_bytes for p in pieces)
    cost = StoreForecast(means=closing.uses_means(way, sites, count, message, mean))

    def transfer(nbytes: float, rate: float, requests: float, at_once: int) -> float:
        if not requests:
            return 0.0
        return max(nbytes / rate + link.latency, math.ceil(requests / at_once) * link.latency)

    # Among few sites, all list and read the offers while the round is open. Otherwise only the closer does.
    is_eager = sites <= FEW and not cost.means
    readers = sites if is_eager else 1

    upload = transfer(message, link.up, count, UPLOADS) + 3 * link.latency
    close = (6 + math.ceil(sites / OFFERS_AT_ONCE)) * link.latency
    others = transfer((sites - 1) * message, link.down, (sites - 1) * count, DOWNLOADS)
    if cost.means:
        share = math.ceil(count / sites)
        own = transfer(sites * message / count, link.down, sites, 2 * DOWNLOADS) + mean / count / link.up
        averaging = share * (own + 2 * link.latency)
        rest = averaging + timing.pause(averaging) + transfer(mean, link.down, count, DOWNLOADS) + 2 * link.latency
        cost.uploaded = sites * message + mean
        cost.downloaded = sites * (message + mean)
        cost.writes = count + sites * _looks(timing, averaging)
        cost.reads = 2 * sites * count + sites
    else:
        close += others
        rest = 0.0 if is_eager else others
        cost.uploaded = sites * message
        cost.downloaded = sites * (sites - 1) * message
        cost.reads = sites * (sites - 1) * count + sites * readers
    until_seen = timing.pause(close) if sites > 1 else 0.0
    cost.round_s = upload + close + until_seen + rest
    cost.writes += sites * (count + 2) + 5 * readers
    cost.reads += sites * (6 + _looks(timing, close) + upload / 5)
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
