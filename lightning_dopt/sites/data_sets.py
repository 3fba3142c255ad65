"""Weigh the data sets of a run, and limit the lead of a fast machine. No communication.

Each data set has a weight that does not depend on speeds or batch sizes: that of its ranks under DDP, unless the user gives one.
Machines with the same data share it by their samples. A change of few steps cannot stand for one of many, so the run takes at
most :data:`LEAD` steps during one step on any data set.

Source: Wang et al., "Tackling the Objective Inconsistency Problem in Heterogeneous Federated Optimization", arXiv 2007.07481.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence

from lightning_dopt_command.store.log import Offer, OfferKey, Record

LEAD = 3.0
UNCOMPARED = "of machine "
"""Begins the name of data of which the run could read no samples."""
LASTING = 8
"""Records in a row after which a state of the run is announced."""


def by_data(offers: Iterable[Offer]) -> list[list[Offer]]:
    """Group offers by their data."""
    groups: dict[str, list[Offer]] = {}
    for offer in offers:
        groups.setdefault(offer.data, []).append(offer)
    return list(groups.values())


def weights(offers: Sequence[Offer], samples: Mapping[OfferKey, float]) -> dict[OfferKey, float]:
    """Return weights that add up to one, given the samples that each offer is credited with."""
    groups = by_data(offers)
    total = sum(map(_weight_of, groups))
    found: dict[OfferKey, float] = {}
    for group in groups:
        share = _weight_of(group) / total
        of_group = sum(samples[offer.key] for offer in group)
        found |= {offer.key: share * samples[offer.key] / of_group for offer in group}
    return found


def _weight_of(group: Sequence[Offer]) -> float:
    ranks = {offer.number: offer.ranks for offer in group}
    return max(offer.data_weight for offer in group) or sum(ranks.values())


def slowest(offers: Iterable[Offer]) -> Offer | None:
    """Return the offer of the fastest machine on the data set that is read most slowly; ``None`` if there is only one."""
    groups = by_data(offer for offer in offers if offer.step_seconds and not offer.problem)
    if len(groups) < 2:
        return None
    fastest = [min(group, key=lambda offer: offer.step_seconds) for group in groups]
    return max(fastest, key=lambda offer: offer.step_seconds)


def step_seconds(fastest: float, offers: Iterable[Offer]) -> float:
    """Return the seconds of a step of the run, in which the ``fastest`` machine could take one."""
    slow = slowest(offers)
    if slow is None or not fastest:
        return fastest
    return max(fastest, slow.step_seconds / LEAD)


def waits_for(record: Record) -> Offer | None:
    """Return the offer of the machine for which the run is slower than its fastest machine, if there is one."""
    slow = slowest(record.offers)
    if slow is None or record.step_seconds != slow.step_seconds / LEAD:
        return None
    has_faster = any(0 < offer.step_seconds < record.step_seconds for offer in record.offers)
    return slow if has_faster else None


class DataSetNotice:
    """Says how much the data sets of a run count, and that the run waits for one.

    Args:
        say: Called with a line.
        warn: The same for a warning.
    """

    def __init__(self, say: Callable[[str], None], warn: Callable[[str], None]) -> None:
        self._say = say
        self._warn = warn
        self._records = 0
        self._counted: Counter[str] = Counter()
        self._holders: dict[str, str] = {}
        self._said = self._shares = ""
        self._same_shares = 0
        self._waits = 0

    def on_applied(self, record: Record) -> None:
        """Take the next record."""
        self._tell_shares(record)
        self._tell_absent(record)
        if self._waits >= LASTING:
            return
        slow = waits_for(record)
        self._waits = 0 if slow is None else self._waits + 1
        if slow is not None and self._waits == LASTING:
            self._say(
                f"the run waits for machine {slow.name}, which has data of its own: others take at most {LEAD:g} steps during "
                "one of its steps, so that those data keep their weight; a smaller batch there shortens the wait"
            )

    def _tell_absent(self, record: Record) -> None:
        self._records += bool(record.counted)
        self._counted.update({offer.data for offer in record.counted})
        self._holders |= {offer.name: offer.data for offer in record.offers if offer.data}
        absent = [name for name, data in self._holders.items() if 2 * self._counted[data] < self._records]
        if record.last and absent and self._records > LASTING:
            self._warn(f"most rounds lacked the data of {', '.join(absent)}, so the model may not have learned them")

    def _tell_shares(self, record: Record) -> None:
        groups = by_data(record.counted)
        if len(groups) < 2:
            return
        shares = ", ".join(map(_share_in_words, groups))
        self._same_shares = self._same_shares + 1 if shares == self._shares else 1
        self._shares = shares
        if shares != self._said and self._same_shares == (LASTING if self._said else 2):
            self._said = shares
            finding = "the machines have different data"
            if any(offer.data.startswith(UNCOMPARED) for offer in record.counted):
                finding = "could not compare the machines' data, so each machine reads all of its own"
            self._say(
                f"{finding}; whatever their speeds, the mean of their changes takes {shares}, and where the data disagree, "
                "the larger side can count far more; --weight changes the shares, and --same_data on all machines "
                "declares that the data are equal"
            )


def _share_in_words(group: Sequence[Offer]) -> str:
    names = " and ".join(sorted({offer.name for offer in group}))
    return f"{100 * sum(offer.weight for offer in group):.3g}% for {names}"
