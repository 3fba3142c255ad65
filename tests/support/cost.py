"""A pytest plugin: ``--cost N`` prints the test files and tests that take the most processor time, with their child processes."""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterator
from typing import Any

import pytest


class Cost:
    """Processor time does not depend on the load. That of the ``ranks`` fixture counts for the last test of a file."""

    def __init__(self, rows: int) -> None:
        self.rows = rows
        self.tests: Counter[str] = Counter()
        self._before = 0.0

    def pytest_runtest_logstart(self) -> None:
        self._before = sum(os.times()[:4])

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, call: pytest.CallInfo) -> Iterator[None]:
        report = yield
        if call.when == "teardown":
            report.processor_seconds = sum(os.times()[:4]) - self._before  # reports travel from parallel workers
        return report

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        self.tests[report.nodeid.partition("[")[0]] += getattr(report, "processor_seconds", 0.0)

    def pytest_terminal_summary(self, terminalreporter: Any) -> None:
        files: Counter[str] = Counter()
        for name, seconds in self.tests.items():
            files[name.partition("::")[0]] += seconds
        terminalreporter.section(f"processor seconds: {sum(files.values()):.0f} in all")
        for name, seconds in [*files.most_common(self.rows), *self.tests.most_common(self.rows)]:
            terminalreporter.line(f"{seconds:7.1f}  {name}")
