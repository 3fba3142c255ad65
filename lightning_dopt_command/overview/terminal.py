"""The text of ``dopt status``: one report from the readings of a run and, if it has a store, from its records."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from lightning_dopt_command import units
from lightning_dopt_command.overview import wording
from lightning_dopt_command.overview.facts import Overview
from lightning_dopt_command.readings import FINISHED, STOPPED
from lightning_dopt_command.store.status import MachineCounts, Summary

LAST_EVENTS = 12
"""Events that are listed."""
_COLUMNS = (
    "state",
    "device",
    "samples",
    "samples/s",
    "share",
    "loss",
    "late",
    "missed",
    "link",
    "round trip",
    "waiting",
    "sent",
    "last heard",
)


def as_text(run: Overview, records: Summary | None = None) -> str:
    """Return the whole report."""
    if records is not None:
        run = _updated(run, records)
    figures = wording.figures(run)
    rows = {machine.name: wording.cells(machine) for machine in run.machines}
    notes = []
    if records is not None:
        figures["model"] = (
            f"{records.values:,} values; a machine sends {units.as_bytes(records.message_bytes)} per round"
        )
        if records.snapshot is not None:
            figures["snapshot"] = f"step {records.snapshot:,}"
        if records.earlier:
            figures["earlier models"] = "steps " + ", ".join(map(str, records.earlier))
        for counts in records.machines:
            rows[counts.name] = _cells(counts, records.now) | rows.get(counts.name, {})
        notes = records.notes
    blocks = [
        [run.name, wording.progress(run), wording.verdict(run), *run.notes],
        _aligned(list(figures.items())),
        _table(rows),
        [f"  {wording.happened(event)}" for event in run.events[-LAST_EVENTS:]],
        notes,
    ]
    return "\n\n".join("\n".join(filter(None, lines)) for lines in blocks if any(lines))


def _updated(run: Overview, records: Summary) -> Overview:
    """Prefer the last record where it is newer than the readings, which come only every few seconds."""
    head = records.head
    run = replace(run, name=records.url, sync_every=records.sync_every, bits=records.bits)
    if run.step is not None and run.step > head.reached:
        return run
    run = replace(run, step=head.reached)
    if records.last_step is not None and head.reached <= records.last_step:
        run = replace(run, last_step=records.last_step)
    if head.stopped:
        return replace(run, state=STOPPED, seconds_left=None)
    if head.last and not run.has_ended:
        return replace(run, state=FINISHED, seconds_left=None)
    return run


def _cells(counts: MachineCounts, now: float) -> dict[str, str]:
    found = {"samples": f"{counts.total_samples:,}"}
    if messages := counts.counted + counts.missed:
        found["late"] = f"{counts.late / messages:.0%}"
        found["missed"] = f"{counts.missed / messages:.0%}"
    if counts.last is not None:
        found["last heard"] = f"{units.as_clock(max(0.0, now - counts.seen))} ago"
        if counts.last.loss is not None:
            found["loss"] = f"{counts.last.loss:.4g}"
    return found


def _table(rows: dict[str, dict[str, str]]) -> list[str]:
    """Return the table of the machines, without the columns that none of them has measured."""
    if not rows:
        return []
    titles = [title for title in _COLUMNS if any(row.get(title, "-") != "-" for row in rows.values())]
    lines = [[name, *(row.get(title, "-") for title in titles)] for name, row in rows.items()]
    return _aligned([["machine", *titles], *lines])


def _aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  " + "  ".join(map(str.ljust, row, widths)).rstrip() for row in rows]
