"""``dopt status`` and ``dopt stop``: read the log of a run, or ask its sites to end."""

from __future__ import annotations

import json
import math
import os
import sys
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.store import kept, series
from lightning_dopt_command.store.client import Client, DamagedError, each
from lightning_dopt_command.store.log import (
    FOUNDER,
    MODEL,
    NAME,
    RUN,
    SECRET,
    STOP,
    Offer,
    Record,
    open_run,
    problem_in_words,
    read_record,
    steps_in,
)
from lightning_dopt_command.store.places import locate
from lightning_dopt_command.store.stores import RefusedError
from lightning_dopt_command.units import as_bytes

TIMEOUT = 20.0
"""Seconds for which a command repeats a failing request."""
IDLE_SECONDS, IDLE_ROUNDS = 600.0, 10
"""After both have passed without a round, the run has no pace to forecast from."""
SIGN_BLOCK = 512
"""Signs that share a scale of four bytes. The codec itself cannot be asked, since it imports torch."""
RUN_HELP = (
    "the --dir of `dopt host` or `dopt join`; the invitation, or a file with it; "
    "s3://, gs:// or az:// with a bucket and a path; or a shared folder"
)


class NoRunError(RefusalError):
    """There is no run at an address."""


@dataclass
class MachineCounts:
    """The messages and samples of one machine in some records."""

    name: str
    counted: int = 0
    late: int = 0
    missed: int = 0
    samples: Counter[int] = field(default_factory=Counter)
    """By the slot of the round. Each fragment has its own, and its offers count all samples again."""
    samples_alone: int = 0
    """What it has trained while it was cut off, and has brought back."""
    last: Offer | None = None
    seen: float = 0.0

    @property
    def total_samples(self) -> int:
        """The samples that the run has counted, each once."""
        # The samples alone are a mean over the fragments, and each fragment brings its own rest after the return.
        if self.samples_alone and self.samples:
            return round(self.samples.total() / len(self.samples)) + self.samples_alone
        return max(self.samples.values(), default=0) + self.samples_alone


@dataclass(frozen=True)
class Summary:
    """What the records say about a run. Unlike readings, every release writes them."""

    url: str
    head: Record
    last_step: int | None
    sync_every: int
    bits: int | None
    values: int
    message_bytes: int
    """What a machine sends in a round."""
    snapshot: int | None
    """The step of the newest one."""
    machines: list[MachineCounts]
    notes: list[str]
    earlier: list[int]
    """The steps of the models that are stored besides the newest snapshot."""
    now: float
    """The time by the host's clock, or else by this machine's."""


class _RoundSlots:
    """The slot and period of each round: as the plan fixes them, or as the records have fitted them to the link."""

    def __init__(self, model: Mapping[str, Any], records: Sequence[Record]) -> None:
        self._fixed_period: int = model["period"]
        self._slots: dict[int, int] = {}
        self._periods: dict[int, int] = {}
        for setting in filter(None, (record.setting for record in records)):
            self._slots |= {step: slot for slot, step in enumerate(setting.earlier)}
            self._slots[setting.step] = setting.slot
            self._periods[setting.step] = setting.interval * len(setting.earlier)

    def slot(self, step: int) -> int:
        """Return a number that all rounds of the same fragments share."""
        return self._slots.get(step, step % self._fixed_period)

    def period(self, step: int) -> int:
        """Return the steps in which all fragments are sent once, at the pace of the round at a step."""
        return self._periods.get(step, self._fixed_period)


