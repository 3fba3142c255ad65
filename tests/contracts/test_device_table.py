"""Every strategy and callback lives through a run on the pretended GPU, and equals the CPU: the table of ``make gpu``."""

from __future__ import annotations

from contextlib import nullcontext
from dataclasses import replace
from importlib.util import find_spec

import pytest
import torch

from benchmarks.gpu import life, table
from lightning_dopt import callbacks
from tests.contracts.subjects import registered_names
from tests.support.device_tools import DEVICE, MARKS, device_ranks


@pytest.fixture(scope="module")
def device():
    yield from device_ranks("benchmarks.gpu.life", *filter(find_spec, ("timm", "transformers", "peft", "torchft")))


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(name, marks=MARKS) for name in table.TABLE])
def test_row(device, name):
    if name == "elastic_diloco":
        pytest.importorskip("torchft")
    life.check(device, name, DEVICE)


def test_every_strategy_has_a_row():
    names = registered_names()
    assert len(names) >= 25
    assert names == {row.strategy for row in table.STRATEGIES.values()} == set(table.STRATEGIES)


def test_every_callback_has_a_row(tmp_path):
    assert set(callbacks.__all__) == set(table.CALLBACKS)
    for name, row in table.CALLBACKS.items():
        (made,) = row.callbacks(str(tmp_path))
        assert getattr(callbacks, name) in (type(made), type(getattr(made, "estimator", None)))


def test_runs_that_differ_are_noticed():
    weights = torch.ones(4)
    expected = life.Result(weights, 1.0, {"val_loss": 1.0}, weights)
    assert life.compare(expected, expected, life.EXACT) == 0.0
    for change in ({"weights": weights + 1e-3}, {"predictions": weights + 1e-3}, {"metrics": {"val_loss": 1.01}}):
        with pytest.raises(AssertionError):
            life.compare(replace(expected, **change), expected, life.EXACT)


@pytest.mark.parametrize(
    ("shifts", "agrees", "retries"),
    [((1e-3, 0.0), True, 1), ((1e-3, 1e-3, 1e-3), False, 2), ((0.1, 0.0, 0.0), False, 0)],
    ids=["by chance", "with every seed", "by more than rounding explains"],
)
def test_only_a_slight_difference_gets_another_seed_and_each_is_reported(shifts, agrees, retries, recwarn):
    weights = torch.ones(4)
    expected = life.Result(weights, 1.0, {}, weights)

    def distance(seed):
        return life.compare(replace(expected, weights=weights + shifts[life.SEEDS.index(seed)]), expected, life.EXACT)

    with nullcontext() if agrees else pytest.raises(AssertionError, match="of their way apart"):
        assert life.first_that_agrees(distance) == 0.0
    assert [each.category for each in recwarn] == [life.RetryWarning] * retries
