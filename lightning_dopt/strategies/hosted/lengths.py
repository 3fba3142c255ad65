"""The length of a hosted run before its first step, and of an epoch for which the script has loaded new data."""

from __future__ import annotations

from typing import Any

from lightning_dopt.sites.features import gathering
from lightning_dopt.strategies.machine.identity import own_name
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt_command.store.calendar import Calendar, LoopReport


def epoch_factor(rounds: SiteRounds, own: LoopReport, waits: bool) -> float | None:
    """Return the epoch of the machines that start together, in epochs of this one alone; ``None`` if unknown. Collective.

    Args:
        rounds: The rounds of this machine, which need not have joined.
        own: The length of its data.
        waits: Whether to wait for the machines of ``dopt host --machines``.
    """

    async def agree() -> float | None:
        calendar = await gathering.first_epoch(rounds.entry, own, waits)
        own_rate = max(own.rate, own.least_rate)
        if calendar is None or len(calendar.readers) < 2 or not (calendar.forecast.rate and own_rate):
            return None
        return own_rate / calendar.forecast.rate

    factor: float | None = rounds.run(agree)
    return factor


def new_epoch(rounds: SiteRounds, calendar: Calendar, own: LoopReport, epoch: int) -> Calendar:
    """Agree on the epoch that begins now, and return a calendar that has only its readers and its length. Collective.

    The run's calendar learns the length of new data only rounds later, when a short epoch would be over.
    """
    loaders = rounds.loaders

    async def agree() -> tuple[dict[str, Any], str]:
        rate = own.rate * rounds.site.pace.share
        report = LoopReport(data=loaders.observed_name_in_epochs, step=own.step, rate=rate, least_rate=own.least_rate)
        present = sum(reader.is_present for reader in calendar.readers.values())
        agreed = await gathering.later_epoch(rounds.site.entry, report, epoch, present)
        return agreed.plain(), _lasting_name(calendar, agreed, loaders.number)

    plain, loaders.kept_name = rounds.run(agree)
    return Calendar.from_plain(plain)


def steps_of(epoch: Calendar) -> float:
    """Return the steps of an epoch from :func:`new_epoch`; infinite if a machine reads a stream."""
    return epoch.forecast.step_at(epoch.epochs + 1) - epoch.step


def _lasting_name(calendar: Calendar, epoch: Calendar, number: int) -> str:
    """Name a machine's data so that the name changes only if the machines with the same data are others."""
    own = epoch.readers.get(number)
    if own is None:
        return calendar.readers[number].data if number in calendar.readers else own_name(number)
    first = min(other for other, reader in epoch.readers.items() if reader.data == own.data)
    names = {other: reader.data for other, reader in calendar.readers.items() if other in epoch.readers}
    if first in names and all(name != names[first] for other, name in names.items() if other < first):
        return names[first]
    return f"as machine {first}"
