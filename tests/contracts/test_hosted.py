"""The hosted default, on two machines of which one is late, slow or restarted: every loop and callback, also on the mock GPU.

A loop must mean what it means under DDP. A callback must mean what it means on fixed ranks, or be refused before step 1.
"""

from __future__ import annotations

import math
import os
import sys
from functools import cache, partial
from importlib.util import find_spec

import pytest
import torch

from lightning_dopt import callbacks
from lightning_dopt.sites.model import read_model
from tests.contracts.hosted_callbacks import CELLS, fit
from tests.contracts.hosted_loops import CONDITIONS, LOOPS, STEPS, lightning, loss_of
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.full import FULL, TURN
from tests.support.hosted_scripts import ddp, hosted
from tests.support.virtual_sites import files, records

SLOW = pytest.mark.slow
REFUSED = [name for name, cell in CELLS.items() if cell.refusal]
ACCEPTED = [name for name in CELLS if name not in REFUSED]


def cells(names, conditions):
    """Each name in these conditions, and a third of the cells on the mock GPU. With ``FULL=1`` all conditions on both devices."""
    for index, name in enumerate(names, TURN):
        for turn, condition in enumerate(CONDITIONS if FULL else conditions):
            on_device = turn == index % len(CONDITIONS)
            if FULL or not on_device:
                yield pytest.param(name, condition, "cpu", marks=SLOW)
            if FULL or on_device:
                yield pytest.param(name, condition, DEVICE, marks=[SLOW, *MARKS])


@pytest.fixture(scope="module")
def mock_gpu():
    more = ["transformers.trainer"] if find_spec("transformers") else []
    yield from device_ranks(__name__, *more)


def _on_the_device(script, machine):
    """The first machine has its state on the device, and the second on the host."""
    if not machine.number:
        sys.modules["tests.support.pretended_gpu"].set_capacity(2**34)
    torch.ops.far.races()
    result = script(machine)
    assert torch.ops.far.races() == []
    return result


def _hosted_job(_, script, folder, condition):
    del os.environ["LOCAL_RANK"]  # each machine is a job of its own
    return hosted(partial(_on_the_device, script), folder, **CONDITIONS[condition], check=False)


@pytest.fixture
def run_hosted(request, tmp_path, condition, device):
    """Run a script, check that both machines have trained the run's one model to its end, and return their outcomes."""

    def run(script):
        script = partial(script, device=device)
        if device == "cpu":
            outcomes = hosted(script, tmp_path, **CONDITIONS[condition])
        else:  # the machines are forks of a process that has the device
            (outcomes,) = request.getfixturevalue("mock_gpu").run(_hosted_job, 1, device, script, tmp_path, condition)
        for outcome in outcomes:
            assert outcome.status == 0, outcome.said
        if device != "cpu":
            assert f" on {DEVICE}:0; offload=True" in outcomes[0].said
            assert "in host memory, since" in outcomes[1].said
        stored = read_model(str(tmp_path / "objects"))["state_dict"]
        for outcome in outcomes:
            assert outcome.result.step == STEPS
            assert all(torch.equal(value, stored[name]) for name, value in outcome.result.weights.items())
        counted = {offer["site"] for record in records(files(tmp_path / "objects")) for offer in record["counted"]}
        assert len(counted) == 2 + (condition == "restarted")
        return outcomes

    return run


@pytest.fixture(scope="module")
def under_ddp(tmp_path_factory):
    return ddp(partial(lightning, device="cpu"), tmp_path_factory.mktemp("ddp"))[0].result


@pytest.fixture(scope="module")
def on_fixed_ranks(tmp_path_factory):
    return cache(lambda name: ddp(partial(fit, name, device="cpu"), tmp_path_factory.mktemp("fixed"))[0])


@pytest.mark.slow
@pytest.mark.parametrize(("loop", "condition", "device"), list(cells(LOOPS, CONDITIONS)))
def test_a_loop_trains_as_under_ddp(run_hosted, under_ddp, loop, condition, device):
    if loop == "transformers":
        pytest.importorskip("transformers.trainer")
    first, second = (outcome.result for outcome in run_hosted(LOOPS[loop]))
    assert len(second.rates) < STEPS
    for trained in (first, second):
        assert trained.devices == {device}
        assert trained.rates == pytest.approx({step: under_ddp.rates[step] for step in trained.rates})
    samples = first.samples + second.samples
    assert len(set(samples)) == len(samples)
    # The second machine misses steps, and the order of the samples differs from that of DDP.
    untrained = math.log(4)
    assert untrained - loss_of(first.weights) > 0.75 * (untrained - loss_of(under_ddp.weights)) > 0.5


@pytest.mark.slow
@pytest.mark.parametrize(("name", "condition", "device"), list(cells(ACCEPTED, ["restarted"])))
def test_a_callback_shows_what_it_shows_on_fixed_ranks(run_hosted, on_fixed_ranks, name, condition, device):
    cell = CELLS[name]
    fixed = on_fixed_ranks(name)
    assert fixed.result.shown
    assert all(any(key.startswith(prefix) for key in fixed.result.logged) for prefix in cell.logs)
    for outcome in [fixed, *run_hosted(partial(fit, name))]:
        assert outcome.result.logged.keys() == fixed.result.logged.keys()
        assert all(map(math.isfinite, outcome.result.logged.values()))
        assert outcome.result.shown == fixed.result.shown
        assert cell.says in outcome.said


@pytest.mark.slow
@pytest.mark.parametrize("name", [pytest.param(name, marks=SLOW) for name in REFUSED])
def test_a_callback_that_needs_fixed_ranks_is_refused_in_one_line_before_step_1(tmp_path, name):
    for outcome in hosted(partial(fit, name, device="cpu"), tmp_path):
        (line,) = outcome.result.refusal.splitlines()
        assert line.startswith(CELLS[name].refusal)
        assert "`dopt host`" in line
        assert not outcome.batches


def test_every_callback_has_a_cell():
    assert {name.split()[0] for name in CELLS} == set(callbacks.__all__)
    for name, cell in CELLS.items():
        made = cell.make()
        assert getattr(callbacks, name.split()[0]) in (type(made), type(getattr(made, "estimator", None)))
