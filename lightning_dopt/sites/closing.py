"""The rules of a closer: when a round may close, which offers count, and with which weights. No communication."""

from __future__ import annotations

import hashlib
import math
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from statistics import median

from lightning_dopt_command.store.log import OUTSIZED, REPLACED, SAME_NAME, WRITTEN_ALONE, Offer, OfferKey, Record

from . import data_sets
from .options import Averaging, SiteOptions

LATE_WEIGHT = 0.5  # a late change was computed from the anchors of the round before
NORM_LIMIT = 3.0
"""Largest norm of a change, in medians."""
SAMPLES_LIMIT = 10.0
"""Most samples that a site is credited with, in medians."""
SPEED_LIMIT = 10.0
"""Highest speed that sets the pace, in medians."""
STRETCH_LIMIT = 3.0
"""Largest factor on the change of a slow site. The steps of a much slower one are too old for more."""
SLACK = 1.1
"""A site that is slower than the fastest by less than this factor takes all steps."""
MAJORITY = 3
"""Fewest sites at which a single site cannot decide the median."""
SNAPSHOT_ROUNDS = 10
"""Fewest rounds between two snapshots."""
BEATING_SITES = 32
"""Most sites that write heartbeats. Among many, one has usually died too recently to be missed."""
MANY = 32
"""Sites above which even the mean of one small piece pays, since all others save their requests."""
UPLOAD_COST = 4.0
"""Time of a byte uploaded, in bytes downloaded."""


@dataclass(frozen=True)
class Timing:
    """The waits of a site in one round, in seconds. They follow the length of a round; only speed depends on them."""

    round: float
    grace: float
    head_start: float
    """Time that a site has for closing a round before the next site tries."""
    poll: float
    """Shortest interval between two polls of the store."""
    beats: bool
    """Whether sites write heartbeats."""
    upload: float
    """The part of the round in which a typical site uploads."""

    @classmethod
    def of(cls, seconds: float, sites: int, grace: float | None, upload: float = 0.0) -> Timing:
        """Return the waits for rounds with ``seconds`` of training, and an ``upload``."""
        seconds += upload
        crowd = max(1.0, sites / 40)  # bounds the polls per second of all sites together
        poll = min(max(seconds / 200, 0.05), 0.2) * crowd
        head_start = min(max(seconds / 20, 0.25), 3.0) + 2 * poll
        if grace is None:
            grace = max(seconds / 4, 1.0)
        return cls(seconds, grace, head_start, poll, beats=sites <= BEATING_SITES, upload=upload)

    def beat(self, left: float = 0.0) -> float:
        """Return the time until a site's next heartbeat, with ``left`` seconds of training before its offer.

        Heartbeats become more frequent towards the offer. So a dead site is missed by the time that it is due, at few requests.
        """
        return max((left + self.upload) / 3, self.grace / 10, 0.5)

    def pause(self, waited: float) -> float:
        """Return the time until the next poll, which grows with the time waited."""
        return min(max(self.poll, waited / 4), max(5.0, 2 * self.poll))


@lru_cache(maxsize=4)
def order(step: int, numbers: frozenset[int]) -> dict[int, int]:
    """Return the place of each site in a round, from 0. All sites compute the same, and it changes with the step."""
    # A hash gives all sites one order, whatever their seeds and versions.
    ordered = sorted(numbers, key=lambda number: hashlib.sha256(b"%d/%d" % (step, number)).digest())
    return {number: place for place, number in enumerate(ordered)}


def head_starts(place: int) -> float:
    """Return how many head starts the site at a place in the :func:`order` gives to others before it tries itself."""
    # The logarithm keeps the wait short for the few survivors of many sites.
    return min(place, 8 * math.log2(place + 1))


def expected(record: Record) -> dict[int, float]:
    """Return the samples of the sites that the round after a record waits for, by number."""
    done = {offer.number for offer in record.offers if offer.done}
    staying = [offer for offer in record.offers if offer.number not in done]
    limit = _samples_limit([offer.samples for offer in staying if offer.samples])
    return {offer.number: max(min(offer.samples, limit), 1.0) for offer in staying}


