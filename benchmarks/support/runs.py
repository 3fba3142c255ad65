"""Results of long trainings in a JSON file: a benchmark continues after an interruption, and prints its table again."""

from __future__ import annotations

import json
import math
import statistics
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from filelock import FileLock

Result = dict[str, Any]
"""The numbers of one training; ``"loss"`` is among them."""


@dataclass(frozen=True)
class Tuned:
    """The best setting of a method, and its results by seed."""

    setting: Any
    results: list[Result]

    @property
    def loss(self) -> float:
        """The mean over the seeds."""
        return float(statistics.mean(result["loss"] for result in self.results))

    def __str__(self) -> str:
        """The mean loss and its standard deviation."""
        if len(self.results) == 1 or not math.isfinite(self.loss):
            return f"{self.loss:.3f}"
        return f"{self.loss:.3f} ± {statistics.stdev(result['loss'] for result in self.results):.3f}"


class Runs:
    """Trains what a file does not have yet. Several processes may share the file.

    Args:
        path: The file; ``None`` keeps nothing.
        options: Everything else that results depend on.

    Raises:
        SystemExit: the file has results of other options.
    """

    def __init__(self, path: Path | None, options: Mapping[str, Any]) -> None:
        self.path, self.options = path, dict(options)
        self._results = self._read()

    def result(self, name: str, measure: Callable[..., Result], *arguments: Any) -> Result:
        """Return the result with this name; call ``measure(*arguments)`` if there is none."""
        if name not in self._results:
            self._results[name] = measure(*arguments)
            self._write()
        return self._results[name]

    def tuned(self, method: str, settings: Sequence[Any], seeds: int, train: Callable[[Any, int], Result]) -> Tuned:
        """Choose a setting by the loss of seed 0, then call ``train(setting, seed)`` with the other seeds."""

        def run(setting: Any, seed: int) -> Result:
            name = f"{method}, {setting}, seed {seed}"
            result = self.result(name, train, setting, seed)
            print(f"  {name}: {result['loss']:.4f}", flush=True)
            return result

        tried = [Tuned(setting, [run(setting, 0)]) for setting in settings]
        best = min(tried, key=lambda one: math.inf if math.isnan(one.loss) else one.loss)
        return Tuned(best.setting, best.results + [run(best.setting, seed) for seed in range(1, seeds)])

    def _read(self) -> dict[str, Result]:
        if self.path is None or not self.path.exists():
            return {}
        results: dict[str, Result] = json.loads(self.path.read_text())
        saved = results.pop("options")
        for option, value in self.options.items():
            if saved.get(option) != value:
                raise SystemExit(f"--json {self.path}: has {option}={saved.get(option)}, not {value}; use another file")
        return results

    def _write(self) -> None:
        if self.path is None:
            return
        with FileLock(f"{self.path}.lock"):
            self._results = self._read() | self._results
            entries = [("options", self.options), *sorted(self._results.items())]
            lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(value)}" for name, value in entries)
            new = Path(f"{self.path}.new")
            new.write_text(f"{{\n{lines}\n}}\n")
            new.replace(self.path)
