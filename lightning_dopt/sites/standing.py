"""Follows the fate of a site's offers, and warns when they are not counted."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

from lightning_dopt.errors import RefusalError
from lightning_dopt_command.store import log
from lightning_dopt_command.store.log import Offer, Record

from .options import OWNER
from .results import Result

MISSES = 3
"""Offers in a row that are not counted before a site is told."""
SETTLED = 2
"""Counted offers after which another site with this one's name is the newcomer."""
RESETS = 64
"""Resets, without a change that counts between them, after which a site leaves: the run would count steps that it lacks."""


class Standing:
    """Follows a site's offers through the records.

    Args:
        warn: Called with a line.
    """

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.warn = warn
        self.fitted = False
        """Whether the rounds fit themselves to the sites, so that no option helps a late one."""
        self.counted = self.late = self.missed = 0
        """Offers that were counted, those of them that were late, and the others."""
        self.dropped = 0.0
        """Samples of the missed offers."""
        self.dropped_alone = 0.0
        """Samples that the site has trained alone, and could not bring back."""
        self.kept_alone: set[int] = set()
        """The steps of offers that an outage has interrupted. Their changes return with the site's model."""
        self._open: dict[int, Offer] = {}
        """The offers that a record may still count, by step."""
        self.spoiled = False
        """Whether the last sync has found weights that are not finite or far off, and replaced them."""
        self.not_finite = 0
        """Offers in a row with weights that were not finite."""
        self.is_outsized = False
        """Whether a record has found a change of this site far too large, and the site has not reset itself yet."""
        self.resets = 0
        """Resets since the shared model has last moved."""
        self._misses_in_a_row = 0
        self._excesses: Counter[int] = Counter()
        self._twins = 0
        """Counted offers that another start with this site's name has made since this one's first, unless it came later."""
        self._first: Offer | None = None

    def offered(self, offer: Offer) -> None:
        """Note an offer.

        Raises:
            FloatingPointError: the site's weights have not been finite for several rounds.
        """
        if self._first is None:
            self._first = offer
        if offer.samples:
            self._open[offer.step] = offer
        if offer.returns:
            return
        self.not_finite = self.not_finite + 1 if offer.problem == log.NOT_FINITE else 0
        if self.not_finite >= MISSES:
            raise FloatingPointError(
                f"machine {offer.name}, step {offer.step}: its weights were not finite in {MISSES} rounds in a row, and it "
                "leaves the run; check its data, precision and learning rate"
            )

    def reset(self, name: str, step: int) -> None:
        """Note that the site has dropped its weights, so that the loop drops the state of its optimizer.

        Raises:
            FloatingPointError: that has happened in all rounds for a long time.
        """
        self.spoiled = True
        self.is_outsized = False
        self.resets += 1
        if self.resets >= RESETS:
            raise FloatingPointError(
                f"machine {name}, step {step}: its last {RESETS} changes were far too large or not finite, and it leaves "
                "the run; check its data, precision and learning rate"
            )

    def warn_of_excess(self, name: str, step: int, excess: float) -> None:
        """Name a machine with a change that is far too large."""
        self.warn(
            f"step {step}: the change of machine {name} is {excess:,.0f} times the usual size, so it continues from the "
            "shared model with a reset optimizer; check its learning rate, data and hardware"
        )

    def on_applied(self, result: Result) -> None:
        """Count what a round has done with this site's offers, and warn of any offer that it has left out.

        Raises:
            ValueError: another running site has the same name, and this one is not the earlier of the two.
        """
        record = result.record
        first = self._first
        if first is None:
            return
        if record.counted:
            self.resets = 0
        may_be_later = self._twins > 0 or self.counted <= SETTLED
        for offer in record.offers:
            own = offer.site == first.site
            change = "its change" if own else f"the change of machine {offer.name}"
            self.is_outsized |= own and offer.excess > 0
            if offer.problem:
                self._warn_left_out(offer, change)
            elif offer.site in result.left_out:
                self.warn(f"step {offer.step}: a part of {change} is left out: {result.left_out[offer.site]}")
            if offer.weight:
                self._excesses.pop(offer.number, None)
            if own and offer.step in self._open:
                self._close(offer.step, counted=bool(offer.weight), late=offer.step < record.step)
            elif may_be_later and not own and offer.number == first.number and offer.weight and offer.step > first.step:
                self._twins += 1
        # A late offer counts only in the next round of its fragment.
        for step in [step for step in self._open if step <= result.round.earlier]:
            self._close(step, counted=False, late=True)
        if self._twins >= 2:
            raise RefusalError(
                f"{OWNER}(name={first.name!r}): another running machine has this name, and so the same data; give each its own name"
            )

    def _warn_left_out(self, offer: Offer, change: str) -> None:
        if offer.excess:
            self._excesses[offer.number] += 1
            # A machine may stay like this for days, so the lines come after 1, 2, 4, ... changes in a row.
            if self._excesses[offer.number].bit_count() != 1:
                return
        self.warn(f"step {offer.step}: {change} is left out: {log.problem_in_words(offer.problem)}")
        if offer.excess:
            self.warn_of_excess(offer.name, offer.step, offer.excess)

    def _close(self, step: int, counted: bool, late: bool) -> None:
        offer = self._open.pop(step)
        if not counted:
            self.drop(offer, late)
            return
        self.counted += 1
        self._misses_in_a_row = 0
        if late:
            self.late += 1

    def drop(self, offer: Offer, late: bool = True) -> None:
        """Count training that no record includes."""
        if offer.step in self.kept_alone:
            return
        self.missed += 1
        self.dropped += offer.samples
        self._misses_in_a_row += 1
        # The warning comes after 3, 6, 12, ... misses.
        multiple, rest = divmod(self._misses_in_a_row, MISSES)
        if rest or multiple.bit_count() != 1:
            return
        if not late:
            reason = "they were left out"
        elif self.fitted:
            reason = "its steps or its link are too slow even for long rounds"
        else:
            reason = "its uploads arrive too late; the run needs a longer grace or smaller messages"
        self.warn(
            f"none of its last {self._misses_in_a_row} changes was counted, {self.dropped:.0f} samples are lost: {reason}"
        )


