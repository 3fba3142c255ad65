"""``dopt rewind``: take a hosted run back to an earlier model.

The new history is built aside from hard links, and then takes the place of ``objects``. The old one stays as a run of its own.
"""

from __future__ import annotations

import json
import os
import secrets
import shutil
from collections.abc import Iterator
from itertools import count, islice
from pathlib import Path

from lightning_dopt_command import atomic, readings
from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.store import kept, log, packs, places, series, status
from lightning_dopt_command.store.client import Client, DamagedError
from lightning_dopt_command.store.host import locks
from lightning_dopt_command.store.host.objects import OBJECTS, REWOUND, begin_history
from lightning_dopt_command.system import held
from lightning_dopt_command.system.files import to_disk

BEFORE = "before-rewind"
_UP_TO_STEP = ("snapshots", "parts", log.STATES, log.STATE_PARTS, log.CALENDARS, log.EPOCHS)
_WHOLE = (log.CONSTANTS, log.CONSTANT_PARTS, "sites", "names")
"""The other folders belong to rounds or processes that are undone."""


async def rewind(typed: str, step: int, run: int | None = None) -> str:
    """Take the run in a host's folder back to the newest stored model up to a step, and return the lines for the user.

    Raises:
        ValueError: the folder is not that of a host, or has no such model.
        OSError: that model is damaged, or the disk is full. The run is unchanged.
    """
    folder = Path(os.path.expanduser(typed))
    if not os.path.isfile(folder / OBJECTS / log.RUN):
        raise RefusalError(
            f"{places.without_invitation(typed)} has no earlier models; pass the --dir of a host that trains with slow_link"
        )
    client, _ = await status.connect(series.address_of(str(folder / OBJECTS), run))
    await kept.model_at(client, step)  # a wrong step should not interrupt the host
    with locks.paused(folder):
        record = await kept.model_at(client, step)
        await _check(client, record)
        shutil.rmtree(folder / REWOUND, ignore_errors=True)
        await _build(client, folder / OBJECTS, folder / REWOUND, record)
        before = next(name for n in count(1) if not (folder / (name := f"{BEFORE}-{n}")).exists())
        held.replace(folder / OBJECTS, folder / before)
        held.replace(folder / REWOUND, folder / OBJECTS)
        to_disk(folder)
    return (
        f"the run is back at step {record.reached}; machines that are training start again from there\n"
        f"{Path(typed, before)} has the run as it was; `dopt export` reads it, and you can delete it"
    )


async def _check(client: Client, record: log.Record) -> None:
    """Raise a :class:`DamagedError` unless a snapshot of the record is whole."""
    for site in await client.names(log.at("snapshots", record.step)):
        if await _is_whole(client, log.at("snapshots", record.step, site)):
            return
    raise DamagedError(f"the model of step {record.reached} is damaged; use a different --step")


async def _is_whole(client: Client, key: str) -> bool:
    try:
        index = json.loads(await client.read(key) or b"")
        for blob, parts in enumerate(index["parts"]):
            for part in range(parts):
                if await client.read(f"{index['folder']}/{blob}.{part}") is None:
                    return False
    except DamagedError:
        return False
    return True


async def _build(client: Client, old: Path, new: Path, record: log.Record) -> None:
    """Fill a folder with the earlier runs of the command, and with the client's run up to a record."""
    number = series.number_of(client.store)
    for earlier in range(1, number):
        for file in _files(old / series.prefix(earlier)):
            _link(file, new / file.relative_to(old))
    source = old / series.prefix(number)
    target = new / series.prefix(number)
    for file in _files(source):
        key = file.relative_to(source).as_posix()
        if await _stays(client, key, record):
            _link(file, target / key)

    # Machines use their own copies and checkpoints only in the run of the same creator.
    model = json.loads(await client.read_whole(log.MODEL) or b"")
    model["creator"] = secrets.token_hex(4)
    model[kept.REWOUND_TO] = record.reached
    atomic.write(target / log.MODEL, client.envelope.wrap(log.MODEL, log.to_json(model)))

    # No machine of the old history returns, so of the packs only the newest records and those of models are needed.
    for name, data in islice(packs.backwards(source, f"{record.step:010}"), packs.LOOSE):
        atomic.write(target / packs.RECORDS / name, data)
    for stored in await kept.models(client):
        key = log.at(packs.RECORDS, stored.step)
        if stored.step <= record.step:
            atomic.write(target / key, await client.read_as_stored(key) or b"")
    begin_history(new)
    for inner, _, _ in os.walk(new):
        to_disk(inner)


async def _stays(client: Client, key: str, record: log.Record) -> bool:
    kind, _, name = key.partition("/")
    if kind in (packs.RECORDS, *_UP_TO_STEP):
        return (log.step_of(name) or 0) <= record.step
    if kind == readings.FOLDER:
        try:
            return readings.Reading.parse(await client.read(key) or b"").step <= record.reached
        except (DamagedError, ValueError):
            return False
    return not name or kind in _WHOLE


def _files(run: Path) -> Iterator[Path]:
    """Yield the files of a run, without those of later runs."""
    for path in run.rglob("[!.]*"):
        if path.is_file() and path.relative_to(run).parts[0] != series.RUNS:
            yield path


def _link(source: Path, target: Path) -> None:
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        os.link(source, target)
    except OSError:  # the file system has no hard links
        shutil.copyfile(source, target)
        to_disk(target)
