"""Habits of other people's libraries in a hosted run: their batches, their data sets and their averaged weights."""

import os
from functools import partial
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.utils import data

from lightning_dopt.callbacks.hosted_lockstep import LockstepCheck
from lightning_dopt.sites.features.outcome.observations import Observations, Report
from lightning_dopt.sites.features.outcome.verdict import Judge
from tests.support.drawn_scripts import rows
from tests.support.hosted_scripts import ddp, findings, hosted
from tests.support.trainer_tools import Regressor, flat, regression

slow = pytest.mark.slow


class Joined(Regressor):
    def loss(self, batch):
        return super().loss((batch[0].view(-1, 4), batch[1]))


def joined(samples):
    inputs, targets, _ = data.default_collate(samples)
    return inputs.flatten(), targets


def own_split(machine, workers=0):
    parts = data.random_split(rows(), [144, 48], torch.Generator().manual_seed(machine.number))
    return [data.DataLoader(part, 16, collate_fn=joined, num_workers=workers) for part in parts]


@slow
@pytest.mark.parametrize("workers", [0, 1])
def test_a_leak_is_found_in_batches_without_a_row_for_each_sample(tmp_path, workers, monkeypatch):
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")  # or the machines would stop

    def script(machine):
        loaders = own_split(machine, workers)
        trainer = machine.trainer(max_epochs=2)
        trainer.fit(Joined(), *loaders)
        assert all(
            loader.collate_fn is joined for loader in (*loaders, trainer.train_dataloader, trainer.val_dataloaders)
        )

    assert [findings(outcome) for outcome in hosted(script, tmp_path)] == [{"validation"}] * 2


@pytest.mark.parametrize(
    ("validates", "validation", "leaks"),
    [(True, None, False), (True, range(8), False), (True, range(100, 108), True), (False, None, True)],
    ids=["restarted", "the same samples", "other samples", "no validation"],
)
def test_a_leak_is_judged_only_once_the_own_validation_samples_are_known(validates, validation, leaks):
    report = Report("a", validation=frozenset(validation or ()))
    own = Observations(report, trained=frozenset(range(4)), validates=validates, has_validated=validation is not None)
    judge = Judge(0)
    judge.judge(own, {1: Report("b", validation=frozenset(range(8)))})
    assert bool(judge.verdict.leaked) == leaks


def test_the_closing_line_claims_nothing_unseen_and_does_not_pass_dropped_changes():
    judge = Judge(0)
    judge.judge(Observations(Report("a"), has_validated=True), {1: Report("b", dropped=2)})
    assert (
        judge.verdict.in_words()
        == "self-check saw 2 dropped changes: not checked: coverage, batches, state, validation"
    )


class ByIndex(Regressor):
    def loss(self, batch):
        return super().loss(rows()[batch][:2] if isinstance(batch, torch.Tensor) else batch[:2])


@slow
@pytest.mark.parametrize(("evidence", "steps"), [("none", 24), ("the flag", 12), ("the collate function", 12)])
def test_data_that_hand_out_indices_are_equal_only_on_evidence(tmp_path, evidence, steps):
    def script(machine):
        if evidence == "the flag":
            os.environ["DOPT_SAME_DATA"] = "1"
        loader = data.DataLoader(range(192), 8, collate_fn=rows().__getitem__ if "collate" in evidence else None)
        machine.trainer(max_epochs=1, limit_val_batches=0).fit(ByIndex(), loader)

    for outcome in hosted(script, tmp_path):
        assert len(outcome.batches) == steps
        assert "different data" not in outcome.said
        assert ("could not compare" in outcome.said) == ("--same_data" in outcome.said) == (evidence == "none")


@slow
@pytest.mark.parametrize("at_the_end", [False, True])
def test_data_that_are_drawn_for_each_epoch_stay_equal_and_new(tmp_path, at_the_end):
    class Drawing(Regressor):
        seeds = (0,)

        def draw(self):
            self.seeds += (int(torch.randint(2**31, ())),)

        def on_train_epoch_end(self):
            if at_the_end:
                self.draw()

        def train_dataloader(self):
            if not at_the_end:
                self.draw()
            return regression(96, seed=self.seeds[-1])

    def script(machine):
        seed_everything(0)
        module = Drawing()
        machine.trainer(max_epochs=3, limit_val_batches=0, reload_dataloaders_every_n_epochs=1).fit(module)
        return module.seeds

    host, other = hosted(script, tmp_path)
    assert host.result == other.result
    assert (len(set(host.result)), len(host.batches)) == (4, 36)


class Swaps(Callback):
    """Validates halved weights, and puts the others back in the hook with the given name."""

    def __init__(self, until):
        self.kept = []
        setattr(self, until, self.restore)

    def on_validation_epoch_start(self, trainer, module):
        self.last = flat(module)
        for parameter in module.parameters():
            self.kept.append((parameter, parameter.detach().clone()))
            parameter.data.mul_(0.5)

    def restore(self, *_):
        while self.kept:
            parameter, values = self.kept.pop()
            parameter.data.copy_(values)


@slow
@pytest.mark.parametrize("launch", [hosted, ddp], ids=["hosted", "fixed ranks"])
def test_weights_that_stay_swapped_in_lose_no_training_and_are_what_a_checkpoint_has(tmp_path, launch):
    def script(machine, until):
        seed_everything(0)
        module, swaps = Regressor(), Swaps(until)
        saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
        trainer = machine.trainer([swaps, saver], strategy="slow_link", max_epochs=3, num_sanity_val_steps=0)
        trainer.fit(module, regression(160), regression(batch=32))
        return swaps.last

    control, _ = launch(partial(script, until="on_validation_end"), tmp_path / "control")
    for until in ("on_train_epoch_start", "on_train_batch_start"):
        first, _ = launch(partial(script, until=until), tmp_path / until)
        torch.testing.assert_close(first.result, control.result, rtol=0, atol=1e-6)
        assert launch is ddp or not findings(first)
        saved = Regressor.load_from_checkpoint(tmp_path / until / "machine0" / "saved" / "epoch=1.ckpt")
        assert saved.loss(regression().dataset.tensors).item() == pytest.approx(
            first.validations[1].metrics["val_loss"]
        )


@slow
def test_in_lockstep_each_machine_gets_the_warnings_and_the_best_weights(tmp_path):
    class Locked(Joined):
        def setup(self, stage):
            if stage == "fit":
                self.trainer.callbacks.append(LockstepCheck(self.trainer))

    def script(machine):
        module, saver = Locked(), ModelCheckpoint(monitor="val_loss", mode="max")
        trainer = machine.trainer([saver], strategy="slow_link", max_epochs=4)
        trainer.fit(module, *own_split(machine))
        assert Path(saver.best_model_path).is_relative_to(Path.cwd())
        best = flat(Locked.load_from_checkpoint(saver.best_model_path))
        assert not torch.equal(best, flat(module))
        trainer.validate(module, own_split(machine)[1], ckpt_path="best")
        assert torch.equal(best, flat(module))
        return best

    first, second = ddp(script, tmp_path)
    assert torch.equal(first.result, second.result)
    assert findings(first) == findings(second) == {"validation"}