class Company:
    """Says which other sites come and go. The records do not tell a cut link from a machine that has stopped.

    Args:
        number: Number of this site.
        rounds: Rounds in which all fragments are sent once. A site that has missed twice as many is missing.
        say: Called with a line.
        founder: The name of the host's own site. It starts the run, even if another site got a lower number.
    """

    def __init__(self, number: int, rounds: int, say: Callable[[str], None], founder: str | None = None) -> None:
        self.number = number
        self.rounds = rounds
        self.say = say
        self.founder = founder
        self._records = 0
        self._seen: dict[str, int] = {}
        """The count of the last record with each name."""
        self._missing: set[str] = set()

    def on_applied(self, record: Record) -> None:
        """Say which sites have joined, left or ended with this record."""
        # All machines end together now.
        if record.calendar is not None and record.calendar.ended:
            return
        self._records += 1
        others = [offer for offer in record.offers if offer.number != self.number and offer.problem != log.DAMAGED]
        back = {offer.name for offer in others} & self._missing
        self._tell(record, back, "is back", "are back")
        new = {offer.name for offer in others} - self._seen.keys() - back
        earlier = {name for name in new if name == self.founder}
        if self._records <= 2 * self.rounds:
            earlier |= new & {offer.name for offer in others if offer.number < self.number}
        if earlier:
            self.say(f"step {record.reached}: training together with {_listed(earlier)}")
        self._tell(record, new - earlier, "has joined", "have joined")
        self._seen |= {offer.name: self._records for offer in others}
        gone = {name for name, seen in self._seen.items() if self._records - seen >= 2 * self.rounds}
        ended = {offer.name for offer in others if offer.done}
        self._missing = (self._missing - back) | gone
        self._tell(record, gone, "is stopped or cut off", "are stopped or cut off")
        if not record.last:
            self._tell(record, ended, "has ended", "have ended")
        self._seen = {name: seen for name, seen in self._seen.items() if name not in gone | ended}

    def _tell(self, record: Record, names: set[str], of_one: str, of_several: str) -> None:
        if names:
            self.say(f"step {record.reached}: {_listed(names)} {of_one if len(names) == 1 else of_several}")


def _listed(names: set[str]) -> str:
    listed = ", ".join(sorted(names)[:5])
    if len(names) > 5:
        listed += f" and {len(names) - 5} more"
    if len(names) == 1:
        return f"machine {listed}"
    return f"machines {listed}"