async def connect(
    url: str, options: Mapping[str, Any] | None = None, quiet: bool = False
) -> tuple[Client, dict[str, Any]]:
    """Return a client of the run at an address, with the secret of the environment, and the run's manifest.

    ``url`` is anything that :func:`~.places.locate` takes. Close the client's store after use.
    Of several runs it takes the latest, and says so unless it is ``quiet``. :func:`~.series.address_of` selects another.

    Raises:
        ValueError: there is no run, or the secret does not fit it.
    """
    client = Client(locate(url).open(options), TIMEOUT, lambda line: print(line, file=sys.stderr))
    try:
        _, number = series.split(url)
        if await client.read_as_stored(RUN) is None:
            raise NoRunError(f"{client.store.url}: no run was found")
        runs = await series.count(client)
        if number is not None and number > runs:
            raise NoRunError(f"--run {number}: the latest run at {client.store.url} is run {runs}")
        if number is None and runs > 1 and not quiet:
            client.warn(f"this is run {runs}, the latest; each fit has its own, and --run N selects another")
        client.store = series.store_of(client.store, number or runs)
        run = await open_run(client, os.environ.get(SECRET) or None)
        if run is None:
            raise NoRunError(f"{client.store.url}: no run was found")
    except BaseException:
        await client.store.close()
        raise
    return client, run


async def why_away(url: str, options: Mapping[str, Any] | None) -> str:
    """Ask the store of a run once, and return why it does not have the run; nothing if it does."""
    place = locate(url)
    async with place.open(options) as store:
        try:
            if await store.get(MODEL) is None:
                return f"{store.url} has no model"
        except OSError as error:
            if place.invitation is None or isinstance(error, RefusedError):
                return str(error)
            # This machine has reached the host before, so advice about ports would mislead.
            return f"{store.url} has shut down or is unreachable"
    return ""


async def summary(client: Client, rounds: int = 200) -> Summary | None:
    """Read what the records of the last ``rounds`` rounds say; ``None`` before training has begun.

    Here a round has its meaning for users: the steps in which the whole model is sent once. It may have several records.
    """
    content = await client.read_whole(MODEL)
    steps = steps_in(await client.names("rounds"))
    if content is None or not steps:
        return None
    model = json.loads(content)
    found = {}

    async def read(step: int) -> None:
        found[step] = await read_record(client, step)

    await read(steps[-1])
    await each(read, _of_last_rounds(steps, rounds, model, found[steps[-1]])[:-1], 16)
    records = [record for _, record in sorted(found.items()) if record is not None]
    head = records[-1]
    # A host does not list its old records.
    gaps = [place for place in range(1, len(records)) if records[place].parent != records[place - 1].digest]
    if gaps:
        records = records[gaps[-1] :]
        rounds = len(records) // _fragments(model)
    notes = _incidents(records)
    if len(steps) > len(records):
        notes.insert(0, f"The columns samples, late and missed cover the last {rounds} rounds.")
    if not head.stopped and await client.names(STOP):
        notes.append("The run was asked to stop.")
    # The traffic of a host's store is not that of the links, which the readings have.
    if not await client.read_as_stored(FOUNDER):
        notes.append(_traffic(model, records))
    snapshot = None
    if snapshots := steps_in(await client.names("snapshots")):
        # The last records lie behind the end of training, at the steps at which their fragments are due.
        snapshot = min(snapshots[-1], head.reached)
    sync_every = model["period"]
    bits = None
    if head.setting is not None:
        sync_every = head.setting.interval * len(head.setting.earlier)
        bits = head.setting.bits
    return Summary(
        url=client.store.url,
        head=head,
        last_step=head.last_step(model["end"]),
        sync_every=sync_every,
        bits=bits,
        values=sum(numel for numel, _, _ in model["pieces"]),
        message_bytes=_message(model, signs=bits == 1),
        snapshot=snapshot,
        machines=await _sites(client, records[1:], _RoundSlots(model, records)),
        notes=notes,
        earlier=[record.reached for record in (await kept.models(client))[:-1]],
        now=await client.store.clock() or time.time(),
    )


def _of_last_rounds(steps: list[int], rounds: int, model: Mapping[str, Any], head: Record | None) -> list[int]:
    """Return the steps of the records of the last rounds, and that of the record before them."""
    if head is not None and head.setting is not None:
        return steps[-rounds * len(head.setting.earlier) - 1 :]
    return [step for step in steps if step >= steps[-1] - rounds * model["period"]]


