"""Validations and checkpoints take the best model that costs a small share of the training."""

from types import SimpleNamespace

import pytest

from lightning_dopt import Link
from lightning_dopt.engine.mean_choice import Mean, MeanChoice
from lightning_dopt.sync.ladder import FRAGMENTS, IntervalTimes

VIRTUAL = SimpleNamespace(world=SimpleNamespace(clock="virtual", step=0, now=0.0))


def behind(mean_seconds, replicas=2):
    """A model of a million weights with steps of a second."""
    times = IntervalTimes(mean_seconds / 32 / FRAGMENTS, 1.0, 0.0)
    fitter = SimpleNamespace(ladder=SimpleNamespace(recent=[times]), rung=SimpleNamespace(interval=2))
    return MeanChoice(10**6, replicas, fitter, VIRTUAL)


def without_fitter(mean_seconds):
    choice = MeanChoice(10**6, 2, None, VIRTUAL)
    choice.expect(Link(mbit=32 / mean_seconds), 1.0)
    return choice


@pytest.mark.parametrize(
    ("mean_seconds", "steps", "expected"),
    [
        (0.4, 1, Mean.EXACT),
        (16, 400, Mean.EXACT),
        (16, 300, Mean.COMPRESSED),
        (16, 40, Mean.COMPRESSED),
        (16, 30, Mean.SHARED),
        (0.6, 1, Mean.SHARED),
    ],
)
def test_the_mean_is_judged_against_the_steps_between_two(mean_seconds, steps, expected):
    choice = behind(mean_seconds)
    assert [choice.choose(k * steps) for k in (1, 1, 2, 3)] == [expected] * 4
    assert without_fitter(mean_seconds).choose(steps) == expected


def test_a_checkpoint_just_before_a_validation_does_not_decide_for_it():
    choice = behind(16)
    assert {choice.choose(step) for step in (99, 100, 199, 200)} == {Mean.COMPRESSED}


def test_a_run_leaves_the_shared_model_only_if_the_mean_has_become_far_cheaper():
    choice = behind(16)
    assert [choice.choose(step) for step in (1, 80, 400)] == [Mean.SHARED, Mean.SHARED, Mean.COMPRESSED]


def test_a_process_that_is_about_to_be_killed_takes_no_long_mean():
    assert [behind(seconds).choose(10**5, hurried=True) for seconds in (9, 50, 200)] == list(Mean)


def test_a_resumed_run_counts_its_earlier_means():
    whole, resumed, state = behind(16), behind(16), {"step": 390}
    for step in range(10, 400, 10):
        whole.choose(step)
    whole.save(state)
    resumed.load(state)
    assert resumed.choose(400) == whole.choose(400) == Mean.SHARED != behind(16).choose(400)


def test_validations_take_a_mean_while_the_shared_model_is_stale_and_so_do_checkpoints():
    choice, resumed, state = behind(16), behind(16), {"step": 30}
    assert [choice.choose(step, rounds=rounds) for step, rounds in [(10, 1), (10, 1), (20, 2)]] == [Mean.SHARED] * 3
    assert choice.choose(25) == Mean.SHARED
    assert choice.choose(30, rounds=2) == choice.choose(30) == Mean.COMPRESSED
    choice.save(state)
    resumed.load(state)
    for each in (choice, resumed):
        assert each.choose(35) == Mean.COMPRESSED
        assert each.choose(40, rounds=3) == Mean.COMPRESSED
        assert each.choose(50, rounds=5) == Mean.SHARED


def test_the_first_validation_does_not_score_the_untrained_model():
    assert behind(16).choose(10, rounds=0) == Mean.COMPRESSED
