"""The stopwatch gives each baseline its best setting, and compares only runs with the same seed."""

import json
import logging
import sys
from functools import partial

import pytest
import torch

from benchmarks.fine_tuning.models import Data
from benchmarks.stopwatch import cells, fit, forecast, jobs, machines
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


def keep(run, **figures):
    whole_runs.keep(cells.RESULTS, {run.key: {name.replace("_", " "): value for name, value in figures.items()}})


@pytest.mark.parametrize(
    ("losses", "best"),
    [({8: 1.0, 2: 1.02}, 2), ({8: 1.0, 2: 1.1}, 8), ({8: 1.1, 32: 1.0}, 32), ({8: 1.1, 32: 1.2}, 8)],
)
def test_the_hook_gets_the_lowest_rank_that_is_as_good_or_else_its_lowest_loss(losses, best):
    tried = []
    for run in cells.search(JOB, HOOK):
        tried.append(run.method.setting)
        keep(run, loss=losses[run.method.setting])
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


class Tiny(torch.nn.Linear):
    def forward(self, samples):
        return super().forward(torch.stack(samples)), torch.zeros(len(samples), dtype=torch.long)


@pytest.mark.slow
def test_one_command_keeps_the_forecast_of_a_trial_beside_the_times(tmp_path, monkeypatch, request):
    def run(module, words, count, link):
        if words[1] == fit.LIMIT:
            return {"seconds": 50}
        if words[1] != fit.TRIAL:
            return {"seconds": 100 if (count, link) == (1, None) else 80}
        monkeypatch.setattr(sys, "argv", [module, *words, f"--json={tmp_path}/result.json"])
        fit.main()
        return json.loads((tmp_path / "result.json").read_text())

    samples = list(torch.ones(48, 4))
    tiny = jobs.Job("tiny", lambda: Tiny(4, 2), lambda: Data(samples, samples), 1e-3, batch_size=4, batches=12)
    monkeypatch.setitem(jobs.ALL_JOBS, JOB, tiny)
    monkeypatch.setattr(machines, "run", run)
    monkeypatch.setattr(forecast, "RESULTS", tmp_path / "forecast.json")
    monkeypatch.setattr(sys, "argv", ["forecast", JOB])
    # Other tests silence Lightning.
    logger = logging.getLogger("lightning.pytorch")
    request.addfinalizer(partial(logger.setLevel, logger.level))
    logger.setLevel(logging.INFO)
    forecast.main()
    results = whole_runs.read(forecast.RESULTS)
    assert len(results) == 3
    assert all("--parameters 10 --steps 12 --validate_every 12 " in result["command"] for result in results.values())
    ((title, _, measured, _, limit, _),) = forecast.errors().rows
    assert (title, measured, limit) == ("tiny", "1.25 (3)", "2.00")


@pytest.mark.slow
def test_a_shared_host_is_no_error_given_the_limit(tmp_path, monkeypatch):
    monkeypatch.setattr(forecast, "RESULTS", tmp_path / "forecast.json")
    command = "dopt simulate slow_link -n 2 --parameters 1000 --batch_seconds 10"
    whole_runs.keep(forecast.RESULTS, {f"{JOB}, 1": {"command": command, "one": 1200, "limit": 900, "two": 903}})
    ((*_, error, _, given_the_limit),) = forecast.errors().rows
    assert float(error[:-1]) == pytest.approx(50, abs=1)
    assert float(given_the_limit[:-1]) == pytest.approx(0, abs=1)
