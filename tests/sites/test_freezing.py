"""The set of trained weights may change during a hosted run."""

import shutil

import pytest
import torch
from lightning.pytorch.callbacks import BackboneFinetuning, ModelCheckpoint
from torch import nn

import lightning_dopt as dopt
from lightning_dopt.sites import closing
from lightning_dopt.sites.model import read_model
from lightning_dopt.strategies.machine.tensors import whole
from tests.support.hosted_scripts import ddp, hosted
from tests.support.real_sites import in_forks
from tests.support.site_fits import site
from tests.support.trainer_tools import trainer
from tests.support.versions import SHARDS
from tests.support.whole_models import Unseeded, assert_equal, assert_one_model, loader, loss_of, state_of

pytestmark = pytest.mark.slow


class Phases(Unseeded):
    """Unfreezes two layers one after another, and then freezes its head. Each machine pulls at one element of ``marks``."""

    def __init__(self, number):
        super().__init__()
        self.number = number
        self.backbone.requires_grad_(False)
        self.marks = nn.Parameter(torch.zeros(2), requires_grad=False)
        self.seen = {}

    def on_train_batch_start(self, *_):
        self.backbone[2].requires_grad_(self.global_step >= 8)
        self.backbone[0].requires_grad_(self.global_step >= 16)
        self.marks.requires_grad_(self.global_step >= 16)
        self.head.requires_grad_(self.global_step < 24)
        self.seen[self.global_step] = state_of(self)

    def training_step(self, batch, index):
        return super().training_step(batch, index) - self.marks[self.number]

    def validation_step(self, batch, index):
        self.log("val_marks", self.marks.min())

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters(), 0.01)


def phases(machine, steps=72, **options):
    module = Phases(machine.number)
    machine.trainer(max_steps=steps, val_check_interval=12, **options).fit(module, loader(), loader(8))
    return {"state": state_of(module), "seen": module.seen, "loss": loss_of(module)}


def check_phases(folder, outcomes):
    results = [outcome.result for outcome in outcomes]
    assert_one_model(folder, [result["state"] for result in results])
    final = results[0]["state"]
    seen = results[0]["seen"]
    assert results[0]["loss"] < 0.1
    assert final["marks"].min() > 0.02
    assert outcomes[0].validations[-1].metrics["val_marks"] > 0.0
    assert_equal(seen[16]["backbone.0.weight"], seen[0]["backbone.0.weight"])
    assert not torch.equal(final["backbone.0.weight"], seen[0]["backbone.0.weight"])
    assert_equal(seen[56]["head.weight"], final["head.weight"])
    assert not any("left out" in outcome.said for outcome in outcomes)


@pytest.mark.parametrize("options", [{}, {"slower": 3}, {"late": 32}, {"crash_at": 32}], ids=str)
def test_all_machines_train_what_a_hook_unfreezes_and_spare_what_it_freezes(tmp_path, options):
    check_phases(tmp_path, hosted(phases, tmp_path, **options))


def test_a_late_machine_and_an_export_replay_the_rounds_that_add_weights(tmp_path, monkeypatch):
    monkeypatch.setattr(closing, "SNAPSHOT_ROUNDS", 1000)
    outcomes = hosted(phases, tmp_path, late=32)
    _, last = sorted((tmp_path / "objects" / "snapshots").iterdir())
    shutil.rmtree(last)
    check_phases(tmp_path, outcomes)


def test_signs_do_not_move_frozen_weights(tmp_path):
    check_phases(tmp_path, hosted(lambda machine: phases(machine, strategy=dopt.SlowLinkStrategy(4, bits=1)), tmp_path))


def test_a_new_host_continues_with_the_weights_that_were_added(tmp_path):
    last = hosted(lambda machine: phases(machine, 24), tmp_path / "first")[0].result["state"]
    shutil.copytree(tmp_path / "first/machine1/dopt_run/own", tmp_path / "moved/machine0/dopt_run/own")
    results = [outcome.result for outcome in hosted(lambda machine: phases(machine, 32), tmp_path / "moved")]
    assert_equal(results[0]["seen"][24], last)
    assert_equal(results[0]["state"], results[1]["state"])
    assert (results[0]["state"]["marks"] > last["marks"]).all()


