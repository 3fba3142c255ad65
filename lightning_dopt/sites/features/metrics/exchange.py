"""Merges the sums of a validation over the machines of a run.

Machines with equal validation data count once, and never wait for each other. Otherwise each writes its part, and waits for the
living machines that have yet to reach this validation. Only parts of the same weights are merged, so a result is a true score
of these weights on the data that it covers. The first machine that has merged the parts fixes the result for all.
"""

from __future__ import annotations

import asyncio
import hashlib
import math
from collections.abc import Callable, Coroutine
from typing import Any, NamedTuple, TypedDict, TypeVar

from lightning_dopt.sites import trees
from lightning_dopt.sites.features.metrics.roster import ENDING, Roster
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt_command.store.log import at

T = TypeVar("T")

LAST_SILENCE = 30.0
"""Seconds for which the store may be unreachable, once training has ended."""

Merge = Callable[[list[Any]], Any]
"""Merges one part for each dataset. The first is this machine's."""


class Merged(TypedDict):
    """The result of an exchange."""

    value: Any
    datasets: int
    """The number of different datasets that it covers."""
    missing: list[str]
    """The living machines with data that it does not cover."""


class Others(TypedDict):
    """The other machines, as a validation finds them."""

    exist: bool
    have_other_data: bool
    first: str
    """See :meth:`Roster.differs`."""


class _Listed(NamedTuple):
    """A part in the store."""

    validation: int
    machine: int
    place: int
    """The number of exchanges before it in its validation."""
    key: str


