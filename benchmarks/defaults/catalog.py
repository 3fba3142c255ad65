"""The benchmarks that report a loss of ``slow_link``, or of its outer step in another method."""

from __future__ import annotations

import json
from typing import NamedTuple

from benchmarks import tables
from benchmarks.support import whole_runs


class Benchmark(NamedTuple):
    """A program that writes its results to ``docs/_data/results``.

    Attributes:
        command: What follows ``python -m``.
        cache: The file of results, if the program does not repeat the runs that it holds.
        words: Parts of the names of the runs in that file that depend on the default. The empty text selects all.
        queue: The queues run side by side, each in order. ``None`` is for wall times: these run last, one at a time.
    """

    command: str
    cache: str | None = None
    words: tuple[str, ...] = ("",)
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
        return {name: value for name, value in entries.items() if not any(word in name for word in self.words)}


_WITH_THE_RULE = ("slow_link", "fast_gossip", "outer step")
BENCHMARKS = {
    "second_machine": Benchmark("benchmarks.second_machine", "second_machine", ("slow_link",)),
    "same_loss": Benchmark("benchmarks.same_loss", "same_loss", _WITH_THE_RULE),
    "gossip_risks": Benchmark("benchmarks.same_loss.gossip_risks", "gossip_risks", _WITH_THE_RULE),
    "widths": Benchmark("benchmarks.fine_tuning.widths", "widths", _WITH_THE_RULE),
    "blocks": Benchmark("benchmarks.fine_tuning.blocks", "blocks", _WITH_THE_RULE),
    "fine_tuning": Benchmark("benchmarks.fine_tuning", "fine_tuning", (*_WITH_THE_RULE, "rounds"), queue=1),
    "same_job": Benchmark("benchmarks.fine_tuning.same_job", "same_job", _WITH_THE_RULE, queue=1),
    "payoff": Benchmark("benchmarks.hosted.payoff", queue=1),
    "different_data": Benchmark("benchmarks.hosted.different_data", "different_data", ("slow_link",), queue=1),
    "stopwatch": Benchmark("benchmarks.stopwatch", "stopwatch", _WITH_THE_RULE, queue=None),
}
