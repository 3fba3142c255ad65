"""Merges the sums of a validation over the machines of a run.

Machines with equal validation data count once, and never wait for each other. Otherwise each writes its part, and waits briefly
for the others. A machine that is late contributes its latest earlier part. The first machine that has merged the parts fixes
the result for all. Only the last validation waits for every living machine.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any, NamedTuple, TypedDict

from lightning_dopt.sites import trees
from lightning_dopt.sites.features.metrics.roster import Roster
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt_command.store.client import now
from lightning_dopt_command.store.log import at

PARTS, RESULTS, DONE = "metrics/parts", "metrics/results", "metrics/done"
FIRST_WAIT, WAIT_SHARE = 5.0, 0.05
"""All waits for other machines together take at most so many seconds, plus this share of the training time."""
LAST_SILENCE = 30.0
"""Seconds for which the store may be unreachable during the last validation."""


class Part(NamedTuple):
    """The sums of one machine."""

    validation: int
    value: Any


Merge = Callable[[list[Part]], Any]
"""Merges one part for each dataset. The first is this machine's."""


class Merged(TypedDict):
    """The result of an exchange."""

    value: Any
    datasets: int
    """The number of different datasets that it covers."""
    model: str
    """Names the weights of the machine that has merged it."""
    stale: list[str]
    """The machines that count with their part of another validation."""
    missing: list[str]
    """The machines with data that it does not cover."""


class _Listed(NamedTuple):
    """A part in the store."""

    validation: int
    machine: int
    place: int
    """The number of exchanges before it in its validation."""
    key: str

    @property
    def path(self) -> str:
        return at(PARTS, *self)


@dataclass
class _Validation:
    number: int
    is_last: bool
    model: str
    is_shared: bool
    is_online: bool
    """Whether its exchanges use the store. Otherwise they use the parts that this machine has read before."""
    keys: list[str] = field(default_factory=list)


