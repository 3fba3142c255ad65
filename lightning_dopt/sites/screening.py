"""Find changes that would ruin the shared model, by the run's own history. No communication, and no majority is needed.

Each record has the largest size that changes have had so far. A schedule that starts again stays below that, a warm-up raises it
gradually, and whatever the script does on all machines shows in the other offers of the round, the **witnesses**.

| what a machine sends | is far too large at |
|---|---|
| a change | 10 times those of the others, if that is also over 3 times the largest so far |
| a change while it trains alone | 10 times the largest so far, for its number of steps |
| weights that only it has overwritten | 3 times the shared ones |
| buffers | 1,000 times those of the others |

The limits are wider in the first two rounds, and after a jump of the learning rate or unfreezing. If a run has only ever had
one machine, its larger changes are accepted after eight rounds. A machine ends with an error after three changes in a row that
are not finite, or after 64 resets during which the shared model has not moved.

With three or more machines, none counts for more than ten times the median number of samples. In fixed rounds, a change above
three times the median of those with the same data is also left out.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Sequence
from dataclasses import replace
from statistics import median_low

from lightning_dopt_command.store.log import NOT_FINITE, OUTSIZED, Offer, Usual

from .fragments import FlatFragment

LIMIT = 10.0
"""Largest size of a change, as a multiple of the usual one."""
GRADIENT_LIMIT = 1000.0
"""The same for pooled gradients. Data that are not learned yet have large ones, and the step does not grow with them."""
LEEWAY = 3.0
"""Factor by which healthy machines differ."""
YOUNG = 2
"""Periods after the start, and after a jump of the schedule, in which the history says too little."""
GROWTH = 4.0
"""Factor by which a single machine can raise the usual size in a period."""
HARMLESS = 1e-3
"""A change below this share of the weights always counts. Without a witness, that holds for ten times as much."""
BUFFER_LIMIT = 1000.0
"""Largest growth of the buffers in a round, compared with that of a witness. Variances are squares."""
DOUBTS = 8
"""Periods after which the only machine that a run has ever had is believed, as it would be in a fit of its own."""


class Screen:
    """Judges the changes of some fragments.

    Args:
        usual: The history before them.
        fragments: The fragments.
        rounds_per_period: Rounds in which all fragments are sent once.
    """

    def __init__(self, usual: Usual | None, fragments: Collection[FlatFragment], rounds_per_period: int) -> None:
        self.usual = usual or Usual()
        self._numel = max(sum(fragment.numel for fragment in fragments if not fragment.buffers), 1)
        self._period = rounds_per_period
        self._pools = any(fragment.pools for fragment in fragments)
        self._limit = GRADIENT_LIMIT if self._pools else LIMIT

    def checked(self, offers: Sequence[Offer], step: int) -> list[Offer]:
        """Return the offers for the round of a step, with a problem and an excess in those that are far too large."""
        candidates = [offer for offer in offers if offer.samples and not offer.problem]
        found = {}
        for offer in candidates:
            witnesses = [other for other in candidates if other.step == step and other.number != offer.number]
            if excess := self.excess(offer, witnesses):
                found[offer.key] = replace(offer, problem=OUTSIZED, excess=float(f"{excess:.2g}"))
        return [found.get(offer.key, offer) for offer in offers]

    def excess(self, offer: Offer, witnesses: Sequence[Offer] = ()) -> float:
        """Return how many times the usual size an offer has, if it must be left out; else 0."""
        if offer.written:
            return self._excess_of_weights(offer, witnesses)
        if witnesses:
            growth = offer.buffers / max(median_low(other.buffers for other in witnesses), 1.0)
            if growth > BUFFER_LIMIT:
                return growth
        sizes = [self._size_at(other, offer.rate) for other in witnesses if other.norm and not other.written]
        if not sizes:
            return self._excess_without_witness(offer)
        ratio = self._size(offer) / max(median_low(sizes), self.usual.size / LEEWAY)
        limit = LEEWAY * self._limit if self._is_young(offer) else self._limit
        if ratio > limit and offer.norm > HARMLESS * offer.scale:
            return ratio
        return 0.0

    def _excess_without_witness(self, offer: Offer) -> float:
        if self._is_young(offer) or self._is_believed(offer) or offer.norm <= 10 * HARMLESS * offer.scale:
            return 0.0
        ratio = self._size(offer) / self.usual.size
        return ratio if ratio > self._limit else 0.0

    def _excess_of_weights(self, offer: Offer, witnesses: Sequence[Offer]) -> float:
        """Judge written weights. A script may initialize its model from data, so only later ones are compared."""
        is_only_machine = not witnesses and self.usual.machines == [offer.number]
        if is_only_machine or not offer.scale or self.usual.rounds < YOUNG * self._period:
            return 0.0
        ratio = offer.norm / max([offer.scale, *(other.norm for other in witnesses if other.written)])
        return ratio if ratio > LEEWAY else 0.0

    def following(self, listed: Sequence[Offer], adds: bool = False) -> Usual:
        """Return the history after a round with these weighed offers. ``adds``: it adds unfrozen weights."""
        reset = sorted({offer.number for offer in listed if offer.excess or offer.problem == NOT_FINITE})
        usual = replace(self.usual, suspects=[number for number in self.usual.suspects if number not in reset] + reset)
        counted = [offer for offer in listed if offer.weight and offer.norm and not offer.written]
        if not counted:
            return replace(usual, doubts=usual.doubts + any(offer.excess for offer in listed))
        sizes = list(map(self._size, counted))
        machines = {offer.number for offer in counted}
        size = max(sizes)
        most = usual.size * GROWTH ** (1 / self._period)
        if len(machines) > 1:
            most = LEEWAY * min(sizes)
        if not any(self._is_young(offer) or self._is_believed(offer) for offer in counted):
            size = min(size, most)
        usual = replace(usual, size=float(f"{max(usual.size, size):.4g}"), rounds=usual.rounds + 1, doubts=0)
        if adds or any(map(self._has_risen, counted)):
            usual = replace(usual, rounds=0, rate=max(usual.rate, *(offer.rate for offer in counted)))
        return replace(usual, machines=sorted(machines.union(usual.machines))[:2])

    def _size(self, offer: Offer) -> float:
        if self._pools:
            return offer.norm / math.sqrt(self._numel)
        # Noise adds up with the square root of the steps, and progress in proportion.
        return offer.norm / math.sqrt(self._numel) / math.pow(max(offer.steps, 1), 0.75)

    def _size_at(self, witness: Offer, rate: float) -> float:
        """Return the size that a witness would have at a higher rate. A slow machine comes to a jump of the schedule later."""
        if 0 < witness.rate < rate:
            return self._size(witness) * rate / witness.rate
        return self._size(witness)

    def _has_risen(self, offer: Offer) -> bool:
        return offer.rate > 2 * self.usual.rate

    def _is_young(self, offer: Offer) -> bool:
        return self.usual.rounds < YOUNG * self._period or self._has_risen(offer)

    def _is_believed(self, offer: Offer) -> bool:
        return self.usual.machines == [offer.number] and self.usual.doubts >= DOUBTS * self._period
