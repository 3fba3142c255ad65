"""``dopt status`` follows the steps of machines, whatever their threads and clocks do."""

import json
import time
from types import SimpleNamespace

import pytest
from lightning.pytorch.callbacks import LambdaCallback

from lightning_dopt.strategies.machine.features import reporter
from lightning_dopt_command import readings
from lightning_dopt_command.overview.commands import command
from lightning_dopt_command.overview.facts import overview_of
from lightning_dopt_command.readings import Idleness, Reading
from lightning_dopt_command.store.host.invitation import VARIABLE
from tests.support.hosted_commands import until
from tests.support.trainer_tools import Regressor, regression, trainer


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [-7200, 7200])
def test_status_names_a_machine_with_a_stuck_step_and_a_wrong_clock(invitation, tmp_path, monkeypatch, ahead):
    variables = {"DOPT_DIR": tmp_path, "DOPT_STORE": invitation.url, "DOPT_SITE": "pc", VARIABLE: invitation.word}
    for name, value in variables.items():
        monkeypatch.setenv(name, str(value))
    monkeypatch.setattr(readings, "EVERY", 0.1)
    monkeypatch.setattr(readings, "HUNG_AFTER", 0.3)
    monkeypatch.setattr(readings, "_MISSED", 6000)
    clock = SimpleNamespace(**vars(time))
    monkeypatch.setattr(reporter, "time", clock)

    def hang(fitting, *_):
        if fitting.global_step == 5:
            clock.time = lambda: time.time() + ahead
            until(lambda: "since step 5." in command("status", [invitation.word]).partition("pc seems hung")[2])

    callback = LambdaCallback(on_train_batch_start=hang)
    trainer("slow_link", 1, max_steps=8, callbacks=[callback]).fit(Regressor(), regression())
    facts = json.loads(command("status", [invitation.word, "--json"]))
    assert (facts["state"], facts["notes"]) == ("finished", [])
    assert max(facts["seconds"], facts["machines"][0]["heard_seconds_ago"]) < 1000


@pytest.mark.parametrize(
    ("earlier", "waits", "validates", "is_hung"),
    [(0, False, False, True), (100, False, False, False), (0, True, False, False), (0, False, True, False)],
)
def test_a_usual_pause_a_wait_and_a_validation_are_no_hang(earlier, waits, validates, is_hung):
    idleness = Idleness()
    idleness.observe(earlier, 0, False, True)
    idleness.observe(5, 1, False, False)
    idleness.observe(300, 1, waits, validates)
    assert idleness.is_hung == is_hung


@pytest.mark.parametrize(("state", "of_run"), [("hung", ("finished", 100)), ("training", ("training", 20))])
def test_a_finished_machine_is_not_blamed_for_the_one_that_is_left(state, of_run):
    work = {"seconds": 20.0, "samples": 100.0, "waited": 0.0}
    found = [Reading("host", "a"), Reading("host", "a", 20.0, state="finished", step=100, **work)]
    found += [Reading("home", "b"), Reading("home", "b", 90.0, state=state, step=20, **work)]
    run = overview_of("run", found, now=91.0)
    assert (run.state, run.step) == of_run
    assert "host is away" not in run.held_back_by