class MetricExchange:
    """The exchanges of one machine. A validation calls :meth:`begin`, :meth:`merge` any number of times, and :meth:`end`.

    Args:
        roster: The machines of the run.
    """

    _validation: _Validation

    def __init__(self, roster: Roster) -> None:
        self.roster = roster
        self.client = roster.client
        self._began = now()
        self._waited = 0.0
        self._newest = -1
        self._listed: list[_Listed] = []
        self._done: dict[int, int] = {}
        self._parts: dict[tuple[int, str], Part] = {}
        """The last part that was read, by machine and key."""
        self._ending: asyncio.Future[None] | None = None

    async def datasets_before(self) -> int:
        """Return how many datasets the scores cover that this machine starts with: its own, or else the run's."""
        by_machine = {machine: datasets for _, machine, datasets in await self._list_done()}
        return by_machine.get(self.roster.number, max(by_machine.values(), default=0))

    async def begin(self, number: int, is_last: bool, model: str, is_shared: bool = True) -> None:
        """Start a validation of the weights named ``model``. One that is not shared waits for no machine."""
        # A number that comes again must not get the results of its first time.
        is_online = number > self._newest and not self.client.is_cut_off
        self._newest = max(self._newest, number)
        self._validation = _Validation(number, is_last, model, is_shared, is_online)
        if is_online:
            await self.roster.attempt(self.roster.look(), LONGEST_WAIT)

    @property
    def data_differ(self) -> bool:
        """Whether another machine has, or may have, validation data that this one lacks."""
        return bool(self._groups())

    async def merge(self, key: str, value: Any, merge: Merge) -> Merged:
        """Merge this machine's plain data with those that the others have under the same key."""
        validation = self._validation
        own = _Listed(validation.number, self.roster.number, len(validation.keys), key)
        validation.keys.append(key)
        if validation.is_online:
            if not validation.is_shared:
                await self.roster.attempt(self._trade_parts(own, value, 0.0), LONGEST_WAIT)
                return self._merged(own, value, merge)
            if validation.is_last:
                work = self._agree(own, value, merge, self.client.timeout)
                merged = await self.roster.attempt(work, math.inf, LAST_SILENCE)
            else:
                allowed = max(FIRST_WAIT + WAIT_SHARE * (now() - self._began) - self._waited, 0.0)
                merged = await self.roster.attempt(self._agree(own, value, merge, allowed), allowed + LONGEST_WAIT)
            if merged is not None:
                return merged
            validation.is_online = False
        return self._merged(own, value, merge)

    def end(self, datasets: int) -> None:
        """Tell the others that no further part of this validation will come, in the background."""
        if self._validation.is_online:
            self._ending = self.roster.tasks.spawn(self._end(self._validation.number, datasets))

    async def flush(self) -> None:
        """Wait until the others know that the last validation has ended."""
        if self._ending is not None:
            await self._ending

    # ------------------------------------------------------------------ one exchange

    async def _agree(self, own: _Listed, value: Any, merge: Merge, seconds: float) -> Merged:
        path = at(RESULTS, own.validation, own.key)
        await self._trade_parts(own, value, seconds)
        content = await self.client.read(path)
        if content is None:
            content = await self.client.decide(path, trees.pack(self._merged(own, value, merge)))
        return trees.unpack(content)

    async def _trade_parts(self, own: _Listed, value: Any, seconds: float) -> None:
        if self.data_differ:
            await asyncio.gather(self.client.write(own.path, trees.pack(value)), self._read_parts(own, seconds))

    async def _read_parts(self, own: _Listed, seconds: float) -> None:
        waited = await self.roster.wait_for("the validation", lambda: self._awaited(own), seconds)
        self._waited += waited
        # The parts are read even if there is a result, since they serve while the store is unreachable.
        await asyncio.gather(*(self._read_part(own, group) for group in self._groups()))

    def _groups(self) -> list[list[int]]:
        """Return the machines for each dataset that this one lacks. One without a profile is taken to have its own."""
        profiles = self.roster.profiles
        groups: dict[str, list[int]] = {}
        for machine, profile in sorted(profiles.items()):
            if profile.data not in ("", profiles[self.roster.number].data):
                groups.setdefault(profile.data, []).append(machine)
        unknown = sorted(self.roster.living - profiles.keys())
        return [*groups.values(), *([machine] for machine in unknown)]

    async def _awaited(self, own: _Listed) -> set[int]:
        """Return the machines that may still write a part which this exchange needs."""
        is_decided = own.key in await self.roster.names(at(RESULTS, own.validation))
        await self._list()
        if is_decided:
            return set()
        # A machine that logs other metrics has other keys. Going by the place keeps two from waiting for each other.
        passed = {machine for machine, done in self._done.items() if done >= own.validation}
        arrived = set()
        for part in self._listed:
            if (part.validation, part.key) == (own.validation, own.key):
                arrived.add(part.machine)
            elif (part.validation, part.place) >= (own.validation, own.place):
                passed.add(part.machine)
        return {machine for group in self._groups() if arrived.isdisjoint(group) for machine in group} - passed

    async def _read_part(self, own: _Listed, group: list[int]) -> None:
        """Read the part of a dataset that is nearest to this validation."""
        listed = [part for part in self._listed if part.machine in group and part.key == own.key]
        for part in sorted(listed, key=lambda part: abs(part.validation - own.validation)):
            known = self._parts.get((part.machine, part.key))
            if known is not None and known.validation == part.validation:
                return
            content = await self.client.read(part.path)
            if content is not None:
                self._parts[part.machine, part.key] = Part(part.validation, trees.unpack(content))
                return

    def _merged(self, own: _Listed, value: Any, merge: Merge) -> Merged:
        """Merge this machine's part with those that it has read."""
        parts = [Part(own.validation, value)]
        merged = Merged(value=None, datasets=1, model=self._validation.model, stale=[], missing=[])
        for group in self._groups():
            name = self.roster.name_of(group[0])
            known = [self._parts[machine, own.key] for machine in group if (machine, own.key) in self._parts]
            if known:
                parts.append(max(known, key=lambda part: (part.validation == own.validation, part.validation)))
                if parts[-1].validation != own.validation:
                    merged["stale"].append(name)
            else:
                merged["missing"].append(name)
        merged["datasets"] = len(parts)
        merged["value"] = merge(parts)
        return merged

    # ------------------------------------------------------------------ objects in the store

    async def _list_done(self) -> list[tuple[int, ...]]:
        return [tuple(map(int, name.split("/"))) for name in await self.roster.names(DONE)]

    async def _list(self) -> None:
        # A machine writes its parts before it is done, so this order misses none.
        done = {machine: validation for validation, machine, _ in await self._list_done()}
        listed = []
        for name in await self.roster.names(PARTS):
            validation, machine, place, key = name.split("/")
            listed.append(_Listed(int(validation), int(machine), int(place), key))
        self._done = done
        self._listed = listed

    async def _end(self, number: int, datasets: int) -> None:
        """Mark a validation as done, and delete what no living machine needs."""
        own = self.roster.number
        await self.client.write(at(DONE, number, own, datasets), b"")
        await self._list()
        old = []
        for validation, machine, covered in await self._list_done():
            if machine == own and validation < number:
                old.append(at(DONE, validation, machine, covered))
        own_parts = [part for part in self._listed if part.machine == own]
        kept = sorted({part.validation for part in own_parts})[-2:]
        old += [part.path for part in own_parts if part.validation not in kept]
        without_data = {machine for machine, profile in self.roster.profiles.items() if not profile.data}
        slowest = min([number, *(self._done.get(machine, 0) for machine in self.roster.living - without_data)])
        for name in await self.roster.names(RESULTS):
            if int(name.partition("/")[0]) < slowest:
                old.append(f"{RESULTS}/{name}")
        await self.client.delete(old)