def _incidents(records: Sequence[Record]) -> list[str]:
    """Describe the last changes that were left out, and the last returns."""
    lines = []
    left_out = [offer for record in records for offer in record.offers if offer.problem]
    for offer in left_out[-10:]:
        step = min(offer.step, records[-1].reached)
        lines.append(f"step {step}: {offer.name} was left out: {problem_in_words(offer.problem)}")
    return lines + [_return(offer) for record in records for offer in record.returns.values()][-10:]


def _fragments(model: Mapping[str, Any]) -> int:
    return sum(not fragment["buffers"] for fragment in model["fragments"])


def _message(model: Mapping[str, Any], signs: bool = False) -> int:
    """Return the bytes of a site's messages for all fragments. Buffers are the last pieces, and are never sent as signs."""
    names = [name for fragment in model["fragments"] if not fragment["buffers"] for name in fragment["names"]]
    parameters_left = sum(math.prod(model["shapes"][name]) for name in names)
    total = 0
    for values, nbytes, _ in model["pieces"]:
        if signs and parameters_left > 0:
            total += math.ceil(values / 8) + 4 * math.ceil(values / SIGN_BLOCK)
        else:
            total += nbytes
        parameters_left -= values
    return total


def _return(offer: Offer) -> str:
    outcome = "it loaded the shared model"
    if offer.share:
        outcome = f"its model was merged with a weight of {offer.share:.0%}"
    return f"step {offer.reached}: {offer.name} returned from training alone; {outcome}"


async def _sites(client: Client, records: Sequence[Record], rounds: _RoundSlots) -> list[MachineCounts]:
    sites: dict[int, MachineCounts] = {}

    async def read(number: str) -> None:
        try:
            name = json.loads(await client.read(f"sites/{number}") or b"null")
        except DamagedError:
            name = None
        if not isinstance(name, str) or not NAME.fullmatch(name):
            name = number
        sites[int(number)] = MachineCounts(name)

    await each(read, filter(str.isdecimal, await client.names("sites")), 16)
    counted: dict[int, set[int]] = {}
    for record in records:
        for offer in record.offers:
            site = sites.setdefault(offer.number, MachineCounts(offer.name))
            site.last = offer
            site.seen = record.time
            counted.setdefault(offer.number, set())
            if offer.weight:
                counted[offer.number].add(offer.step)
                if offer.step < record.step:
                    site.late += 1
                # A site that must send weights without having trained claims one sample in a whole period.
                untrained = offer.samples == 1 and offer.steps == rounds.period(offer.step) > 1
                if not untrained:
                    site.samples[rounds.slot(offer.step)] += round(offer.samples)
            if offer in record.merged:
                site.samples_alone += round(offer.samples_alone)
    for number, steps in counted.items():
        site = sites[number]
        first = min(steps, default=0)
        assert site.last is not None
        until = site.last.step if site.last.done else records[-1].step
        site.counted = len(steps)
        site.missed = sum(first <= record.step <= until and record.step not in steps for record in records)
    return [site for _, site in sorted(sites.items())]


def _traffic(model: Mapping[str, Any], records: Sequence[Record]) -> str:
    """Estimate the bytes of changes and means in these records; per day, if the run continues."""
    fragments = _fragments(model)
    messages = {signs: _message(model, signs) / fragments for signs in (False, True)}
    mean = sum(mean_bytes for _, _, mean_bytes in model["pieces"]) / fragments
    up = down = 0.0
    for record in records[1:]:
        sent = sum(messages[offer.signs] for offer in record.counted)
        readers = len(record.on_time)
        if record.means:
            up += sent + mean
            down += sent + readers * mean
        else:
            up += sent
            down += sent * max(readers - 1, 0)
    head = records[-1]
    seconds = records[-1].time - records[0].time
    if seconds <= 0:
        return ""
    is_idle = time.time() - head.time > max(IDLE_SECONDS, IDLE_ROUNDS * seconds / (len(records) - 1))
    if head.last or head.stopped or is_idle:
        return (
            f"In these rounds all machines uploaded {as_bytes(up)} and downloaded {as_bytes(down)}, without snapshots."
        )
    day = 86400 / seconds
    return f"At this pace all machines upload {as_bytes(up * day)} and download {as_bytes(down * day)} a day."
