"""The newest reading of a machine, by which its launcher follows its progress in steps."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

from lightning_dopt_command import atomic
from lightning_dopt_command.readings import Reading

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
