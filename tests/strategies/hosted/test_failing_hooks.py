"""A hook that fails without batches leaves the module as it is, and keeps a newcomer out only if its learning rates differ."""

import copy
import pickle
import time
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import Callback
from lightning.pytorch.callbacks import LambdaCallback
from torch.optim import lr_scheduler

from lightning_dopt_command.store.log import at
from tests.support.hosted_scripts import contributors, findings, hosted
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


class Static(Callback):
    @staticmethod
    def on_train_epoch_end(trainer, module):
        module.calls.append("static")


class Parent(Callback):
    def on_train_epoch_end(self, trainer, pl_module):
        pl_module.calls.append(type(self).__name__)


class Child(Parent):
    def on_train_epoch_end(self, trainer, pl_module):
        super().on_train_epoch_end(trainer=trainer, pl_module=pl_module)


def test_hooks_of_any_form_run_in_each_missed_epoch_also_after_one_that_fails(tmp_path):
    def script(machine):
        module = WithMean(1)
        module.calls = []
        failing = LambdaCallback(on_train_epoch_end=lambda _, module: torch.stack(module.losses))
        hook = failing.on_train_epoch_end
        machine.trainer(callbacks=[failing, Static(), Parent(), Child()], max_epochs=4).fit(module, regression(64))
        assert failing.on_train_epoch_end is hook
        return module.calls

    host, late = hosted(script, tmp_path, late=36)
    assert host.result == late.result == ["static", "Parent", "Child"] * 4
    assert "LambdaCallback.on_train_epoch_end fails without the batches" in late.said


class ByHand(Regressor):
    """Changes its optimizer after a mean over the epoch, which has 18 steps."""

    def __init__(self, habit):
        super().__init__()
        self.habit, self.losses = habit, []
        self.automatic_optimization = habit != "manual"
        self.net[0].requires_grad_(habit != "thaw")

    def training_step(self, batch, batch_idx):
        loss = self.loss(batch)
        self.losses.append(loss.detach())
        if self.habit in IN_THE_STEP:
            self.trainer.optimizers[0].param_groups[0]["lr"] = IN_THE_STEP[self.habit](self)
        if not self.automatic_optimization:
            self.optimizers().zero_grad()
            self.manual_backward(loss)
            self.optimizers().step()
        return loss

    def on_train_epoch_end(self):
        torch.stack(self.losses).mean()
        self.losses.clear()
        self.scheduler.step()
        if self.current_epoch == 0:
            self.net[0].requires_grad_(True)
            if self.habit == "new group":
                self.trainer.optimizers[0].add_param_group({"params": self.net[0].parameters()})

    def configure_optimizers(self):
        optimizer = torch.optim.SGD((self.net[1:] if self.habit == "new group" else self).parameters(), 0.05)
        if self.habit == "rising":
            self.scheduler = SimpleNamespace(step=int)
            return [optimizer], [lr_scheduler.LambdaLR(optimizer, lambda epoch: min(4.0 ** (epoch - 3), 1))]
        self.scheduler = SCHEDULERS.get(self.habit, lambda _: SimpleNamespace(step=int))(optimizer)
        return ([optimizer], [self.scheduler]) if self.habit == "manual" else optimizer


IN_THE_STEP = {
    "by the epoch": lambda module: 0.05 * 0.5**module.current_epoch,
    "by the step": lambda module: 0.05 * 0.99**module.global_step,
}
SCHEDULERS = {
    "manual": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.95),
    "later decay": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [100]),
    "small decay": lambda optimizer: lr_scheduler.ExponentialLR(optimizer, 0.95),
    "warm-up": lambda optimizer: lr_scheduler.LinearLR(optimizer, 0.1),
    "milestone": lambda optimizer: lr_scheduler.MultiStepLR(optimizer, [3]),
}


def with_newcomer(folder, habit, late):
    def script(machine):
        while machine.number and not (folder / "objects" / at("rounds", late)).exists():
            time.sleep(0.01)
        machine.trainer(max_epochs=5).fit(module := ByHand(habit), regression(72))
        return module.net[0].weight.requires_grad

    return hosted(script, folder, late=late, check=False)


@pytest.mark.parametrize("late", [18, 26, 34], ids=["as an epoch ends", "within an epoch", "before an epoch ends"])
@pytest.mark.parametrize("habit", ["thaw", "manual", "later decay", "rising", *IN_THE_STEP])
def test_a_newcomer_that_can_follow_the_run_is_let_in(tmp_path, habit, late):
    host, newcomer = with_newcomer(tmp_path, habit, late)
    assert (host.status, newcomer.status) == (0, 0)
    assert "fails without the batches" in newcomer.said
    assert not findings(newcomer)
    assert newcomer.result
    assert newcomer.batches[-1].lr == pytest.approx(host.batches[-1].lr)


@pytest.mark.parametrize("habit", ["small decay", "warm-up", "new group"])
def test_a_newcomer_with_other_learning_rates_is_turned_away_before_it_contributes(tmp_path, habit):
    host, newcomer = with_newcomer(tmp_path, habit, late=26)
    assert (host.status, newcomer.status) == (0, 1)
    assert "since ByHand.on_train_epoch_end fails" in newcomer.said.rpartition("RefusalError")[2]
    assert contributors(tmp_path) == {"machine0"}


@pytest.mark.parametrize(("habit", "late"), [("small decay", 18), ("milestone", 26)])
def test_a_newcomer_is_turned_away_once_its_learning_rates_are_known_to_differ(tmp_path, habit, late):
    host, newcomer = with_newcomer(tmp_path, habit, late)
    assert (host.status, newcomer.status) == (0, 1)
    assert "since ByHand.on_train_epoch_end fails" in newcomer.said.rpartition("RefusalError")[2]


def test_a_newcomer_that_has_missed_several_decays_is_turned_away(tmp_path):
    def script(machine):
        machine.trainer(max_epochs=8).fit(WithMean(0.5), regression(64))

    host, newcomer = hosted(script, tmp_path, late=68, check=False)
    assert (host.status, newcomer.status) == (0, 1)
    assert "other learning rates than the run, since WithMean.on_train_epoch_end fails" in newcomer.said
