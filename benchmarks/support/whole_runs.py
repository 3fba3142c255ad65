"""Keep the results of whole runs in a JSON file, with one line for each."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from filelock import FileLock

Result = dict[str, Any]


def read(path: Path) -> dict[str, Result]:
    """Return the results in a file, by name."""
    return json.loads(path.read_text()) if path.exists() else {}


def keep(path: Path, new: Mapping[str, Result]) -> None:
    """Add results to a file; they replace those with the same names. Several processes may share the file."""
    with FileLock(Path(tempfile.gettempdir(), f"dopt-{path.name}.lock")):
        results = sorted((read(path) | dict(new)).items())
        lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(result)}" for name, result in results)
        path.write_text(f"{{\n{lines}\n}}\n")