@pytest.mark.parametrize("inside", ["ddp", pytest.param("sharded", marks=SHARDS)])
def test_all_ranks_of_two_sites_follow(tmp_path, inside):
    def job(number):
        def work(rank):
            torch.manual_seed(number)
            module = Phases(number)
            module.teacher = nn.Parameter(torch.randn(4), requires_grad=False)
            module.register_buffer("order", torch.randperm(8))
            module.on_train_batch_end = lambda *_: module.teacher.data.mul_(0.9 + number / 20)
            strategy = site(tmp_path, name=str(number), min_sites=2, inside=inside)
            trainer(strategy, 2, max_steps=30).fit(module, loader())
            return {name: whole(value).clone() for name, value in module.state_dict().items()}

        return work, 2

    states = [state for ranks in in_forks(job(0), job(1)) for state in ranks]
    exported = read_model(str(tmp_path))["state_dict"]
    assert exported["marks"].min() > 0.02
    for state in states:
        assert_equal(state, exported)


def finetune(machine, epochs=8, checkpoint=None):
    torch.manual_seed(0)
    module = Unseeded()
    before = state_of(module)
    saver = ModelCheckpoint(".", "saved", enable_version_counter=False)
    made = machine.trainer([BackboneFinetuning(2, backbone_initial_lr=0.01), saver], max_epochs=epochs)
    made.fit(module, loader(128), ckpt_path=checkpoint)
    assert module.backbone[0].weight.requires_grad
    assert not torch.equal(before["backbone.0.weight"], module.backbone[0].weight)
    return {"state": state_of(module), "loss": loss_of(module)}


@pytest.mark.parametrize("options", [{}, {"late": 56}], ids=str)
def test_backbone_finetuning_gets_as_far_as_ddp(tmp_path, options):
    results = [outcome.result for outcome in hosted(finetune, tmp_path, **options)]
    assert_one_model(tmp_path, [result["state"] for result in results])
    assert results[0]["loss"] < ddp(finetune, tmp_path / "ddp")[0].result["loss"] + 0.03


def test_a_resumed_machine_keeps_training_what_it_had_unfrozen(tmp_path):
    (first,) = hosted(lambda machine: finetune(machine, 4), tmp_path, machines=1)
    (second,) = hosted(lambda machine: finetune(machine, 6, "saved.ckpt"), tmp_path, machines=1)
    assert not torch.equal(first.result["state"]["backbone.0.weight"], second.result["state"]["backbone.0.weight"])
    assert_equal(read_model(str(tmp_path / "objects"))["state_dict"], second.result["state"])


@pytest.mark.parametrize("frozen_at_start", [False, True])
def test_a_network_that_is_frozen_between_its_steps_is_averaged(tmp_path, frozen_at_start):
    class Toggles(Unseeded):
        def __init__(self, number):
            super().__init__()
            self.automatic_optimization = False
            self.number = number
            self.critic = nn.Parameter(torch.zeros(2), requires_grad=not frozen_at_start)

        def training_step(self, batch, index):
            self.critic.requires_grad_(True)
            self.update(1, -self.critic[self.number])
            self.critic.requires_grad_(False)
            self.update(0, super().training_step(batch, index))

        def update(self, number, loss):
            self.manual_backward(loss)
            self.optimizers()[number].step()
            self.zero_grad()

        def configure_optimizers(self):
            generator = [*self.backbone.parameters(), *self.head.parameters()]
            return torch.optim.Adam(generator, 0.01), torch.optim.SGD([self.critic], 0.01)

    def script(machine):
        module = Toggles(machine.number)
        machine.trainer(max_steps=64).fit(module, loader())
        return state_of(module)

    states = [outcome.result for outcome in hosted(script, tmp_path)]
    assert_one_model(tmp_path, states)
    # The mean gradient of DDP would move each element by 0.16.
    assert states[0]["critic"].min() > 0.1


def test_a_machine_that_has_missed_the_step_of_unfreezing_is_told_so(tmp_path):
    class AtOneStep(Phases):
        def on_train_batch_start(self, *_):
            if self.global_step == 2:
                self.marks.requires_grad_(True)

    def script(machine):
        machine.trainer(max_steps=72).fit(AtOneStep(machine.number), loader())

    host, late = hosted(script, tmp_path, late=16)
    assert "'marks' is frozen here, but another machine trains it" in late.said
    assert "is frozen here" not in host.said
