"""The last validation losses of a run of sites, for its model card. The rest of the card was stored when the run began."""

from __future__ import annotations

import re
import warnings
from collections.abc import Mapping
from typing import Any

from lightning_dopt.sites.background import EventLoopThread
from lightning_dopt_command import readings
from lightning_dopt_command.store.status import connect


def last_losses(url: str, options: Mapping[str, Any] | None) -> dict[str, dict[str, float]]:
    """Return the last loss and accuracy that each machine has reported, by step. A failure is only a warning."""
    background = EventLoopThread()
    try:
        found = background.run(_last_readings(url, options))
    except (OSError, ValueError) as error:
        warnings.warn(f"the model card lacks the final losses: {error}", stacklevel=1)
        return {}
    finally:
        background.close()
    latest = {}
    for reading in sorted(found, key=lambda reading: reading.val_step):
        if reading.val_loss is not None and reading.val_step:
            latest[reading.machine] = reading
    losses: dict[str, dict[str, float]] = {}
    for machine, reading in latest.items():
        for name, value in (("loss", reading.val_loss), ("accuracy", reading.val_accuracy)):
            if value is not None:
                losses.setdefault(str(reading.val_step), {})[f"val/{name} on {machine}"] = value
    return losses


async def _last_readings(url: str, options: Mapping[str, Any] | None) -> list[readings.Reading]:
    """Read the last reading of each process."""
    client, _ = await connect(url, options, quiet=True)
    try:
        keys = filter(None, (re.fullmatch(r"([\w-]+)/(\d+)", name) for name in await client.names(readings.FOLDER)))
        last = {key[1]: key[0] for key in sorted(keys, key=lambda key: int(key[2]))}
        contents = [await client.read(f"{readings.FOLDER}/{name}") for name in last.values()]
    finally:
        await client.store.close()
    return [readings.Reading.parse(content) for content in contents if content is not None]
