"""Epochs, validations, schedules and the end of a hosted run, through a Trainer and beside DDP."""

import csv
import warnings
from collections import Counter
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import EarlyStopping, LambdaCallback, ModelCheckpoint, Timer
from lightning.pytorch.loggers import CSVLogger
from torch.optim import lr_scheduler
from torch.utils.data import (
    DataLoader,
    DistributedSampler,
    IterableDataset,
    RandomSampler,
    SubsetRandomSampler,
    TensorDataset,
)

from lightning_dopt.sites.model import read_model
from tests.support.hosted_scripts import ddp, hosted

pytestmark = pytest.mark.slow

SECOND = {
    "equal": {},
    "slow": {"slower": 3},
    "late": {"late": 20},
    "restarted": {"crash_at": 12, "saves_every": 100},
    "resumed": {"crash_at": 12},
}
each_second_machine = pytest.mark.parametrize("second", SECOND.values(), ids=SECOND)


def rows(count=64, seed=0):
    x = torch.randn(count, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, x.sum(1, keepdim=True), torch.arange(count))


def loader(count=64, seed=0, batch=4):
    return DataLoader(rows(count, seed), batch, shuffle=True)


class Stream(IterableDataset):
    def __init__(self, count, seed):
        self.rows = rows(count, seed)

    def __iter__(self):
        return iter(self.rows)


class Model(LightningModule):
    def __init__(self, schedule=None, **config):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))
        self.schedule = schedule
        self.config = config
        self.read = []
        self.ended = []
        self.validated = []

    def weights(self):
        return torch.nn.utils.parameters_to_vector(self.parameters()).tolist()

    def training_step(self, batch, index):
        self.read += batch[2].tolist()
        return torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def validation_step(self, batch, index):
        self.validated.append(self.weights())
        self.log("val_loss", abs(self.current_epoch - 1.0), sync_dist=True)

    def on_train_epoch_end(self):
        self.ended.append(self.current_epoch)

    def configure_optimizers(self):
        optimizer = torch.optim.SGD(self.parameters(), 0.01)
        if self.schedule is None:
            return optimizer
        return [optimizer], [{"scheduler": self.schedule(optimizer, self.trainer), **self.config}]


class Manual(Model):
    def __init__(self):
        super().__init__()
        self.automatic_optimization = False

    def training_step(self, batch, index):
        self.zero_grad()
        self.manual_backward(super().training_step(batch, index))
        for optimizer in self.optimizers():
            optimizer.step()
        self.lr_schedulers().step()

    def configure_optimizers(self):
        optimizers = [torch.optim.SGD(part.parameters(), 0.01) for part in (self.net[:2], self.net[2])]
        return optimizers, [one_cycle(optimizers[0], self.trainer)]


def linear(optimizer, trainer):
    steps = trainer.estimated_stepping_batches
    return lr_scheduler.LambdaLR(optimizer, lambda step: 1 - step / steps)


def one_cycle(optimizer, trainer):
    return lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=trainer.estimated_stepping_batches)


def fit(machine, model=Model, data=lambda number: loader(), ckpt_path=None, **options):
    seed_everything(0)
    module = model()
    trainer = machine.trainer(num_sanity_val_steps=0, **options)
    trainer.fit(module, data(machine.number), DataLoader(rows(8), 8), ckpt_path=ckpt_path)
    noted = {name: getattr(module, name) for name in ("read", "ended", "validated")}
    return SimpleNamespace(weights=module.weights(), step=trainer.global_step, **noted)


def own_data(number):
    return loader(16, seed=1) if number else loader()


def assert_one_validated_model(runs):
    for run in runs:
        assert run.result.weights == runs[0].result.weights
        assert run.result.step == runs[0].result.step
        assert run.result.validated[-1] == run.result.weights
        assert "not the run's last" not in run.said


def assert_equal_learning_rates(runs):
    of_host = {batch.step: batch.lr for batch in runs[0].batches}
    assert [batch.lr for batch in runs[1].batches] == pytest.approx([of_host[b.step] for b in runs[1].batches])


def reads(runs):
    return Counter(index for run in runs for index in run.result.read)


