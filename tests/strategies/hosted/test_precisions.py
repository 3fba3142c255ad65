"""The machines of a hosted run may train in different precisions."""

import pytest
import torch

from lightning_dopt.sites.model import read_model
from tests.support.hosted_scripts import findings, hosted
from tests.support.trainer_tools import Regressor, regression

pytestmark = pytest.mark.slow


def script(machine, precisions):
    module = Regressor()
    machine.trainer(max_steps=48, precision=precisions[machine.number]).fit(module, regression(128))
    return dict(module.state_dict())


def loss_of(weights):
    module = Regressor()
    module.load_state_dict(weights)
    return module.loss(regression(128).dataset.tensors).item()


@pytest.mark.parametrize("precisions", [("32-true", "bf16-mixed"), ("32-true", "bf16-true"), ("bf16-true", "32-true")])
def test_machines_with_different_precisions_end_with_one_trained_model(tmp_path, precisions):
    control, _ = hosted(lambda machine: script(machine, 2 * ["32-true"]), tmp_path / "control")
    outcomes = hosted(lambda machine: script(machine, precisions), tmp_path)

    stored = read_model(str(tmp_path / "objects"))["state_dict"]
    narrowest = torch.bfloat16 if "bf16-true" in precisions else torch.float32
    for outcome in outcomes:
        assert not findings(outcome)
        for name, value in outcome.result.items():
            assert torch.equal(stored[name].to(narrowest), value.to(narrowest))
    progress = loss_of(Regressor().state_dict()) - loss_of(control.result)
    assert abs(loss_of(stored) - loss_of(control.result)) < 0.05 * progress


def test_float64_on_one_machine_is_refused(tmp_path):
    _, joiner = hosted(lambda machine: script(machine, ("32-true", "64-true")), tmp_path, late=4, check=False)
    assert joiner.status
    assert "(float32 there, float64 here); use the" in joiner.said