class MetricExchange:
    """The exchanges of one machine. A validation calls :meth:`begin`, :meth:`merge` any number of times, and :meth:`end`.

    Args:
        roster: The machines of the run.
    """

    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        self.client = roster.client
        self._parts, self._results, self._done = (f"{roster.folder}/{kind}" for kind in ("parts", "results", "done"))
        self._number = self._until = -1
        self._place = 0
        self._is_online = self._decides = False
        self._listed: list[_Listed] = []
        self._ending: asyncio.Future[None] | None = None

    async def datasets_before(self) -> int:
        """Return how many datasets the scores cover that this machine starts with: its own, or else the run's."""
        by_machine = {machine: datasets for _, machine, datasets in await self._list_done()}
        return by_machine.get(self.roster.number, max(by_machine.values(), default=0))

    async def begin(self, number: int, until: int, decides: bool = True) -> Others:
        """Start a validation, and learn which data its machines have.

        Args:
            number: Names it alike on all machines, and grows.
            until: It waits for the machines up to this :meth:`~.roster.Roster.beat` position.
            decides: Whether all machines take the result of the first.
        """
        # A number that comes again must not get the results of its first time.
        self._is_online = number > self._number and not self.client.is_cut_off
        self._number = max(self._number, number)
        self._until = until
        self._decides = decides
        self._place = 0

        async def unknown() -> set[int]:
            return self.roster.others - self.roster.profiles.keys()

        if self._is_online:
            await self.roster.attempt(self.roster.look(), LONGEST_WAIT)
            if await unknown():
                await self._attempt(self.roster.wait_for("the validation data", unknown, until), math.inf)
        return Others(exist=bool(self.roster.others), have_other_data=bool(self._groups()), first=self.roster.differs())

    async def merge(self, label: str, model: str, value: Any, merge: Merge) -> Merged:
        """Merge this machine's plain data with those that the others have for the same label and the same weights."""
        key = hashlib.sha256(f"{label} {model}".encode()).hexdigest()[:16]
        own = _Listed(self._number, self.roster.number, self._place, key)
        self._place += 1
        if self._is_online:
            must_wait = bool(self._groups()) or self._until >= ENDING
            merged = await self._attempt(self._agree(own, value, merge), math.inf if must_wait else LONGEST_WAIT)
            if merged is not None:
                return merged
            self._is_online = False
        return self._merged(value, merge, [None] * len(self._groups()))

    def end(self, datasets: int) -> None:
        """Tell the others that no further part of this validation will come, in the background."""
        if self._is_online:
            self._ending = self.roster.tasks.spawn(self._end(self._number, datasets))

    async def flush(self) -> None:
        """Wait until the others know that the last validation has ended."""
        if self._ending is not None:
            await asyncio.wait([self._ending], timeout=LONGEST_WAIT)

    async def wait_for_readers(self) -> None:
        """Wait until the other machines have read the parts of this validation. A host ends with its script."""

        async def reading() -> set[int]:
            return {machine for group in self._groups() for machine in group} - await self._have_ended(self._number)

        if self._is_online:
            await self._attempt(self.roster.wait_for("the validation", reading, self._until), math.inf)

    # ------------------------------------------------------------------ one exchange

    async def _attempt(self, work: Coroutine[Any, Any, T], seconds: float) -> T | None:
        return await self.roster.attempt(work, seconds, LAST_SILENCE if self._until >= ENDING else 0.0)

    async def _agree(self, own: _Listed, value: Any, merge: Merge) -> Merged:
        if self._groups():
            await self.client.write(at(self._parts, *own), trees.pack(value))
            await self.roster.wait_for("the validation", lambda: self._awaited(own), self._until)
        groups = self._groups()
        merged = self._merged(value, merge, await asyncio.gather(*(self._read_part(own, group) for group in groups)))
        if self._decides:
            return trees.unpack(
                await self.client.decide(at(self._results, own.validation, own.key), trees.pack(merged))
            )
        return merged

    def _groups(self) -> list[list[int]]:
        """Return the machines for each dataset that this one lacks."""
        profiles = self.roster.profiles
        groups: dict[str, list[int]] = {}
        for machine, profile in sorted(profiles.items()):
            if profile.data not in ("", profiles[self.roster.number].data):
                groups.setdefault(profile.data, []).append(machine)
        return list(groups.values())

    async def _awaited(self, own: _Listed) -> set[int]:
        """Return the machines that may still write a part which this exchange needs."""
        # A machine writes its parts before it is done, so this order misses none.
        passed = await self._have_ended(own.validation)
        self._listed = await self._list_parts()
        if own.key in await self.roster.names(at(self._results, own.validation)):
            return set()
        # A machine with other metrics or weights has other keys. Going by the place keeps two from waiting for each other.
        arrived = set()
        for part in self._listed:
            if (part.validation, part.key) == (own.validation, own.key):
                arrived.add(part.machine)
            elif (part.validation, part.place) >= (own.validation, own.place):
                passed.add(part.machine)
        return {machine for group in self._groups() if arrived.isdisjoint(group) for machine in group} - passed

    async def _read_part(self, own: _Listed, group: list[int]) -> bytes | None:
        for part in self._listed:
            is_wanted = part.machine in group and (part.validation, part.key) == (own.validation, own.key)
            if is_wanted and (content := await self.client.read(at(self._parts, *part))):
                return content
        return None

    def _merged(self, value: Any, merge: Merge, contents: list[bytes | None]) -> Merged:
        """Merge this machine's part with that of each group, as far as they have one."""
        parts = [value, *map(trees.unpack, filter(None, contents))]
        lacking = [group for group, content in zip(self._groups(), contents, strict=False) if not content]
        missing = [
            self.roster.name_of(number) for group in lacking for number in self.roster.living.intersection(group)
        ]
        return Merged(value=merge(parts), datasets=len(parts), missing=missing)

    # ------------------------------------------------------------------ objects in the store

    async def _list_done(self) -> list[tuple[int, ...]]:
        return [tuple(map(int, name.split("/"))) for name in await self.roster.names(self._done)]

    async def _have_ended(self, number: int) -> set[int]:
        return {machine for validation, machine, _ in await self._list_done() if validation >= number}

    async def _list_parts(self) -> list[_Listed]:
        names = [name.split("/") for name in await self.roster.names(self._parts)]
        return [_Listed(int(validation), int(machine), int(place), key) for validation, machine, place, key in names]

    async def _end(self, number: int, datasets: int) -> None:
        """Mark a validation as done, and delete what no living machine needs."""
        own = self.roster.number
        await self.client.write(at(self._done, number, own, datasets), b"")
        done = await self._list_done()
        old = [at(self._done, *entry) for entry in done if entry[1] == own and entry[0] < number]
        parts = await self._list_parts()
        old += [at(self._parts, *part) for part in parts if part.machine == own and part.validation < number]
        without_data = {machine for machine, profile in self.roster.profiles.items() if not profile.data}
        reached = {machine: validation for validation, machine, _ in done}
        slowest = min([number, *(reached.get(machine, 0) for machine in self.roster.living - without_data)])
        for name in await self.roster.names(self._results):
            if int(name.partition("/")[0]) < slowest:
                old.append(f"{self._results}/{name}")
        await self.client.delete(old)
