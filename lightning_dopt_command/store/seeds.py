"""The seed of a run, which a launcher gives its command until that trains, so that all machines split their data alike.

A host draws it. At a bucket only the command may have the keys, so the seed follows from the address. At a shared folder a
launcher reads it from the run's manifest, or else derives it from the folder's name.
"""

from __future__ import annotations

import random
from pathlib import Path

from lightning_dopt_command import atomic

VARIABLE = "_DOPT_SEED"
FILE = "seed"
UNSTORED = 29_600_417
"""The seed of the runs and folders that have stored none. Their held-out rows follow from it."""


def draw(source: str | None = None) -> int:
    """Return a seed that NumPy takes too: a random one, or that of a text. It is never 0, which stands for none."""
    return random.Random(source).randrange(1, 2**31)


def read(folder: Path) -> int:
    """Return the seed in a machine's folder."""
    text = (folder / FILE).read_bytes() if (folder / FILE).exists() else b""
    return int(text) if text.isdigit() else UNSTORED


def write(folder: Path, seed: int) -> None:
    """Keep a seed in a machine's folder."""
    atomic.write(folder / FILE, b"%d" % seed)
