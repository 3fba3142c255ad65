"""Finished runs on disk, one file each, so that a sweep continues after an interruption."""

from __future__ import annotations

import hashlib
import json
import warnings
from pathlib import Path
from typing import Any

from lightning_dopt._utils.identity import identity
from lightning_dopt.comparison.results import Setting, Trial
from lightning_dopt_command import atomic
from lightning_dopt_command.version import __version__


class Records:
    """The stored runs of one method. A file is named by a hash of all that decides its run, so no other run finds it."""

    def __init__(self, folder: Path, method: str, depends_on: Any, metric: str = "") -> None:
        self.folder = folder
        self.method = method
        self.depends_on = depends_on
        self.metric = metric
        # A folder that cannot be made must fail before the first run, not after it.
        folder.mkdir(parents=True, exist_ok=True)

    def read(self, setting: Setting, seed: int) -> Trial | None:
        """Return a stored run; ``None`` if it has to be run."""
        file = self._file(setting, seed)
        if not file.exists():
            return None
        try:
            stored = json.loads(file.read_bytes())
            if stored["hash"] == _hash([stored["curve"], stored["diverged"]]):
                return Trial(self.method, setting, seed, stored["curve"], stored["diverged"])
        except (ValueError, KeyError, TypeError):
            pass
        warnings.warn(f"{file}: is damaged or was edited, so its run is repeated", stacklevel=2)
        return None

    def write(self, trial: Trial) -> None:
        """Store a run."""
        stored = vars(trial) | {"hash": _hash([trial.curve, trial.diverged])}
        atomic.write(self._file(trial.setting, trial.seed), json.dumps(stored, default=repr).encode(), durable=False)

    def _file(self, setting: Setting, seed: int) -> Path:
        others = self.depends_on(setting) if callable(self.depends_on) else self.depends_on
        return self.folder / f"{_hash(identity([__version__, self.method, self.metric, others, setting, seed]))}.json"


def _hash(value: Any) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:24]
