"""How far the command of ``dopt host`` or ``dopt join`` has come with its fits.

This is a file in the machine's folder, because the launcher reads it, and because each fit may run in another process.
"""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Literal

from lightning_dopt_command import atomic

FILE = "progress.json"
UNFINISHED = "unfinished"
"""A file that the launcher leaves if its command has trained, but has not come to its end."""
FIRST_STEPS = "first-steps"
"""A file that is there from the start of a fit until its second step has ended, which is the first with the optimizer's state."""
LACKED_MEMORY = "lacked-memory"
"""A file that a command leaves if it has run out of memory."""

Stage = Literal["starting", "training", "finished", "refused", "too large"]


@dataclass
class CommandProgress:
    """The state of one start of the command."""

    launch: str = ""
    """Identifies the launcher and its store."""
    fits: int = 0
    """The number of fits that have taken a run."""
    stage: Stage = "finished"
    """The stage of the last fit. One that is starting is not counted yet, and one that has crashed stays in training."""
    trials: int = 0
    """The number of searches for a learning rate since the last fit."""
    process: int = 0
    """The process of the script that has called the last fit."""
    arguments: str = ""
    """A hash of its command line."""
    fits_before: int = 0
    """The number of fits before its first."""

    @classmethod
    def read(cls, folder: Path) -> CommandProgress | None:
        """Return the state in a machine's folder; ``None`` before the first fit."""
        try:
            return cls(**json.loads((folder / FILE).read_bytes()))
        except (FileNotFoundError, ValueError, TypeError):  # a power cut has ended that command
            return None

    def write(self, folder: Path) -> None:
        """Replace the file at once."""
        atomic.write(folder / FILE, json.dumps(asdict(self)).encode(), durable=False)
