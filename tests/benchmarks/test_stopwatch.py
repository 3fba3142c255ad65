"""The stopwatch gives each baseline its best setting, and compares only runs with the same seed."""

import pytest

from benchmarks.stopwatch import cells
from benchmarks.stopwatch.cells import FAST, OURS, SLOW, Fit
from benchmarks.stopwatch.fit import ALONE, DDP, HOOK, Method
from benchmarks.stopwatch.jobs import JOBS
from benchmarks.support import whole_runs

JOB = "resnet"


@pytest.fixture(autouse=True)
def results(tmp_path, monkeypatch):
    monkeypatch.setattr(cells, "RESULTS", tmp_path / "stopwatch.json")
    keep(Fit(JOB, Method(ALONE)), loss=1.0, seconds=100)
    keep(Fit(JOB, OURS, SLOW), loss=1.0, seconds=50)


def keep(fit, **figures):
    whole_runs.keep(cells.RESULTS, {fit.key: {name.replace("_", " "): value for name, value in figures.items()}})


@pytest.mark.parametrize(
    ("losses", "best"),
    [({8: 1.0, 2: 1.02}, 2), ({8: 1.0, 2: 1.1}, 8), ({8: 1.1, 32: 1.0}, 32), ({8: 1.1, 32: 1.2}, 8)],
)
def test_the_hook_gets_the_lowest_rank_that_is_as_good_or_else_its_lowest_loss(losses, best):
    tried = []
    for fit in cells.search(JOB, HOOK):
        tried.append(fit.method.setting)
        keep(fit, loss=losses[fit.method.setting])
    assert tried == list(losses)
    assert cells.best(JOB, HOOK) == Method(HOOK, best)


def test_a_ratio_leaves_out_a_seed_that_only_one_method_has():
    keep(Fit(JOB, OURS, SLOW, seed=2), seconds=500)
    assert cells.ratio(JOB, "seconds", Method(ALONE), OURS) == 2


def test_ddp_on_the_slow_link_is_extended_from_its_fastest_step():
    method = Method(DDP, 2)
    keep(Fit(JOB, method, FAST), seconds=100, start=2, in_batches=90, loss=1.1)
    keep(Fit(JOB, method, SLOW), seconds=60, start=10, fastest_step=8)
    result = cells.results(JOB, method, SLOW)[1]
    assert result["seconds"] == 10 + 8 * JOBS[JOB].steps / 2 + 8
    assert result["loss"] == 1.1