@pytest.mark.parametrize(
    "options",
    [
        {"max_epochs": 3},
        {"max_epochs": 3, "accumulate_grad_batches": 2},
        {"max_epochs": 3, "limit_train_batches": 6},
        {"max_epochs": 3, "limit_train_batches": 0.5},
        {"max_epochs": 2, "val_check_interval": 0.5},
        {"max_epochs": 2, "val_check_interval": 4},
        {"max_epochs": 4, "check_val_every_n_epoch": 2},
        {"max_epochs": 3, "max_steps": 40},
        {"max_epochs": 3, "reload_dataloaders_every_n_epochs": 1},
        {"max_steps": 20, "val_check_interval": 5, "check_val_every_n_epoch": None},
    ],
    ids=lambda options: "-".join(f"{name}={value}" for name, value in options.items()),
)
def test_equal_machines_have_the_steps_epochs_validations_and_learning_rates_of_ddp(tmp_path, options):
    script = partial(fit, model=partial(Model, linear, interval="step"), **options)
    expected, _ = ddp(script, tmp_path / "ddp")
    runs = hosted(script, tmp_path)
    assert_one_validated_model(runs)
    # With both limits the schedule has 40 positions for 24 steps.
    tolerance = 0.01 / 40 if options.get("max_steps") == 40 else 1e-12
    for run in runs:
        assert [(b.step, b.epoch) for b in run.batches] == [(b.step, b.epoch) for b in expected.batches]
        assert [b.lr for b in run.batches] == pytest.approx([b.lr for b in expected.batches], abs=tolerance)
        assert run.validations == expected.validations
        assert f"The run has {expected.result.step} steps" in run.said


@pytest.mark.parametrize("batches", [(4, 4), (2, 6), (4, 4, 4), (2, 2, 4, 4)], ids=str)
def test_each_epoch_reads_each_sample_once(tmp_path, batches):
    script = partial(fit, data=lambda number: loader(96, batch=batches[number]), max_epochs=3)
    runs = hosted(script, tmp_path, machines=len(batches))
    assert reads(runs) == dict.fromkeys(range(96), 3)
    assert_one_validated_model(runs)


def test_one_machine_keeps_the_epochs_of_lightning(tmp_path):
    script = partial(fit, model=partial(Model, one_cycle, interval="step"), max_epochs=3, accumulate_grad_batches=3)
    (expected,) = ddp(script, tmp_path / "ddp", machines=1)
    (run,) = hosted(script, tmp_path, machines=1)
    assert run.batches == expected.batches
    assert run.validations == expected.validations


@each_second_machine
def test_a_second_machine_shortens_the_run_and_the_schedule_reaches_its_end(tmp_path, second):
    script = partial(fit, model=partial(Model, one_cycle, interval="step"), max_epochs=6, min_epochs=6)
    runs = hosted(script, tmp_path, **second)
    assert_one_validated_model(runs)
    assert_equal_learning_rates(runs)
    batches = sum(len(run.batches) for run in runs) + second.get("crash_at", 0)
    assert batches == pytest.approx(6 * 16, abs=4)
    assert runs[0].result.step < 80
    assert runs[0].batches[-1].lr < 5e-5
    assert runs[0].result.ended == list(range(6))
    assert runs[1].result.ended[-5:] == list(range(1, 6))
    assert read_model(str(tmp_path / "objects"))["step"] == runs[0].result.step


@each_second_machine
@pytest.mark.parametrize("kind", ["cosine", "plateau"])
def test_schedules_by_epoch_agree(tmp_path, second, kind):
    def schedule(optimizer, trainer):
        if kind == "cosine":
            return lr_scheduler.CosineAnnealingLR(optimizer, trainer.max_epochs)
        return lr_scheduler.ReduceLROnPlateau(optimizer, mode="max", patience=0, threshold=10.0)

    script = partial(fit, model=partial(Model, schedule, monitor="val_loss"), max_epochs=5)
    expected, _ = ddp(script, tmp_path / "ddp")
    by_epoch = {batch.epoch: batch.lr for batch in expected.batches}
    assert len(set(by_epoch.values())) >= 4
    for run in hosted(script, tmp_path, **({"late": 40} if "late" in second else second)):
        assert [batch.lr for batch in run.batches] == pytest.approx([by_epoch[batch.epoch] for batch in run.batches])