class Quorum:
    """Tells when a round may close: when all expected sites have offered, ``grace`` after a quorum, or a round later.

    Args:
        options: Options of this site.
        timing: Polling intervals and grace period of this round.
        begins: When the other sites are due: now, unless this site has offered early.
    """

    def __init__(self, options: SiteOptions, timing: Timing, begins: float) -> None:
        self.options = options
        self.timing = timing
        self.begins = begins
        self.ended: set[int] = set()
        """The sites that have ended, which count for ``min_sites``."""
        self._reached: float | None = None

    @property
    def reached(self) -> bool:
        """Whether a quorum has offered."""
        return self._reached is not None

    def met(self, waits_for: Mapping[int, float], offered: Collection[int], now: float) -> bool:
        """Return whether the round may close, given the expected samples by site, and the sites that have offered."""
        if len(self.ended.union(offered)) < self.options.min_sites:
            return False
        present = [samples for number, samples in waits_for.items() if number in offered]
        if len(present) == len(waits_for):
            return True
        if self._reached is None and sum(present) >= self.options.quorum * sum(waits_for.values()):
            self._reached = max(now, self.begins)
        if self._reached is None:
            return now >= self.begins + self.timing.round + self.timing.grace
        return now >= self._reached + self.timing.grace


def outsized(norms: Sequence[float], steps: Sequence[int]) -> list[bool]:
    """Return which changes are larger than :data:`NORM_LIMIT` times the median.

    A change of more steps may be larger in proportion. One of fewer steps need not be smaller: norms grow slower than that.
    """
    if len(norms) < MAJORITY:
        return [False] * len(norms)
    pairs = list(zip(norms, steps, strict=True))
    limits = {}
    for own_steps in set(steps):
        scaled_norms = [norm * max(1.0, own_steps / max(count, 1)) for norm, count in pairs]
        limits[own_steps] = NORM_LIMIT * median(scaled_norms)
    # A median of zero says nothing about the usual size.
    return [0 < limits[count] < norm for norm, count in pairs]


def weighed(offers: Iterable[Offer], step: int, period: int, by_majority: bool = True) -> tuple[Offer, ...]:
    """Return offers as a record lists them: in order, each with a weight or a problem. ``by_majority``: see :func:`outsized`."""
    ordered = sorted(offers, key=lambda offer: (offer.number, offer.step, offer.site))
    problems: dict[OfferKey, str] = {}

    def remaining() -> list[Offer]:
        return [offer for offer in ordered if offer.samples and not offer.problem and offer.key not in problems]

    problems |= _second_offers(remaining())
    problems |= _outvoted_offers(remaining(), step)
    if by_majority:
        for group in data_sets.by_data(remaining()):
            problems |= _outsized_offers(group, period)
    weights = _weights(remaining(), step)
    # The record has one parent and one fingerprint for all its offers.
    return tuple(
        replace(
            offer,
            weight=weights.get(offer.key, 0.0),
            problem=problems.get(offer.key, offer.problem),
            parent="",
            fingerprint=(),
            progress=None,
            still=(),
        )
        for offer in ordered
    )


def _second_offers(offers: Sequence[Offer]) -> dict[OfferKey, str]:
    """Leave out all but the first offer that starts of the same site have made for one step."""
    seen = set()
    problems = {}
    for offer in offers:
        if (offer.number, offer.step) in seen:
            problems[offer.key] = SAME_NAME
        seen.add((offer.number, offer.step))
    return problems


def _outvoted_offers(offers: Sequence[Offer], step: int) -> dict[OfferKey, str]:
    """Leave out either written weights or changes, which cannot be averaged with each other.

    Written weights win if at least half of the offers on time have them. Those of newcomers win only if all offers have them.
    """
    on_time = [offer for offer in offers if offer.step == step]
    written = {offer.key for offer in on_time if offer.written}
    votes = sum(offer.written and not offer.newcomer for offer in on_time)
    if written and (2 * votes >= len(on_time) or len(written) == len(on_time)):
        return {offer.key: REPLACED for offer in offers if offer.key not in written}
    return {offer.key: WRITTEN_ALONE for offer in offers if offer.written}


