"""The disk and the traffic that a run takes of its host. Providers bill both."""

from __future__ import annotations

import asyncio
import json
import math
import os
import shutil
from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from lightning_dopt_command import atomic
from lightning_dopt_command.store import kept, log, status
from lightning_dopt_command.store.host.objects import OBJECTS
from lightning_dopt_command.units import as_bytes

SNAPSHOT_BYTES, WORKING_BYTES = 8, 50
"""For each trained weight: a snapshot; and the newest ones with the changes since and the model of a returning machine."""
MACHINE_BYTES = 12
"""Likewise for each machine beyond two: its changes, and its model, which all bring back at once after an outage of the host."""
SMALL_FILES = 10e6
"""Bytes of the newest records, offers and readings."""
DISK_SHARE = 0.25
"""The share of the free disk that earlier models may take by default."""
FIRST_LOOK, LATER_LOOKS = 2.0, 60.0
"""Seconds between two looks at the run, until its traffic is known and after that."""
DAY = 86_400
NOTABLE = 1e9
"""Bytes of disk or traffic from which they are announced."""


def set_budget(folder: Path, gigabytes: float | None) -> int:
    """State the bytes for earlier models in a host's folder, and return them."""
    file = folder / OBJECTS / kept.BUDGET
    if gigabytes is not None:
        budget = round(1e9 * gigabytes)
    else:
        # A disk that has filled up since the last start must not cost the models that are there.
        stored = _bytes_below(folder / OBJECTS, "parts")
        budget = max(round(DISK_SHARE * (shutil.disk_usage(folder).free + stored)), stored)
    atomic.write(file, b"%d" % budget)
    return budget


async def announce(folder: Path, name: str, budget: int, say: Callable[[str], None]) -> None:
    """Say what each run needs of the host with a ``name``, and again when its traffic has doubled. Runs until cancelled."""
    announced = ""
    traffic = 0.0
    while True:
        await asyncio.sleep(LATER_LOOKS if traffic else FIRST_LOOK)
        try:
            client, _ = await status.connect(str(folder / OBJECTS), quiet=True)
            content = await client.read(log.MODEL)
            summary = await status.summary(client, rounds=1)
        except (status.NoRunError, OSError):
            continue
        except ValueError as error:
            say(f"cannot estimate disk and traffic: {error}")
            return
        if content is None:
            continue
        model = json.loads(content)
        if announced != client.store.url:
            announced = client.store.url
            free = shutil.disk_usage(folder).free + _bytes_below(folder / OBJECTS, "parts")
            if line := disk_line(model, budget, free):
                say(line)
        if summary is None or summary.head.last or not summary.head.step_seconds:
            continue
        machines, nbytes = daily_traffic(model, summary, name)
        if nbytes > 2 * traffic:
            traffic = nbytes
            rounds = f"{machines} machines and rounds of {summary.sync_every} steps"
            days = min(_days_left(model, summary.head), 1.0)
            if days * nbytes > NOTABLE:
                span = "until the run ends" if days < 1 else "a day"
                say(f"with {rounds}, this host sends about {as_bytes(days * nbytes, 2)} {span}")


def _days_left(model: Mapping[str, Any], head: log.Record) -> float:
    last_step = head.last_step(model["end"])
    return math.inf if last_step is None else (last_step - head.reached) * head.step_seconds / DAY


def disk_line(model: Mapping[str, Any], budget: int, free: int) -> str:
    """Describe the disk that the run of a model needs; nothing if that is little, and there is room."""
    weights = sum(count for count, _, _ in model["pieces"])
    models = min(kept.MOST * SNAPSHOT_BYTES * weights, budget)
    needed = WORKING_BYTES * weights + SMALL_FILES + models
    line = (
        f"with two machines the run needs up to {as_bytes(needed, 2)} of disk, {as_bytes(models, 2)} of it for earlier models "
        f"(--keep_gb), and up to {as_bytes(MACHINE_BYTES * weights, 2)} for each further machine"
    )
    keeps_none = 0 < budget < SNAPSHOT_BYTES * weights
    if keeps_none:
        line += f"; an earlier model may take {as_bytes(SNAPSHOT_BYTES * weights, 2)}, so raise --keep_gb to keep any"
    if needed > free:
        line += f"; only {as_bytes(free, 2)} are free, so make room, or use a --dir on a larger disk"
    return line if keeps_none or needed > min(NOTABLE, free) else ""


def daily_traffic(model: Mapping[str, Any], summary: status.Summary, host: str) -> tuple[int, float]:
    """Return the machines of a run, at least two, and the bytes that its host sends them in a day at the present pace."""
    head = summary.head
    names = {machine.name for machine in summary.machines if machine.last is not None}
    machines = max(len(names), 2)
    download: float = (machines - 1) * summary.message_bytes
    if head.means:
        download = sum(mean_bytes for _, _, mean_bytes in model["pieces"])
        if not any(offer.name == host and offer.number in head.averagers for offer in head.offers):
            download += summary.message_bytes  # the machines that average read all changes once
    download += len(model["fragments"]) * len(head.encode())
    rounds = DAY / (summary.sync_every * head.step_seconds)
    return machines, (machines - (host in names)) * download * rounds


def _bytes_below(objects: Path, kind: str) -> int:
    total = 0
    for folder in [objects / kind, *objects.glob(f"runs/*/{kind}")]:
        for inner, _, names in os.walk(folder):
            with suppress(FileNotFoundError):  # deleted meanwhile
                total += sum(Path(inner, name).stat().st_size for name in names)
    return total