@pytest.mark.parametrize("options", [{"max_epochs": 4}, {"max_steps": 40, "val_check_interval": 7}], ids=str)
def test_a_slow_machine_validates_the_same_models_at_the_same_steps(tmp_path, options):
    fast, slow = hosted(partial(fit, **options), tmp_path, slower=4)
    assert len(slow.batches) < len(fast.batches) / 2
    assert len(fast.validations) >= 4
    assert slow.validations == fast.validations
    assert slow.result.validated == fast.result.validated


@pytest.mark.parametrize("larger", [0, 1])
@pytest.mark.parametrize("model", [partial(Model, one_cycle, interval="step"), Manual], ids=["automatic", "manual"])
def test_the_smaller_data_set_is_repeated(tmp_path, larger, model):
    runs = hosted(partial(fit, model=model, data=lambda number: own_data(number != larger), max_epochs=3), tmp_path)
    assert_one_validated_model(runs)
    assert reads([runs[larger]]) == dict.fromkeys(range(64), 3)
    assert reads([runs[1 - larger]]) == dict.fromkeys(range(16), 12)
    assert runs[1 - larger].result.read[:16] != runs[1 - larger].result.read[16:32]
    for run in runs:
        assert run.batches[24].lr > 5e-3 > 5e-5 > run.batches[-1].lr
        assert "2 different data sets" in run.said


def test_a_schedule_of_a_fixed_length_agrees_on_machines_with_different_data(tmp_path):
    model = partial(Model, lambda optimizer, _: lr_scheduler.StepLR(optimizer, 5, 0.5), interval="step")
    assert_equal_learning_rates(hosted(partial(fit, model=model, data=own_data, max_epochs=2), tmp_path))


@each_second_machine
def test_manual_optimization_has_one_end(tmp_path, second):
    runs = hosted(partial(fit, model=Manual, max_epochs=4), tmp_path, **second)
    assert_one_validated_model(runs)
    batches = sum(len(run.batches) for run in runs) + second.get("crash_at", 0) / 2
    assert batches == pytest.approx(4 * 16, abs=3)
    assert all(run.batches[-1].lr < 1e-4 for run in runs)


def test_the_shorter_stream_is_repeated(tmp_path):
    runs = hosted(partial(fit, data=lambda n: DataLoader(Stream((24, 80)[n], n), 4), max_epochs=3), tmp_path)
    assert_one_validated_model(runs)
    assert runs[0].result.step == 60
    assert [len(run.validations) for run in runs] == [3, 3]
    assert reads(runs[1:]) == dict.fromkeys(range(80), 3)


def test_data_that_the_user_divides_are_read_whole_and_those_that_it_orders_are_divided(tmp_path):
    def divided(number):
        return DataLoader(rows(), 4, sampler=DistributedSampler(rows(), 2, number))

    assert reads(hosted(partial(fit, data=divided, max_epochs=2), tmp_path)) == dict.fromkeys(range(64), 2)
    ordered = partial(fit, data=lambda _: DataLoader(rows(), 4), max_epochs=1, use_distributed_sampler=False)
    runs = hosted(ordered, tmp_path / "ordered")
    assert reads(runs) == dict.fromkeys(range(64), 1)
    assert all(run.result.read == sorted(run.result.read) for run in runs)


@pytest.mark.parametrize("sampler", [RandomSampler, SubsetRandomSampler], ids=lambda kind: kind.__name__)
def test_machines_with_different_devices_and_batches_divide_the_order_of_a_sampler(tmp_path, sampler):
    class Noting(Model):
        def on_train_end(self):
            torch.save(self.read, tmp_path / f"rank-{self.trainer.strategy.site_number}-{self.global_rank}")

    def script(machine):
        def data(number):
            return DataLoader(rows(96), 4 + 4 * number, sampler=sampler(range(96)))

        fit(machine, Noting, data, max_epochs=2, devices=2 - machine.number, strategy="slow_link_notebook")

    hosted(script, tmp_path)
    read = [index for file in tmp_path.glob("rank-*") for index in torch.load(file)]
    assert Counter(read) == dict.fromkeys(range(96), 2)


