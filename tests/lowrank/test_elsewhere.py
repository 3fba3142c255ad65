"""The start from data and the merge at the end, on the mock GPU and in a hosted run."""

import pytest
import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.testing import assert_close

from lightning_dopt import lowrank
from lightning_dopt.callbacks import LowRank
from lightning_dopt.export import export_checkpoint
from tests.lowrank.habits import NETS, Hooked, InHook
from tests.lowrank.models import Net, Teacher, narrow_data, shrinking
from tests.support.device_tools import DEVICE, MARKS, device_ranks
from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, adam, regression

pytestmark = pytest.mark.slow
X = torch.arange(12.0).sin().view(3, 4)


@pytest.fixture(scope="module")
def ranks():
    yield from device_ranks(__name__)


class OnDevice(Teacher):
    def training_step(self, batch, batch_idx):
        assert batch[0].device.type == self.device.type == DEVICE
        return super().training_step(batch, batch_idx)


def shrunk_on_device(place, method):
    module = OnDevice()
    place.trainer("gossip", max_steps=2, callbacks=[shrinking(method)]).fit(module, narrow_data())
    return module.error()


def device_test(test):
    for mark in MARKS:
        test = mark(test)
    return test


@device_test
@pytest.mark.parametrize("method", ["factored", "diagonal"])
def test_the_data_run_on_the_device(ranks, method):
    assert max(ranks.run(shrunk_on_device, 2, DEVICE, method)) < 1e-4


def shrunk(machine):
    module = Teacher()
    machine.trainer([shrinking(calibration_batches=6)], max_steps=24).fit(
        module, narrow_data(batches=8 + machine.number)
    )
    return module.error()


def test_hosted_machines_keep_what_the_model_knows(tmp_path):
    for outcome in hosted(shrunk, tmp_path):
        assert outcome.result < 1e-4
        assert "the loss goes from" in outcome.said


def with_a_diagonal(machine):
    torch.manual_seed(machine.number)
    module = Regressor(Net, adam)
    saver = ModelCheckpoint("saved", monitor="val_loss")
    made = machine.trainer([LowRank(3, "diagonal", init="random"), saver], max_steps=24, enable_checkpointing=True)
    made.fit(module, regression(64), regression(8))
    best = Regressor.load_from_checkpoint(saver.best_model_path, net=Net)
    assert_close(best.net(X), LowRank.load(Regressor(Net), saver.best_model_path).net(X))
    made.save_checkpoint("after.ckpt")
    return Regressor.load_from_checkpoint("after.ckpt", net=Net).net(X).detach()


def test_hosted_machines_with_different_seeds_share_one_diagonal(tmp_path):
    first, second = (outcome.result for outcome in hosted(with_a_diagonal, tmp_path))
    assert_close(first, second)
    export_checkpoint(tmp_path / "objects", tmp_path / "out")
    assert_close(lowrank.load(tmp_path / "out", Regressor(Net)).net(X), first)


def with_a_hook(machine):
    module = Hooked(InHook("diagonal", "plain", "module", "trained only", "load_from_checkpoint"))
    saver = ModelCheckpoint("saved", monitor="val_loss")
    made = machine.trainer([LowRank(3, "diagonal", init="random"), saver], max_steps=24, enable_checkpointing=True)
    made.fit(module, regression(64), regression(8))
    best = Hooked.load_from_checkpoint(saver.best_model_path, habit=module.habit)
    assert_close(best.net(X), LowRank.load(Hooked(module.habit), saver.best_model_path).net(X))
    return module.net(X).detach()


def test_the_hook_of_a_hosted_machine_may_drop_the_support(tmp_path):
    first, second = (outcome.result for outcome in hosted(with_a_hook, tmp_path))
    assert_close(first, second)
    export_checkpoint(tmp_path / "objects", tmp_path / "out")
    assert_close(lowrank.load(tmp_path / "out", Regressor(NETS["plain"])).net(X), first)
