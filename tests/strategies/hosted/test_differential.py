"""Drawn scripts mean the same in a hosted run as under DDP, or a warning names the cause. ``DRAWS=200`` tries so many."""

from statistics import mean

import pytest
import torch

from tests.support.drawn_scripts import EPOCHS, LR, SIZE, Script
from tests.support.full import drawn_seeds
from tests.support.hosted_scripts import ddp, findings, hosted
from tests.support.virtual_sites import files, records

pytestmark = pytest.mark.slow


def coverage(results):
    """The mean share of one data set that the epochs after the first have read. A late machine has no part in that one."""
    return mean(len({index for each in results for index in each.read[epoch]}) / SIZE for epoch in range(1, EPOCHS))


def passes(results):
    return sum(len(read) for each in results for read in each.read) / SIZE


def course(result):
    """The learning rate at the end of each epoch."""
    return [rates[-1] / LR for rates in result.rates]


def weight_of_second_machine(folder):
    """Its mean weight in the rounds, once it has taken part in one."""
    rounds = [record["counted"] for record in records(files(folder / "objects")) if record["counted"]]
    weights = [sum(offer["weight"] for offer in counted if offer["name"] == "machine1") for counted in rounds]
    return mean(weights[next(index for index, weight in enumerate(weights) if weight) :])


@pytest.mark.parametrize("seed", drawn_seeds(6))
def test_a_drawn_script_means_what_it_means_under_ddp(tmp_path, seed, monkeypatch):
    script = Script.drawn(seed)
    if script.schedule == "by hand":  # a newcomer is turned away if this does not fit the run
        monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")
    print(script)
    expected = [outcome.result for outcome in ddp(script, tmp_path / "ddp")]
    outcomes = hosted(script, tmp_path, slower=script.slower, late=script.late)
    results = [outcome.result for outcome in outcomes]
    warned = findings(outcomes[0])
    assert findings(outcomes[1]) == warned

    # DDP gives each rank a half of its own data in an epoch, and the run all of them.
    if script.data == "own":
        assert all(coverage([ours]) >= coverage([theirs]) for ours, theirs in zip(results, expected, strict=True))
        assert weight_of_second_machine(tmp_path) == pytest.approx(0.5, abs=0.06)
    else:
        assert coverage(results) >= coverage(expected) - 0.07
        # Batches of a sampler that are of different sizes cannot be divided, and a warning says so.
        is_divided = "data" not in warned
        assert is_divided or (script.second_batch != Script.second_batch and script.sampler in ("subclass", "batches"))
        if not is_divided:
            warned -= {"data", "batches"}
        assert not is_divided or passes(results) == pytest.approx(passes(expected), rel=0.1)

    distance = max(abs(ours - theirs) for ours, theirs in zip(course(results[0]), course(expected[0]), strict=True))
    assert warned <= {"schedule"}
    assert distance > 0.05 if warned else distance < 0.2

    torch.testing.assert_close(results[0].state, results[1].state, rtol=0, atol=0, equal_nan=True)
    torch.testing.assert_close(results[0].state["value"], expected[0].state["value"], equal_nan=True)
    assert results[0].loss < expected[0].loss + 0.3  # an untrained model has 4
