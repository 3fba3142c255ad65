"""The manual's losses are those of today's default."""

import json
import re

import pytest

from benchmarks import tables
from benchmarks.defaults import __main__ as command
from benchmarks.defaults import fingerprint
from benchmarks.defaults.catalog import BENCHMARKS, Benchmark
from lightning_dopt.outer import BoundedNesterov, bounded


@pytest.mark.slow
def test_the_tables_were_measured_with_the_present_default():
    record = tables.stored("defaults")
    changed = fingerprint.differences(record["fingerprint"], fingerprint.take())
    assert not changed, "the default of slow_link has changed; run `make tables`"
    assert record["benchmarks"] == dict.fromkeys(BENCHMARKS, command.MEASURED), "let `make tables` finish"


@pytest.mark.slow
def test_a_change_of_the_code_is_noticed(monkeypatch):
    monkeypatch.setattr(BoundedNesterov, "takes_own_steps", lambda *_: False)
    changed = fingerprint.differences(tables.stored("defaults")["fingerprint"], fingerprint.take())
    assert "long rounds in one bit, layer" in changed
    assert "short rounds, layer" not in changed


@pytest.mark.slow
def test_a_change_of_the_orthogonalized_share_is_noticed(monkeypatch):
    monkeypatch.setattr(bounded, "FAR", 2 * bounded.FAR)
    changed = fingerprint.differences(tables.stored("defaults")["fingerprint"], fingerprint.take())
    assert "a fine-tune, layer" in changed


def test_the_command_covers_the_tables_that_name_the_default_and_a_loss():
    programs = {benchmark.command.split()[0] for benchmark in BENCHMARKS.values()}
    drawn = [found[0] for page in tables.pages() for found in tables.MARKED.finditer(page.read_text())]
    of_default = [
        table
        for table in drawn
        if re.search('`"?(slow_link|fast_gossip)', table) and re.search("loss|against DDP", table)
    ]
    assert of_default
    assert {re.search(r"python -m ([\w.]+)", table)[1] for table in of_default} <= programs


def test_only_the_changelog_names_the_earlier_rule():
    naming = [page.name for page in tables.pages() if "ScaledNesterov" in page.read_text()]
    assert naming == ["CHANGELOG.md"]


def test_the_command_keeps_baselines_and_continues_after_a_failure(tmp_path, monkeypatch):
    monkeypatch.setattr(tables, "RESULTS", tmp_path)
    monkeypatch.setattr(fingerprint, "take", lambda: {"lr": "0.5"})
    monkeypatch.setattr(command, "BENCHMARKS", {"a": Benchmark("a"), "b": Benchmark("b", "runs", ("slow_link",))})
    record = {"fingerprint": {"lr": "0.7"}, "benchmarks": dict.fromkeys("ab", command.MEASURED)}
    (tmp_path / "defaults.json").write_text(json.dumps(record))
    (tmp_path / "runs.json").write_text('{"ddp": 1, "slow_link": 2}')
    calls = []

    def call(words, env):
        calls.append((words[-1], tables.stored("runs")))
        fails = len(calls) == 2
        if fails:
            (tmp_path / "runs.json").write_text('{"ddp": 1, "slow_link": 3}')
        return int(fails)

    monkeypatch.setattr(command.subprocess, "call", call)
    with pytest.raises(SystemExit, match="b has failed"):
        command.measure([])
    command.measure([])
    assert calls[1:] == [("b", {"ddp": 1}), ("b", {"ddp": 1, "slow_link": 3})]
    assert tables.stored("defaults") == record | {"fingerprint": {"lr": "0.5"}}