def test_a_warning_of_the_script_is_shown_once_and_the_epochs_are_explained_once(tmp_path):
    class Noisy(Model):
        def training_step(self, batch, index):
            if self.global_step > 2:
                warnings.warn("an old option", stacklevel=1)
            return super().training_step(batch, index)

    for run in hosted(partial(fit, model=partial(Noisy, linear, interval="step"), max_epochs=4), tmp_path):
        assert run.said.count("an old option") == 1
        assert run.said.count("An epoch is") == 1


@each_second_machine
def test_early_stopping_ends_the_run(tmp_path, second):
    def script(machine):
        return fit(machine, max_epochs=50, callbacks=[EarlyStopping("val_loss", patience=3)])

    runs = hosted(script, tmp_path, **({"late": 40} if "late" in second else second))
    assert_one_validated_model(runs)
    assert [run.batches[-1].epoch for run in runs] == [4, 4]


@pytest.mark.parametrize("first", [0, 1])
def test_max_time_on_any_machine_ends_the_run(tmp_path, first):
    def script(machine):
        timer = Timer({"hours": 1})
        timer.time_elapsed = lambda *_: 4000 * (machine.number == first and len(machine.batches) > 10)
        return fit(machine, callbacks=[timer])

    runs = hosted(script, tmp_path)
    assert_one_validated_model(runs)
    assert 11 <= runs[0].result.step <= 16


@pytest.mark.parametrize("how", ["max_steps", "should_stop"])
def test_a_machine_that_leaves_early_says_so_and_the_others_read_the_rest(tmp_path, how):
    def stop(trainer, *_):
        trainer.should_stop = trainer.global_step == 8

    options = {"max_steps": 8} if how == "max_steps" else {"callbacks": [LambdaCallback(on_train_batch_end=stop)]}
    host, other = hosted(lambda machine: fit(machine, max_epochs=5, **(options if machine.number else {})), tmp_path)
    assert "its model is not the run's last" in other.said
    assert (host.result.step, other.result.step) == (5 * 16 - 8, 8)


