"""The benchmarks of hosted runs count the steps that a model contains, and play faults on real processes."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from benchmarks.hosted import peers, runs, speed
from benchmarks.hosted.methods import Hosted
from benchmarks.hosted.network import Link
from benchmarks.hosted.records import Model, Record, Step, read_steps
from benchmarks.hosted.scripts import job
from lightning_dopt.compress import Sign
from lightning_dopt_command import slow
from tests.support import tools


def steps(*newest: int | None) -> list[Step]:
    """One step a second, from second 0 on."""
    return [Step(float(second), 0, number) for second, number in enumerate(newest)]


@pytest.mark.slow
def test_a_model_tells_which_steps_it_contains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)

    def train(model: job.Job) -> None:
        optimizer = model.optimizer()
        optimizer.zero_grad()
        model().backward()
        optimizer.step()

    model = job.Job(machine=1, seconds=0.0)
    train(model)
    checkpoint = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    train(model)
    restarted = job.Job(machine=1, seconds=0.0)
    restarted.load_state_dict(checkpoint)
    train(restarted)
    restarted.finish()
    assert len(read_steps(tmp_path)) == 3
    assert json.loads(Path("model").read_text())["steps"] == [[], [0, 2]]
    assert speed.BATCH == job.BATCH


@pytest.mark.slow
def test_signs_neither_add_nor_hide_marks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    model = job.Job(machine=0, seconds=0.0)
    for _ in range(16):
        model().backward()
    model.optimizer().step()
    marks = model.marks[0].detach()
    marks.copy_(Sign(512).roundtrip(marks))
    assert marks[100] != 0
    model.finish()
    assert json.loads(Path("model").read_text())["steps"] == [list(range(16)), []]


def test_a_step_is_kept_only_if_the_final_model_has_it() -> None:
    model = Model([0.0], [[0, 1, 2, 3], [0, 3]])
    record = Record([steps(None, 0, 0, 0), steps(None, 0, 0, 0)], [model, model])
    assert record.taken(1, 1.0, 4.0) == [1, 2, 3]
    assert record.kept(1, 1.0, 4.0) == [3]
    assert record.step_seconds(1, 1.0, 4.0) == 1.0


def test_machines_are_united_when_both_have_newer_work_of_the_other() -> None:
    record = Record([steps(None, 0, 0, 2, 2, 3), steps(None, 0, 0, 0, 1, 2)], [None, None])
    assert record.united(1.5) == 5.0
    assert record.united(2.5) is None
    assert not record.has_false_marks()
    assert Record([steps(None, 2, 2), steps(None, 0, 0)], [None, None]).has_false_marks()


@pytest.mark.parametrize(
    ("other", "outcome"),
    [
        (Model([1.0, 2.0], []), "yes"),
        (Model([1.0, 2.01], []), "no: weights differ by up to 0.01"),
        (None, "no: the second machine did not end"),
    ],
)
def test_one_model_needs_two_equal_ends(other: Model | None, outcome: str) -> None:
    assert Record([], [Model([1.0, 2.0], []), other]).outcome() == outcome


def test_a_dead_machine_has_no_possible_steps() -> None:
    assert peers.possible_steps(0.0, 30.0) == pytest.approx(150 + 50)
    assert peers.possible_steps(peers.KILL, peers.RETURN) == pytest.approx(150)


def test_a_method_that_did_not_run_has_its_reason_and_no_figures() -> None:
    result = {"failure": "no contact", "nat": True, "version": "torch 2", "hardware": "2 cores"}
    (row,) = peers.tables_of({"ddp": result})["whole"].rows
    assert row == ["DDP and torchrun", "behind NAT", None, None, None, None, "did not run: no contact"]


@pytest.mark.slow
def test_a_hosted_run_is_played_through_a_kill_and_a_return(tmp_path: Path) -> None:
    if reason := slow.missing(ms=1):
        tools.missing(reason)
    run = runs.Run(Hosted, Link(round_trip_ms=10, nat=True), (0.1, 0.1), 1.0, {0.0: "kill", 0.5: "return"})
    record = runs.play(run, tmp_path / "run")
    assert record.outcome() == "yes"
    assert (tmp_path / "run" / "machine1" / "log").read_text().count("joins at step") == 2
    assert record.kept(1, 0.5, float("inf"))
