"""Splits the suite by measured cost: ``--part quick`` is ``make test``, and ``--part rest`` is every other case."""

from __future__ import annotations

import json
import re
from collections import Counter
from functools import cache
from pathlib import Path

import pytest

COSTS = Path(__file__).parents[1] / "costs.json"
"""Seconds of the cases that take :data:`CHEAP` or more. ``make costs`` writes it."""
CHEAP = 0.1
UNMEASURED = 2.0
"""The seconds that are assumed for a new case that starts ranks."""
PARTS = ("quick", "rest")

ESSENTIAL = (
    r"releases/test_(releases|sites)\.py::",
    r"contracts/test_strategies\.py::test_it_works_as_with_ddp_or_is_refused\[exact_resume-",
    r"strategies/test_slow_link\.py::test_(in_a_trainer_next_to_ddp|a_trainer_says_what_it_takes)",
    r"recipes/test_finetune_llm\.py::test_sigterm_saves_and_the_same_run_continues_bit_for_bit\[slow_link",
    r"recipes/test_hosted_recipes\.py::test_two_machines_end_with_one_model\[chats",
)
"""Cases that are quick whatever they cost: frozen checkpoints, a fit and resume of each family, the main job in small, and a
hosted run with the real launchers."""


@cache
def costs() -> dict[str, float]:
    return json.loads(COSTS.read_text()) if COSTS.exists() else {}


def part_of(item: pytest.Item) -> str:
    """A case that was never measured is quick, unless it starts ranks or says that it is slow."""
    if any(re.match(f"tests/{pattern}", item.nodeid) for pattern in ESSENTIAL):
        return "quick"
    marked = any(item.get_closest_marker(name) for name in ("trainer", "slow", "flaky", "pretrained"))
    return "rest" if marked or "ranks" in item.fixturenames or item.nodeid in costs() else "quick"


def select(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Keep the cases of the chosen part, the longest files first: a worker that got one last would keep all others waiting."""
    part = config.getoption("part")
    if part is not None:
        config.hook.pytest_deselected(items=[item for item in items if part_of(item) != part])
        items[:] = [item for item in items if part_of(item) == part]
    seconds: Counter[Path] = Counter()
    for item in items:
        seconds[item.path] += costs().get(item.nodeid, UNMEASURED if part_of(item) == "rest" else 0.0)
    items.sort(key=lambda item: (-seconds[item.path], str(item.path)))


class Writer:
    """A plugin that writes :data:`COSTS` after a whole run. Seconds are those of the clock, since waiting counts, too."""

    def __init__(self) -> None:
        self.seconds: Counter[str] = Counter()

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.seconds[report.nodeid] += report.duration

    def pytest_sessionfinish(self) -> None:
        costly = {name: round(seconds, 1) for name, seconds in sorted(self.seconds.items()) if seconds >= CHEAP}
        COSTS.write_text(json.dumps(costly, indent=0) + "\n")
