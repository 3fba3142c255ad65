"""A hosted run turns away only a newcomer: before it has contributed, or after a leak. ``JoiningScript.run`` asserts this."""

import pytest

from tests.support.full import drawn_seeds
from tests.support.hosted_scripts import findings
from tests.support.joining_scripts import JoiningScript

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("script", "cause"),
    [
        (JoiningScript(rate="by hand", step=8), "sets its learning rate itself"),
        (JoiningScript(rate="by hand", split="guest has more", step=8), "sets its learning rate itself"),
        (JoiningScript(metric="exact", split="other order", sanity_steps=2), "the metric 'auroc'"),
    ],
    ids=["a shorter run", "a longer run", "metric"],
)
def test_a_newcomer_that_would_spoil_the_run_is_turned_away(tmp_path, script, cause):
    _, newcomer = script.run(tmp_path)
    assert newcomer.status == 1
    assert cause in newcomer.said.rpartition("RefusalError")[2]


@pytest.mark.parametrize(
    ("script", "kind"),
    [
        (JoiningScript(gather="to log"), "gather"),
        (JoiningScript(gather="in the loss", event="start together"), "gather"),
        (JoiningScript(gather="from epoch 2", step=4), "gather"),
        (JoiningScript(gather="from epoch 2", event="guest crashes", step=26), "gather"),
    ],
    ids=["to log", "in the loss", "gather", "after a restart"],
)
def test_other_findings_end_no_machine(tmp_path, script, kind):
    for outcome in script.run(tmp_path):
        assert outcome.status == 0
        assert kind in findings(outcome)


@pytest.mark.parametrize(
    "script",
    [
        JoiningScript(split="other order"),
        JoiningScript(split="host has all"),
        JoiningScript(split="later export"),
        JoiningScript(split="other order", event="start together"),
        JoiningScript(split="host has all", event="join and crash", step=4),
    ],
    ids=[
        "leaks of both",
        "the host trains on the newcomer's rows",
        "a later export",
        "start together",
        "after a restart",
    ],
)
def test_a_leak_ends_the_later_machine_only(tmp_path, script):
    host, later = script.run(tmp_path)
    assert "validation" in findings(host)
    assert later.status == 1
    assert "of the validation samples" in later.said.rpartition("RefusalError")[2]


@pytest.mark.parametrize("mean", ["at the end", "at the next start"])
@pytest.mark.parametrize(
    "event",
    [
        {"event": "join", "step": 40},
        {"event": "join", "step": 18},
        {"event": "host crashes", "step": 40, "saves_every": 1000},
        {"event": "host crashes", "step": 36, "saves_every": 1},
    ],
    ids=["join", "join as an epoch ends", "restart from the start", "restart as an epoch ends"],
)
def test_a_mean_over_the_epoch_keeps_no_machine_out_and_no_layer_frozen(tmp_path, mean, event):
    for outcome in JoiningScript(mean=mean, thaw="after the mean", **event).run(tmp_path):
        assert outcome.status == 0
        assert outcome.result["is_thawed"]


@pytest.mark.parametrize("seed", drawn_seeds(3))
def test_no_join_or_restart_of_a_drawn_script_ends_a_healthy_machine(tmp_path, seed):
    JoiningScript.drawn(seed).run(tmp_path)
