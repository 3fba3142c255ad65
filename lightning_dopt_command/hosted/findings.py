"""A host that only serves repeats the warnings of the machines' self-check. One that trains gets them from its command."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from lightning_dopt_command.store import log, places, status

LOOK_SECONDS = 5.0
_LONGEST_LINE = 400


async def repeat(folder: Path, say: Callable[[str], None]) -> None:
    """Say each kind of warning once for each run in a host's folder. Runs until cancelled."""
    said: set[tuple[str, str]] = set()
    while True:
        await asyncio.sleep(LOOK_SECONDS)
        # The run may not have begun, be sealed, or have a report that a faulty machine has written.
        with suppress(status.NoRunError, OSError, ValueError, LookupError, TypeError, AttributeError):
            client, _ = await status.connect(str(folder / places.OBJECTS), quiet=True)
            for name in await client.names(log.CHECKS):
                report = json.loads(await client.read(f"{log.CHECKS}/{name}") or b"")
                for kind, line in report["findings"].items():
                    if (client.store.url, kind) not in said:
                        said.add((client.store.url, kind))
                        say("self-check: " + "".join(filter(str.isprintable, line[:_LONGEST_LINE])))
