"""A hook that fails without batches leaves the module as it is, and keeps a newcomer out only if it has missed a decay."""

import copy
import pickle

import pytest
import torch
from lightning.pytorch import Callback

from tests.support.hosted_scripts import hosted
from tests.support.trainer_tools import Regressor, regression

pytestmark = pytest.mark.slow


class WithMean(Regressor):
    def __init__(self, factor):
        super().__init__()
        self.factor, self.losses = factor, []

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        self.losses.append(loss.detach())
        return loss

    def on_train_epoch_end(self):
        torch.stack(self.losses).mean()
        self.losses.clear()
        self.trainer.optimizers[0].param_groups[0]["lr"] *= self.factor


class Snapshots(Callback):
    def __init__(self):
        self.modules = []

    def on_train_epoch_end(self, trainer, module):
        self.modules.append(copy.deepcopy(module))


def test_a_callback_may_copy_the_module_in_a_missed_epoch(tmp_path):
    def script(machine):
        machine.trainer(callbacks=[snapshots := Snapshots()], max_epochs=6).fit(WithMean(1), regression(64))
        return len(pickle.loads(pickle.dumps(snapshots.modules)))

    assert [outcome.result for outcome in hosted(script, tmp_path, late=36)] == [6, 6]


def test_a_newcomer_that_has_missed_a_decay_is_turned_away(tmp_path):
    def script(machine):
        machine.trainer(max_epochs=8).fit(WithMean(0.5), regression(64))

    host, newcomer = hosted(script, tmp_path, late=68, check=False)
    assert (host.status, newcomer.status) == (0, 1)
    assert "times the run's learning rate, since WithMean.on_train_epoch_end fails" in newcomer.said
