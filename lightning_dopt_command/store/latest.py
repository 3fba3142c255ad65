"""The newest readings of machines, by which a launcher follows their progress in steps."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from lightning_dopt_command import atomic, readings
from lightning_dopt_command.readings import Reading
from lightning_dopt_command.store import places, status

FILE = "reading.json"
"""In the folder of a machine."""


def write(folder: Path, reading: Reading) -> None:
    """Replace the newest reading in a machine's folder."""
    with suppress(OSError):  # a full disk must not end training
        atomic.write(folder / FILE, reading.encoded, durable=False)


def own(folder: Path) -> Reading | None:
    """Return the newest reading of the machine with this folder; ``None`` if it has none."""
    try:
        return Reading.parse((folder / FILE).read_bytes())
    except (OSError, ValueError):
        return None


async def of_all(folder: Path) -> dict[str, Reading]:
    """Return the newest reading of each machine from the folder of a host; none if its latest run cannot be read."""
    try:
        client, _ = await status.connect(str(folder / places.OBJECTS), quiet=True)
        names = await client.names(readings.FOLDER)
    except (OSError, ValueError):
        return {}
    newest_of_start = {name.partition("/")[0]: name for name in names}
    found = []
    for name in newest_of_start.values():
        with suppress(OSError, ValueError):
            found.append(Reading.parse(await client.read(f"{readings.FOLDER}/{name}") or b""))
    return {reading.machine: reading for reading in sorted(found, key=lambda reading: reading.time)}