def _outsized_offers(offers: Sequence[Offer], period: int) -> dict[OfferKey, str]:
    if len({offer.number for offer in offers}) < MAJORITY:
        return {}
    large = outsized([offer.norm for offer in offers], [min(offer.steps, period) for offer in offers])
    return {offer.key: OUTSIZED for offer, is_large in zip(offers, large, strict=True) if is_large}


def _weights(offers: Sequence[Offer], step: int) -> dict[OfferKey, float]:
    """Return weights that add up to one. Within a data set they follow the samples."""
    limit = _samples_limit([offer.samples for offer in offers])
    credited = {}
    for offer in offers:
        credited[offer.key] = float(min(offer.samples, limit))
        if offer.step != step:
            credited[offer.key] *= LATE_WEIGHT
    return data_sets.weights(offers, credited)


def stretched(offers: Sequence[Offer]) -> tuple[Offer, ...]:
    """Scale the changes of sites with fewer steps up to the most steps, but not beyond the length of that site's change.

    A short change would shorten the mean, as a lower learning rate does. Without its limits this is the normalization of FedNova
    (Wang et al., 2020), which overshoots where a few steps get as far as many.
    """
    counted = [offer for offer in offers if offer.weight and offer.steps and offer.norm and not offer.written]
    if not counted:
        return tuple(offers)
    longest = max(counted, key=lambda offer: (offer.steps, offer.norm))

    def with_stretch(offer: Offer) -> Offer:
        if offer not in counted:
            return offer
        factor = min(longest.steps / offer.steps, longest.norm / offer.norm, STRETCH_LIMIT)
        return replace(offer, stretch=max(1.0, factor))

    return tuple(map(with_stretch, offers))


def still_in_all(offers: Iterable[Offer]) -> tuple[int, ...]:
    """Return the positions of the tensors that are frozen at all sites with these offers."""
    positions = [set(offer.still) for offer in offers]
    if not positions:
        return ()
    return tuple(sorted(set.intersection(*positions)))


def _samples_limit(samples: Sequence[float]) -> float:
    if len(samples) < MAJORITY:
        return math.inf
    return SAMPLES_LIMIT * median(samples)


def replicas(counted: Iterable[Offer]) -> int:
    """Return the effective number of sites: a plain mean of so many is as noisy as the mean with these weights."""
    weights: dict[int, float] = {}
    for offer in counted:
        weights[offer.number] = weights.get(offer.number, 0.0) + offer.weight
    if not weights:
        return 1
    return round(1.0 / sum(weight**2 for weight in weights.values()))


def fastest(offers: Iterable[Offer]) -> float:
    """Return the seconds per step that set the pace; 0 if no site has measured them."""
    seconds = [offer.step_seconds for offer in offers if offer.weight and offer.step_seconds]
    if len(seconds) < MAJORITY:
        return min(seconds, default=0.0)
    return max(min(seconds), median(seconds) / SPEED_LIMIT)


def common_fingerprint(offers: Iterable[Offer], length: int) -> tuple[float, ...]:
    """Return the median of each value. A site with spoiled anchors then differs from it, even if it is the closer."""
    rows = [offer.fingerprint for offer in offers if len(offer.fingerprint) == length and not offer.problem]
    return tuple(float(f"{median(column):.8g}") for column in zip(*rows, strict=True))


def uses_means(averaging: Averaging, sites: int, pieces: int, message_bytes: float, mean_bytes: float) -> bool:
    """Return whether means that all sites compute for each other take less time than reading all offers."""
    if averaging != "auto":
        return averaging == "pieces"
    share = math.ceil(pieces / max(sites, 1)) / max(pieces, 1)
    everything = (sites - 1) * message_bytes
    # A site downloads its share of all messages, uploads the means of that share, and downloads all means.
    by_pieces = share * (sites * message_bytes + UPLOAD_COST * mean_bytes) + mean_bytes
    if sites > MANY:
        return everything > 2 * mean_bytes
    return everything > 1.25 * by_pieces + 4e6  # the second hop takes as long as a few megabytes
