"""A part of ``make gpu`` while it runs: its time, and its rows, each of which is stored as soon as it exists."""

from __future__ import annotations

import json
import sys
import threading
import time
from collections.abc import Callable, Collection
from pathlib import Path
from typing import Any

Row = dict[str, Any]
"""What was measured. Its name is under ``row``, and ``error`` is empty if all is well."""
SECONDS = 540.0
"""The longest time of a part."""
_SHORTEST = 30.0
"""No row begins with fewer seconds left."""


class Part:
    """Measures the rows that a folder does not hold yet, or holds with an error.

    Args:
        name: Its key in the file of results.
        device: As the Trainer's accelerator.
        folder: Has the file of results, and what rows share.
        seconds: The time for all its rows.
        only: If there are any, the names of the only rows to measure.
    """

    def __init__(
        self, name: str, device: str, folder: Path, seconds: float = SECONDS, only: Collection[str] = ()
    ) -> None:
        self.name, self.device, self.folder = name, device, folder
        self.file = folder / "results.json"
        self._found = json.loads(self.file.read_text())
        self.rows: dict[str, Row] = {row["row"]: row for row in self._found.get(name, [])}
        self.postponed: list[str] = []
        """The rows for which no time was left."""
        self._deadline = time.monotonic() + seconds
        self._only = only
        self._lock = threading.Lock()

    @property
    def is_large(self) -> bool:
        """Whether the models have their real size."""
        return self.device == "cuda"

    @property
    def seconds_left(self) -> float:
        return self._deadline - time.monotonic()

    def lacks(self, name: str) -> bool:
        """Return whether a row is still to be measured."""
        if self._only:
            return name in self._only
        return name not in self.rows or bool(self.rows[name]["error"])

    def measure(self, name: str, work: Callable[[float], Row], seconds: float) -> None:
        """Store a row, or its error. ``work`` gets the seconds after which it must give up. Threads may call this together."""
        if not self.lacks(name):
            return
        if self.seconds_left < _SHORTEST:
            self.postponed.append(name)
            return
        began = time.monotonic()
        try:
            # On a CPU the limits only end a row that hangs.
            row = work(min(seconds, self.seconds_left) if self.is_large else self.seconds_left)
        except Exception as problem:  # the others are of interest all the same
            print(f"{name}: {problem}", file=sys.stderr, flush=True)
            if self.seconds_left <= 0:
                self.postponed.append(name)
                return
            row = {"error": (str(problem).strip() or repr(problem)).splitlines()[-1][:300]}
        self._store({"row": name, "error": ""} | row, time.monotonic() - began)

    def _store(self, row: Row, seconds: float) -> None:
        with self._lock:
            self.rows[row["row"]] = row
            unfinished = self.file.with_suffix(".part")
            unfinished.write_text(json.dumps(self._found | {self.name: list(self.rows.values())}, indent=1) + "\n")
            unfinished.replace(self.file)
            figures = [f"{key} {said(value)}" for key, value in row.items() if key not in ("row", "error")]
            print(f"  {row['row']}: {', '.join([row['error'] or 'fine', *figures])} ({seconds:.0f} s)", flush=True)


def said(value: object) -> str:
    """Return a cell as text."""
    return f"{value:.4g}" if isinstance(value, float) else str(value)
