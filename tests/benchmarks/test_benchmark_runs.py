"""Benchmarks keep the results of long trainings, and time methods in turns."""

from __future__ import annotations

import math
from pathlib import Path

import pytest

from benchmarks import host_time
from benchmarks.support.runs import Result, Runs


def test_only_what_is_missing_is_trained(tmp_path: Path) -> None:
    trained = []

    def train(lr: int, seed: int) -> Result:
        trained.append((lr, seed))
        return {"loss": math.nan if lr == 9 else lr + seed}

    path = tmp_path / "results.json"
    other = Runs(path, {"steps": 5})
    assert Runs(path, {"steps": 5}).tuned("a", [9, 1, 2], 1, train).setting == 1
    other.result("b", dict)  # as a second process would
    assert str(Runs(path, {"steps": 5}).tuned("a", [9, 1, 2], 3, train)) == "2.000 ± 1.000"
    assert trained == [(9, 0), (1, 0), (2, 0), (1, 1), (1, 2)]
    with pytest.raises(SystemExit, match="has steps=5, not 6"):
        Runs(path, {"steps": 6})


@pytest.mark.slow
def test_host_time_compares_methods_in_turns() -> None:
    times = host_time.one_round(["single", "local"], 2)
    assert [len(turns) for turns in times.values()] == [2, 2]
    assert all(seconds > 0 for turns in times.values() for seconds in turns)
    rounds = [{"a": [2.0, 9.0, 6.0], "b": [1.0, 1.0, 2.0]}, {"a": [1.0], "b": [2.0]}]
    assert host_time.ratios(rounds, "a", "b") == [3.0, 0.5]
