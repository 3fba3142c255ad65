"""What a launched machine restores from its own disk after a crash."""

import os

import pytest
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.loggers import CSVLogger

import lightning_dopt as dopt
from lightning_dopt.errors import RefusalError
from lightning_dopt.processes import save_times
from lightning_dopt.strategies.hosted import restart
from lightning_dopt_command.store.progress import CommandProgress
from tests.support.hosted_scripts import ddp, hosted
from tests.support.lines import Line, points

pytestmark = pytest.mark.slow


class Scheduled(Line):
    rate = 0.05
    fails_at = None
    error = RuntimeError

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), self.rate)
        return [optimizer], [torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.5)]

    def training_step(self, batch, index):
        if self.global_step == self.fails_at:
            raise self.error("once")
        return super().training_step(batch, index)


class Counter(Callback):
    batches = 0

    def on_train_batch_end(self, *_):
        self.batches += 1

    def state_dict(self):
        return {"batches": self.batches}

    def load_state_dict(self, state):
        self.batches = state["batches"]


def training(options=dict, **attributes):
    def script(machine):
        seed_everything(0)
        module, counter = Scheduled(), Counter()
        vars(module).update(attributes)
        trainer = machine.trainer([counter], **{"max_steps": 32} | options())
        trainer.fit(module, points(1.0))
        steps = [int(state["step"]) for state in trainer.optimizers[0].state.values()]
        return steps, counter.batches

    return script


@pytest.fixture
def every_step(monkeypatch):
    monkeypatch.setattr(save_times, "COST", float("inf"))
    monkeypatch.setattr(restart, "SHORTEST", 0.0)
    monkeypatch.setattr(save_times, "USUAL", 0.0)


@pytest.fixture
def only_at_exit(monkeypatch):
    monkeypatch.setattr(restart, "SHORTEST", float("inf"))


def test_a_killed_machine_keeps_its_optimizer_and_callbacks(tmp_path, every_step):
    host, restarted = hosted(training(), tmp_path, crash_at=13)
    (steps,), batches = restarted.result
    assert steps == batches == 13 + len(restarted.batches)
    assert restarted.batches[-1] == host.batches[-1]
    assert not list(tmp_path.rglob("*.ckpt"))


@pytest.mark.parametrize("step", [13, 16])
@pytest.mark.parametrize(("inside", "saves"), [("ddp", "only_at_exit"), ("sharded", "every_step")])
def test_the_same_command_continues_after_an_error_as_if_there_had_been_none(tmp_path, request, step, inside, saves):
    def options():
        return {"strategy": dopt.SiteStrategy(inside=inside, pace=False)}

    request.getfixturevalue(saves)
    (whole,) = ddp(training(), tmp_path / "ddp", machines=1)
    hosted(training(options, fails_at=step), tmp_path, machines=1, check=False)
    (again,) = hosted(training(options), tmp_path, machines=1)
    assert again.batches == whole.batches[step:]
    assert again.result == whole.result


def test_several_ranks_resume_together(tmp_path, every_step):
    def options():
        return {"strategy": dopt.SiteStrategy(start_method="fork", pace=False), "devices": 2}

    hosted(training(options, fails_at=13), tmp_path, machines=1, check=False)

    def script(machine):
        class Noting(Counter):
            state_key = "Counter"

            def on_train_end(self, trainer, module):
                machine.mark(f"rank-{trainer.global_rank}-counts-{self.batches}")

        seed_everything(0)
        machine.trainer([Noting()], max_steps=32, **options()).fit(Scheduled(), points(1.0))
        return machine.has("rank-0-counts-32") and machine.has("rank-1-counts-32")

    assert hosted(script, tmp_path, machines=1)[0].result


def test_a_new_learning_rate_is_not_undone_by_the_checkpoint(tmp_path, only_at_exit):
    hosted(training(fails_at=5), tmp_path, machines=1, check=False)
    (again,) = hosted(training(rate=0.01), tmp_path, machines=1)
    assert again.batches[0].lr == 0.01
    assert "the optimizer is not restored" in again.said


def test_a_whole_checkpoint_that_cannot_be_loaded_costs_one_restart(tmp_path, only_at_exit):
    folder = tmp_path / "machine0" / "dopt_run"
    hosted(training(fails_at=13), tmp_path, machines=1, check=False)
    torch.save("no checkpoint", next(folder.rglob("last.ckpt")))
    assert hosted(training(), tmp_path, machines=1, check=False)[0].status == 1
    assert CommandProgress.read(folder).stage == "training"
    assert hosted(training(), tmp_path, machines=1)[0].batches[-1].step == 31


def test_the_best_checkpoint_outlives_a_kill_and_a_new_folder_of_the_logger(tmp_path, only_at_exit):
    def script(machine):
        best = ModelCheckpoint(monitor="val_loss")
        trainer = machine.trainer([best], max_epochs=5, logger=CSVLogger("logs"))
        trainer.fit(Line(lr=0.01), points(1.0), points(-1.0))
        return os.path.relpath(best.best_model_path)

    (whole,) = ddp(script, tmp_path / "ddp", machines=1)
    (restarted,) = hosted(script, tmp_path, machines=1, crash_at=28)
    assert restarted.result == whole.result


@pytest.mark.parametrize(
    ("step", "error", "stage"), [(3, RuntimeError, "training"), (3, RefusalError, "refused"), (None, None, "finished")]
)
def test_the_launcher_learns_how_a_fit_has_ended(tmp_path, step, error, stage):
    hosted(training(fails_at=step, error=error), tmp_path, machines=1, check=False)
    progress = CommandProgress.read(tmp_path / "machine0" / "dopt_run")
    assert (progress.fits, progress.stage) == (1, stage)


def test_a_save_that_fails_once_does_not_end_the_saves(tmp_path, monkeypatch, every_step):
    replace, refused = os.replace, tmp_path / "refused"

    def refusing_once(source, target):
        if str(target).endswith(".ckpt") and not refused.exists():
            refused.touch()
            raise PermissionError(13, "Access is denied")
        replace(source, target)

    monkeypatch.setattr(os, "replace", refusing_once)
    (restarted,) = hosted(training(), tmp_path, machines=1, crash_at=13)
    (steps,), batches = restarted.result
    assert refused.exists()
    assert steps == batches == 13 + len(restarted.batches)
