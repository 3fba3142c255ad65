"""Follows the fate of a site's offers, and warns when they are not counted."""

from __future__ import annotations

from collections.abc import Callable

from lightning_dopt_command import RefusalError

from . import log
from .log import Offer, Record
from .options import OWNER
from .results import Result

MISSES = 3
"""Offers in a row that are not counted before a site is told."""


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
        self._open: dict[int, Offer] = {}
        self.not_finite = 0
        """Offers in a row with weights that were not finite."""
        self._in_a_row = self._twins = 0
        self._first: Offer | None = None

    def offered(self, offer: Offer) -> None:
        """Note an offer.

        Raises:
            FloatingPointError: the site's weights have not been finite for several rounds.
        """
        self._first = self._first or offer
        if offer.samples:
            self._open[offer.step] = offer
        if not offer.returns:
            self.checked(offer.problem != log.NOT_FINITE, offer.name, offer.step)

    def checked(self, finite: bool, name: str, step: int) -> None:
        """Note whether the weights of the site with a name were finite in a round.

        Raises:
            FloatingPointError: they have not been for several rounds.
        """
        self.not_finite = 0 if finite else self.not_finite + 1
        if self.not_finite >= MISSES:
            raise FloatingPointError(
                f"site {name}, step {step}: its weights were not finite in {MISSES} rounds in a row, and it leaves "
                "the run; check its data, precision and learning rate"
            )

    def settle(self, result: Result) -> None:
        """Read a record.

        Raises:
            ValueError: another running site has the same name.
        """
        record, first = result.record, self._first
        if first is None:
            return
        for offer in record.offers:
            own = offer.site == first.site
            problem = offer.problem or result.left_out.get(offer.site, "")
            if problem:
                whose = "its change" if own else f"the change of site {offer.name}"
                part = "" if offer.problem else "a part of "
                self.warn(f"step {offer.step}: {part}{whose} is left out: {problem}")
            if own and offer.step in self._open:
                self._close(offer.step, bool(offer.weight), offer.step < record.step)
            elif not own and offer.number == first.number and offer.weight and offer.step > first.step:
                self._twins += 1
        # A late offer counts only in the next round of its fragment.
        for step in [step for step in self._open if step <= result.round.earlier]:
            self._close(step, False, True)
        if self._twins >= 2:
            raise RefusalError(
                f"{OWNER}(name={first.name!r}): another running site has this name, and so the same data; give each its own name"
            )

    def _close(self, step: int, counted: bool, late: bool) -> None:
        offer = self._open.pop(step)
        if counted:
            self.counted, self.late, self._in_a_row = self.counted + 1, self.late + late, 0
        else:
            self.drop(offer.samples, late)

    def drop(self, samples: float, late: bool = True) -> None:
        """Count training that no record includes."""
        self.missed, self.dropped, self._in_a_row = self.missed + 1, self.dropped + samples, self._in_a_row + 1
        # After 3, 6, 12, ... misses.
        if self._in_a_row >= MISSES and (self._in_a_row // MISSES).bit_count() == 1 and not self._in_a_row % MISSES:
            advice = "its uploads come too late; the run needs a longer grace or smaller messages"
            if self.fitted:
                advice = "its steps or its link are too slow even for long rounds"
            self.warn(
                f"none of its last {self._in_a_row} changes was counted, {self.dropped:.0f} samples are lost: "
                f"{advice if late else 'they were left out'}"
            )


class Company:
    """Says which other sites join and leave, as the records show it.

    Args:
        number: Number of this site.
        rounds: Rounds in which all fragments are sent once. A site that has missed twice as many has left.
        say: Called with a line.
    """

    def __init__(self, number: int, rounds: int, say: Callable[[str], None]) -> None:
        self.number, self.rounds, self.say = number, rounds, say
        self._records = 0
        self._seen: dict[str, int] = {}
        """The count of the last record with each name."""

    def settle(self, record: Record) -> None:
        """Read a record."""
        self._records += 1
        others = [offer for offer in record.offers if offer.number != self.number and offer.problem != log.DAMAGED]
        self._tell(record, {offer.name for offer in others} - self._seen.keys(), "joined")
        self._seen |= {offer.name: self._records for offer in others}
        gone = {name for name, seen in self._seen.items() if self._records - seen >= 2 * self.rounds}
        ended = {offer.name for offer in others if offer.done}
        self._tell(record, gone, "left")
        self._tell(record, set() if record.last else ended, "ended")
        self._seen = {name: seen for name, seen in self._seen.items() if name not in gone | ended}

    def _tell(self, record: Record, names: set[str], what: str) -> None:
        if names:
            listed = ", ".join(sorted(names)[:5]) + (f" and {len(names) - 5} more" if len(names) > 5 else "")
            self.say(
                f"step {record.reached}: "
                + (f"sites {listed} have {what}" if len(names) > 1 else f"site {listed} has {what}")
            )
