"""The weights of data sets and the lead of a fast machine; on the virtual clock."""

from dataclasses import replace

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.sites import closing, data_sets
from lightning_dopt_command.hosted.options import parse_join
from lightning_dopt_command.store.log import Offer
from tests.support.virtual_host import have_one_model, hosted_run, small, train_at_host
from tests.support.virtual_sites import start

STEPS = 200


def vectors():
    return start({f"h.{k}.w": (16,) for k in range(4)})


def minimum(seconds, data, plan=None, steps=STEPS, model=small, **each):
    """Return the mean of the final weights, and the run. Machines with the data "a" pull them to 0, and others to 1."""
    run = hosted_run(plan or plans.slow_link(), steps, model)

    def train(number, tensors, step):
        run.sites[number].member.data = data[number]
        for tensor in tensors.values():
            tensor.lerp_(torch.full_like(tensor, float(data[number] != "a")), 0.02 * min(1.0, 4 - 4 * step / steps))

    run.train = train
    sites = train_at_host(run, seconds, [{}] * len(data), **each)
    assert have_one_model(run, sites)
    return float(torch.cat([tensor.flatten() for tensor in sites[0].anchors().values()]).mean()), run


@pytest.mark.slow
@pytest.mark.parametrize("plan", [plans.slow_link(), plans.local_sgd(6)], ids=["fitted", "fixed"])
@pytest.mark.parametrize("slower", [1, 3, 10])
def test_own_data_keep_their_weight_at_any_speed_and_batch_size(slower, plan):
    found, run = minimum([0.5, 0.5 * slower], "ab", plan, samples=[64, 4])
    # Nothing corrects the drift of this model, so the lead shows in full. By samples, the second data would count 6% or less.
    assert 0.8 / (1 + min(slower, data_sets.LEAD)) < found < 0.58
    assert run.busy[1] / slower >= 0.8 * run.busy[0] / data_sets.LEAD
    assert any("the run waits for machine 1" in line for line in run.said) == (slower > data_sets.LEAD)
    assert any("50% for 0, 50% for 1" in line for line in run.said)


@pytest.mark.slow
@pytest.mark.parametrize(("weights", "expected"), [([None, 3], 0.75), (["samples", "samples"], 0.25)], ids=str)
@pytest.mark.parametrize(("model", "tolerance"), [(vectors, 0.01), (small, 0.06)], ids=["vectors", "matrices"])
def test_the_user_can_give_weights(weights, expected, model, tolerance):
    """The run is long enough to settle. Matrices are orthogonalized before the mean, which moves their minimum."""
    found, _ = minimum([0.5, 0.5], "ab", steps=400, model=model, samples=[12, 4], weight=weights)
    assert found == pytest.approx(expected, abs=tolerance)


@pytest.mark.slow
def test_the_run_does_not_wait_for_a_slow_machine_whose_data_another_has():
    _, run = minimum([0.5, 0.5, 5.0], "abb")
    assert max(record["step_seconds"] for record in run.records) == 0.5


def offer(number, data, samples, **more):
    return Offer(f"{number}-00000000", str(number), 8, samples=samples, data=data, **more)


@pytest.mark.parametrize(
    ("offers", "expected"),
    [
        ([offer(0, "a", 30), offer(1, "a", 10), offer(2, "b", 5)], [1 / 2, 1 / 6, 1 / 3]),
        ([offer(0, "a", 1, ranks=3), offer(1, "b", 9)], [3 / 4, 1 / 4]),
        (
            [offer(0, "a", 8, data_weight=6.0), offer(1, "a", 8, data_weight=6.0), offer(2, "b", 8, data_weight=2.0)],
            [3 / 8, 3 / 8, 1 / 4],
        ),
        ([offer(0, "a", 8), replace(offer(1, "b", 8), step=4)], [1 / 2, 1 / 2]),
    ],
    ids=["shared by samples", "ranks as under DDP", "a given weight is that of the data", "late"],
)
def test_weights(offers, expected):
    assert [each.weight for each in closing.weighed(offers, 8, 8)] == pytest.approx(expected)


@pytest.mark.parametrize("weight", ["0", "-1", "nan", "inf", "all"])
def test_a_bad_weight_is_refused(weight, tmp_path):
    with pytest.raises(ValueError, match="--weight"):
        parse_join([f"--weight={weight}", "--", "true"])
    with pytest.raises(ValueError, match="weight="):
        dopt.SiteStrategy(tmp_path, weight=weight)
