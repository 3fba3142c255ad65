"""``make gpu``: passes without a GPU in small, keeps each row, and its page says what was measured."""

from __future__ import annotations

import json
import math
import sys
import time

import psutil
import pytest

from benchmarks.gpu import main_job
from benchmarks.gpu.page import PAGE, RESULTS, page
from benchmarks.gpu.part import Part
from benchmarks.stopwatch import machines
from benchmarks.stopwatch.pretraining import Run
from tests.support import device_tools


def measured(folder, device, part, *rows):
    """A fork of this process would not do: its autograd has counted the devices before the stand-in for a GPU exists."""
    command = [sys.executable, "-m", "benchmarks.gpu", "--device", device, "--folder", ".", "--parts", part]
    with machines.started([*command, "--rows", *rows], folder) as process:
        process.wait(time.monotonic() + 580)
    found = {row["row"]: row for row in json.loads((folder / "results.json").read_text())[part]}
    assert {name: row["error"] for name, row in found.items()} == dict.fromkeys(rows, "")
    return found


@pytest.fixture
def folder(tmp_path):
    (tmp_path / "results.json").write_text("{}")
    return tmp_path


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("device", ["cpu", pytest.param(device_tools.DEVICE, marks=device_tools.MARKS)])
@pytest.mark.parametrize(
    ("part", "row", "figure"),
    [
        ("time", "the limit", "late step"),
        ("cases", "diloco", "ranks"),
        ("advised", "slow_link", "most launches in a step"),
        ("codecs", "Int8()", "equal bytes"),
    ],
)
def test_a_row_of_each_part_passes_in_small(tmp_path, device, part, row, figure):
    assert measured(tmp_path, device, part, row)[row][figure] > 0


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("device", ["cpu", pytest.param(device_tools.DEVICE, marks=device_tools.MARKS)])
def test_the_cost_of_a_round_is_measured_in_small(tmp_path, device):
    row = "a round of 32 steps in 1 bit"
    # It is the difference of two times, so other load decides its sign.
    assert math.isfinite(measured(tmp_path, device, "cost", row)[row]["ms"])


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_two_machines_come_near_the_loss_of_one(tmp_path):
    rows = "one machine, AdamW at 0.004", "2 machines, 8 steps in 4 bits, AdamW at 0.004"
    one, two = (measured(tmp_path, "cpu", "loss", *rows[:count])[rows[count - 1]]["loss"] for count in (1, 2))
    assert one < 6  # an untrained model has 6.24
    assert two == pytest.approx(one, rel=0.05)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_the_commands_of_the_readme_pass_in_small(tmp_path):
    pytest.importorskip("peft")
    measured(tmp_path, "cpu", "cases", "dopt host, join and export", "dopt fit")


def test_a_failed_row_costs_no_other_and_only_it_runs_again(folder):
    def fail(_):
        assert json.loads((folder / "results.json").read_text())["cost"] == [{"row": "a", "error": "", "ms": 1}]
        raise RuntimeError("a traceback\nits cause")

    first = Part("cost", "cpu", folder)
    for name, work in {"a": lambda _: {"ms": 1}, "b": fail, "c": lambda _: {"ms": 3}}.items():
        first.measure(name, work, 10)
    assert [row["error"] for row in first.rows.values()] == ["", "its cause", ""]
    second = Part("cost", "cpu", folder)
    for name in "abc":
        second.measure(name, lambda _: {"ms": 2}, 10)
    assert [row["ms"] for row in second.rows.values()] == [1, 2, 3]


def test_a_part_without_time_begins_no_row(folder):
    part = Part("cost", "cpu", folder, seconds=1)
    part.measure("a", pytest.fail, 10)
    assert (part.postponed, part.rows) == (["a"], {})


@pytest.mark.slow
def test_a_program_that_hangs_ends_with_its_children(tmp_path):
    with machines.started(["sh", "-c", "sleep 1000 & wait"], tmp_path) as process:
        while not (children := psutil.Process(process.popen.pid).children()):
            time.sleep(0.01)
        with pytest.raises(RuntimeError, match="no end in time"):
            process.wait(time.monotonic())
    while children[0].is_running() and children[0].status() != psutil.STATUS_ZOMBIE:
        time.sleep(0.01)
    assert process.popen.returncode < 0


def test_without_links_each_method_runs_once_on_loopback(folder, monkeypatch):
    links = []
    monkeypatch.setattr(main_job.slow, "missing", lambda _: "tc is missing")
    monkeypatch.setattr(Run, "measure", lambda _, seconds, link=None: links.append(link) or {"late step": 1})
    part = Part("time", "cpu", folder)
    main_job.times(part)
    methods = ["slow_link", "PowerSGD hook of rank 8", "DDP in bf16", "adaptive_ddp"]
    assert list(part.rows) == ["the limit", *(f"{method}, loopback" for method in methods), "one machine"]
    assert set(links) == {None}


def test_several_machines_get_the_best_rate_of_one(folder, monkeypatch):
    (folder / "corpus.npz").touch()
    monkeypatch.setattr(Run, "measure", lambda run, seconds: {"loss": 1 + abs(run.rate - 1e-3)})
    part = Part("loss", "cpu", folder)
    main_job.losses(part)
    assert {name.rpartition(" ")[2] for name in part.rows if "machines" in name} == {"0.001"}


def test_the_page_says_what_was_measured() -> None:
    assert PAGE.read_text() == page(json.loads(RESULTS.read_text()))


def test_a_page_with_numbers() -> None:
    def rows(figure, values):
        return [{"row": name, "error": "", figure: value} for name, value in values.items()]

    losses = {"one machine, AdamW at 1": 2.5, "one machine, AdamW at 2": 2.0, "one machine, Muon at 2": 1.0}
    losses |= {
        "one machine, ours, AdamW at 2": 1.9,
        "2 machines, ours, AdamW at 2": 2.1,
        "2 machines, ours, Muon at 2": 1.1,
    }
    found = {
        "codecs": [*rows("encode", {"Int8()": 1.23456}), {"row": "Sign()", "error": "bad"}],
        "cases": [*rows("GPUs", {"gossip": "one each"}), {"row": "dion", "error": "died"}],
        "time": rows("late step", {"the limit": 0.2, "slow_link": 0.25}),
        "loss": rows("loss", losses),
    }
    text = page({"device": "A card", "torch": "2"} | found)
    assert "| Int8() | 1.235 |  |" in text
    assert "| Sign() |  | bad |" in text
    assert '**1 of 2 cases passed.** The case "dion" failed with `died`.' in text
    assert "| slow_link | 0.250 s | 1.25 |" in text
    assert "| 2 machines, ours, AdamW at 2 | 2.1 | +5.0 % |" in text
    assert "| 2 machines, ours, Muon at 2 | 1.1 | +10.0 % |" in text
