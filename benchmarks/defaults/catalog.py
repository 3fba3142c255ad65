"""The benchmarks that report a loss of ``slow_link``."""

from __future__ import annotations

import json
from typing import NamedTuple

from benchmarks import tables
from benchmarks.support import whole_runs


class Benchmark(NamedTuple):
    """A program that writes its results to ``docs/_data/results``.

    Attributes:
        command: What follows ``python -m``; ``{data}`` stands for the folder of the data.
        cache: The file of results, if the program does not repeat the runs that it holds.
        word: A part of the names of the runs in that file that depend on the default. The empty text selects all.
        queue: The queues run side by side, each in order. ``None`` is for wall times: these run last, one at a time.
    """

    command: str
    cache: str | None = None
    word: str = ""
    queue: int | None = 0

    def forget(self) -> None:
        """Delete the runs of the default from the cache. Those of the baselines stay, since they take longest."""
        if self.cache is None:
            return
        path = tables.RESULTS / f"{self.cache}.json"
        kept = json.loads(path.read_text(), object_hook=self._without_default)
        path.unlink()
        whole_runs.keep(path, kept)

    def _without_default(self, entries: dict[str, object]) -> dict[str, object]:
        return {name: value for name, value in entries.items() if self.word not in name}


BENCHMARKS = {
    "second_machine": Benchmark("benchmarks.second_machine", "second_machine", "slow_link"),
    "ablation": Benchmark("benchmarks.second_machine.ablation", "rule_ablation"),
    "same_loss": Benchmark("benchmarks.same_loss", "same_loss", "slow_link"),
    "hosted": Benchmark("benchmarks.hosted.loss", "unequal_machines", queue=1),
    "machines": Benchmark("benchmarks.hosted.machines", "machines", "host", queue=1),
    "payoff": Benchmark("benchmarks.hosted.payoff", queue=1),
    "outages": Benchmark("benchmarks.hosted.compact_loss {data}/tinyshakespeare/input.txt", queue=1),
    "classes": Benchmark("benchmarks.recipes.different_classes", queue=1),
    "different_data": Benchmark("benchmarks.hosted.different_data", "different_data", "slow_link", queue=1),
    "planner": Benchmark("benchmarks.strategies.planned.choice --recipes llm", "planned", "slow_link", queue=1),
    "headline": Benchmark("benchmarks.headline --repeats 1", queue=None),
    "readme_job": Benchmark("benchmarks.hosted.finetune", queue=None),
}