@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("machines", [1, 2])
@pytest.mark.parametrize(("option", "limit"), [("max_epochs", 2), ("max_steps", 22)])
def test_a_higher_limit_continues_the_run_with_all_its_steps(tmp_path, machines, resumes, option, limit):
    def script(machine, **options):
        return fit(machine, callbacks=[ModelCheckpoint("saved", save_last=True)], **options)

    steps = hosted(partial(script, **{option: limit}), tmp_path, machines)[0].result.step
    ckpt_path = "saved/last.ckpt" if resumes else None
    runs = hosted(partial(script, ckpt_path=ckpt_path, **{option: 2 * limit}), tmp_path, machines)
    assert_one_validated_model(runs)
    for run in runs:
        assert [(b.step, b.epoch) for b in run.batches] == [(s, s * machines // 16) for s in range(steps, 2 * steps)]


def test_a_later_fit_continues_the_schedule_of_its_checkpoint(tmp_path):
    def script(machine):
        model = partial(Model, linear, interval="step")
        fit(machine, model, max_epochs=2, callbacks=[ModelCheckpoint(machine.folder / own(machine), save_last=True)])
        return fit(machine, model, max_epochs=4, ckpt_path=machine.folder / own(machine) / "last.ckpt")

    def own(machine):
        return "saved" if machine.strategy == "ddp" else f"saved{machine.number}"

    expected, _ = ddp(script, tmp_path / "ddp")
    for run in hosted(script, tmp_path):
        assert run.batches == expected.batches


class Fetching(Model):
    def training_step(self, dataloader_iter):
        return super().training_step(*next(dataloader_iter)[:2])


class Combining(Model):
    def training_step(self, batch, index):
        return super().training_step(batch["long"], index)


@pytest.mark.parametrize(
    "options",
    [
        {"model": Fetching},
        {"model": Combining, "data": lambda _: {"long": loader(), "short": loader(12, seed=1)}},
        {"data": lambda _: DataLoader(rows(), 4, shuffle=True, num_workers=1, persistent_workers=True)},
        {"data": lambda _: DataLoader(rows(), 4)},
    ],
    ids=["dataloader_iter", "two loaders", "workers", "no shuffle"],
)
def test_other_ways_to_load_divide_the_epochs_too(tmp_path, options):
    runs = hosted(partial(fit, max_epochs=3, **options), tmp_path)
    assert reads(runs) == dict.fromkeys(range(64), 3)
    assert [validation.step for validation in runs[1].validations] == [8, 16, 24]
    assert_one_validated_model(runs)


def test_machines_with_different_numbers_of_devices_end_together(tmp_path):
    class Noting(Model):
        def on_train_end(self):
            name = f"rank-{self.trainer.strategy.site_number}-{self.global_rank}"
            torch.save((self.global_step, self.weights(), self.read), tmp_path / name)

    def script(machine):
        devices = 2 - machine.number
        fit(machine, Noting, lambda _: loader(96), max_epochs=3, devices=devices, strategy="slow_link_notebook")

    hosted(script, tmp_path)
    steps, weights, read = zip(*map(torch.load, tmp_path.glob("rank-*")), strict=True)
    assert steps == (24, 24, 24)
    assert weights[0] == weights[1] == weights[2]
    assert Counter(index for part in read for index in part) == dict.fromkeys(range(96), 3)


def test_a_hook_may_end_an_epoch_early(tmp_path):
    class Impatient(Model):
        def on_train_batch_start(self, batch, index):
            return -1 if index == 5 else None

    script = partial(fit, model=Impatient, max_epochs=4)
    expected, _ = ddp(script, tmp_path / "ddp")
    runs = hosted(script, tmp_path)
    assert runs[0].batches == runs[1].batches == expected.batches
    assert_one_validated_model(runs)


def test_code_that_compares_the_step_with_the_estimate_reaches_its_end(tmp_path):
    class Annealing(Model):
        def on_train_batch_end(self, outputs, batch, index):
            trainer = self.trainer
            assert trainer.is_last_batch == (index + 1 == trainer.num_training_batches)
            self.read = [trainer.global_step / trainer.estimated_stepping_batches]

    runs = hosted(partial(fit, model=Annealing, max_epochs=4), tmp_path, late=20)
    assert [run.result.read for run in runs] == [[1.0], [1.0]]


def test_a_late_machine_trains_and_is_told_if_a_hook_fails_before_it_anneals(tmp_path):
    class Averaging(Model):
        temperature = 8

        def on_train_epoch_end(self):
            self.log("mean", sum(self.read) / len(self.read))
            self.temperature /= 2

        def on_train_end(self):
            self.read = [self.temperature]

    class Guarded(Averaging):
        def on_train_epoch_end(self):
            if self.read:
                self.log("mean", sum(self.read) / len(self.read))
            self.temperature /= 2

    first, late = hosted(partial(fit, model=Averaging, max_epochs=3), tmp_path / "plain", late=20)
    assert first.result.read == [1]
    assert "Averaging.on_train_epoch_end fails without the batches that this machine has missed" in late.said
    assert_one_validated_model([first, late])

    runs = hosted(partial(fit, model=Guarded, max_epochs=3), tmp_path / "guarded", late=20)
    assert [run.result.read for run in runs] == [[1], [1]]
    assert_one_validated_model(runs)


def test_statistics_that_a_hook_moves_after_the_last_round_are_equal_too(tmp_path):
    class Sampling(Model):
        def __init__(self):
            super().__init__()
            self.net.append(torch.nn.BatchNorm1d(1))

        def on_train_epoch_end(self):
            self.net(torch.randn(8, 4))

        def weights(self):
            return {name: tensor.tolist() for name, tensor in self.state_dict().items()}

    runs = hosted(partial(fit, model=Sampling, max_epochs=2), tmp_path)
    exported = read_model(str(tmp_path / "objects"))["state_dict"]
    assert runs[0].result.weights == runs[1].result.weights == {name: each.tolist() for name, each in exported.items()}


def test_loggers_get_the_counts_of_rounds_in_every_epoch_and_after_validations(tmp_path):
    class LogsSteps(Model):
        def training_step(self, *args):
            self.log("one", 1.0)
            return super().training_step(*args)

    def script(machine):
        logger = CSVLogger("logs")
        fit(machine, model=LogsSteps, max_epochs=3, val_check_interval=0.5, logger=logger, log_every_n_steps=2)
        with open(f"{logger.log_dir}/metrics.csv") as file:
            return {int(row["step"]): row["comm/sites"] for row in csv.DictReader(file) if row["comm/received_bytes"]}

    for run in hosted(script, tmp_path):
        assert [run.result[step] for step in range(3, 24, 2)] == ["2.0"] * 11
