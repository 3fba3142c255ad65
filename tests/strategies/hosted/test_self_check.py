"""A hosted run finds by itself what has gone wrong, says so on all machines, and has the figures in its status."""

import asyncio
import json
import time
from functools import partial
from itertools import product

import pytest
import torch
from lightning.pytorch import LightningModule, seed_everything
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.optim import lr_scheduler
from torch.utils import data

from lightning_dopt import SlowLinkStrategy
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.sites.features.outcome.observations import Report
from lightning_dopt.sites.features.untrained import Untrained
from lightning_dopt.sites.model import read_model
from lightning_dopt.strategies.machine import samplers
from lightning_dopt_command.hosted import findings as host_findings
from lightning_dopt_command.overview.commands import command
from tests.support.drawn_scripts import Script, linear, rows
from tests.support.hosted_scripts import ddp, findings, hosted
from tests.support.hosts import until

slow = pytest.mark.slow


class Model(LightningModule):
    def __init__(self, **hyperparameters):
        super().__init__()
        self.save_hyperparameters(hyperparameters)
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.Linear(4, 1))

    def training_step(self, batch):
        return torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])

    def validation_step(self, batch):
        self.log("val_loss", self.training_step(batch), sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.01)


def fit(machine, module=Model, train=lambda _: data.DataLoader(rows(), 8, shuffle=True), val=lambda _: None, **options):
    seed_everything(0)
    made = module()
    machine.trainer(**{"max_epochs": 2, **options}).fit(made, train(machine.number), val(machine.number))
    return made.state_dict()


def checked(folder, script, **options):
    """Return the kinds of the warnings, which all machines and the status must have, and the figures of the status."""
    outcomes = hosted(script, folder, **options)
    status = json.loads(command("status", [str(folder / "objects"), "--json"]))["self_check"]
    assert [findings(outcome) for outcome in outcomes] == [set(status["findings"])] * len(outcomes)
    for outcome in outcomes:
        assert outcome.said.count("warning: machine") == len(status["findings"])
    return status


@slow
def test_a_plain_script_passes(tmp_path):
    status = checked(tmp_path, Script(schedule="linear"))
    assert status.pop("last_learning_rate") < 0.02
    assert status == {"coverage": 1.0, "same_batches": 0, "leaked": 0.0, "unequal_tensors": 0, "findings": []}


@slow
def test_samplers_that_do_not_draw_alike_are_found_by_their_outcome(tmp_path):
    def script(machine):
        """Only the first look at the order is the same on both machines."""
        samplers.Draws.shared = lambda draws, epoch: list(draws.own(epoch, machine.number + 1))
        return Script(sampler="subset")(machine)

    status = checked(tmp_path, script)
    assert status["findings"] == ["coverage"]
    assert status["coverage"] == pytest.approx(0.75, abs=0.07)


class Stream(data.IterableDataset):
    def __init__(self, seed):
        self.seed = seed

    def __iter__(self):
        return iter(rows(self.seed, 96))


class OwnOrder(data.DataLoader):
    def __iter__(self):
        return iter(zip(*(tensor.split(8) for tensor in self.dataset.tensors), strict=True))


@slow
@pytest.mark.parametrize(
    ("train", "found"),
    [
        (lambda number: data.DataLoader(Stream(0), 4 + 4 * number), ["batches"]),
        (lambda number: OwnOrder(rows(), 8), ["batches"]),
        (lambda number: data.DataLoader(Stream(number), 4), []),
    ],
    ids=["one stream", "a loader that ignores its sampler", "two streams"],
)
def test_equal_batches_are_found(tmp_path, train, found):
    assert checked(tmp_path, partial(fit, train=train, max_epochs=1))["findings"] == found


@slow
def test_training_on_another_machines_validation_samples_is_found(tmp_path, monkeypatch):
    monkeypatch.setenv("DOPT_ALLOW_CHANGES", "1")  # or the later machine would stop

    def part(start, stop, number):
        """These are copies, so only their values tell where they are from."""
        listing = torch.randperm(192, generator=torch.Generator().manual_seed(number))
        return data.DataLoader(data.TensorDataset(*rows()[listing[start:stop]]), 16)

    script = partial(fit, train=partial(part, 0, 144), val=partial(part, 144, 192))
    status = checked(tmp_path, script)
    assert (status["findings"], status["leaked"]) == (["validation"], pytest.approx(0.75, abs=0.12))


@slow
@pytest.mark.parametrize(
    ("split", "event", "of_guest"),
    [
        *product(["walks forward", "rotates", "leaks"], [{"late": 18}, {"crash_at": 10, "saves_every": 1}], [{}]),
        ("walks forward", {}, {"limit_val_batches": 0}),
        ("leaks", {}, {"limit_val_batches": 0}),
        ("leaks", {}, {"check_val_every_n_epoch": 3}),
    ],
    ids=str,
)
def test_reloaded_loaders_end_a_machine_only_for_a_leak_within_an_epoch(tmp_path, split, event, of_guest):
    def script(machine):
        class Reloads(Model):
            def parts(self):
                if split == "rotates":
                    return torch.arange(256).roll(32 * self.current_epoch).split([224, 32])
                end = 64 + 32 * self.current_epoch if split == "walks forward" else 256 + 32 * machine.number
                return torch.arange(end + 32).split([end, 32])

            def train_dataloader(self):
                return data.DataLoader(data.TensorDataset(*rows(count=512)[self.parts()[0]]), 16, shuffle=True)

            def val_dataloader(self):
                return data.DataLoader(data.TensorDataset(*rows(count=512)[self.parts()[1]]), 16)

        seed_everything(0)
        options = {"max_epochs": 4, "reload_dataloaders_every_n_epochs": 1, "num_sanity_val_steps": 1}
        machine.trainer(**options, **of_guest if machine.number else {}).fit(Reloads())

    host, guest = hosted(script, tmp_path, check=False, **event)
    assert (host.status, guest.status) == (0, int(split == "leaks"))
    assert ("of the validation samples" in guest.said) == (split == "leaks")


@slow
def test_an_epoch_before_a_machines_first_validation_shows_no_leak(tmp_path):
    class Pauses(Model):
        def on_train_epoch_start(self):
            time.sleep(3 * (self.current_epoch == 4))  # so that the machines exchange before their last validation

    def script(machine):
        options = {"reload_dataloaders_every_n_epochs": 1, "check_val_every_n_epoch": 3 + machine.number}
        return fit(
            machine, Pauses, val=lambda _: data.DataLoader(data.Subset(rows(), range(32)), 8), max_epochs=5, **options
        )

    assert checked(tmp_path, script)["findings"] == []


@slow
def test_data_with_few_possible_values_are_no_leak(tmp_path):
    def bits(seed, count, number):
        inputs = rows(seed + number, count).tensors[0].sign()
        return data.DataLoader(data.TensorDataset(inputs, inputs[:, :1]), 8)

    assert not checked(tmp_path, partial(fit, train=partial(bits, 0, 128), val=partial(bits, 5, 12)))["findings"]


@slow
def test_a_result_of_one_machine_is_found_in_the_state_dict(tmp_path):
    class Bank(Model):
        def training_step(self, batch):
            self.last = batch[0]
            return super().training_step(batch)

        def on_train_end(self):
            self.register_buffer("bank", self.last)

    status = checked(tmp_path, partial(fit, module=Bank))
    assert (status["findings"], status["unequal_tensors"]) == (["state"], 1)
    assert all(word in (tmp_path / "said-0").read_text() for word in ("of bank", "--lockstep"))
    first, second = ddp(partial(fit, module=Bank), tmp_path / "ddp")
    assert not torch.equal(first.result["bank"], second.result["bank"])


@slow
def test_a_gather_in_training_names_the_flag_that_gives_all_ranks(tmp_path):
    class Gathering(Model):
        def on_train_epoch_end(self):
            self.all_gather(torch.ones(1))

    assert checked(tmp_path, partial(fit, module=Gathering))["findings"] == ["gather"]
    assert "--lockstep" in (tmp_path / "said-0").read_text()


@slow
def test_a_gather_in_the_loss_does_not_stop_the_only_machine_after_its_restart(tmp_path):
    class Gathering(Model):
        def training_step(self, batch):
            return super().training_step(batch) * self.all_gather(torch.ones(1)).sum()

    (only,) = hosted(partial(fit, module=Gathering), tmp_path, machines=1, crash_at=30, saves_every=1000)
    assert only.batches[0].step > 0


@slow
def test_a_cosine_of_a_given_length_ends_where_it_does_for_the_first_machine_alone(tmp_path):
    (alone,) = ddp(Script(schedule="given length"), tmp_path / "ddp", machines=1)
    for outcome in hosted(Script(schedule="given length"), tmp_path, late=8):
        assert outcome.batches[-1].lr == pytest.approx(alone.batches[-1].lr, rel=0.02)


@slow
def test_a_warm_up_by_hand_does_not_stop_a_script_that_has_read_the_length(tmp_path):
    class WarmsUp(Model):
        def setup(self, stage):
            print(self.trainer.estimated_stepping_batches)

        def on_train_batch_end(self, *_):
            self.optimizers().param_groups[0]["lr"] = 0.01 * (1 + self.global_step / 100)

    assert not checked(tmp_path, partial(fit, module=WarmsUp, max_epochs=4), late=8)["findings"]


@slow
@pytest.mark.parametrize(
    "make",
    [lr_scheduler.CosineAnnealingLR, linear, lambda optimizer, steps: lr_scheduler.OneCycleLR(optimizer, 0.01, steps)],
)
def test_a_schedule_for_the_loader_of_one_machine_reaches_its_end_too(tmp_path, make):
    class Scheduled(Model):
        def configure_optimizers(self):
            optimizer = super().configure_optimizers()
            return [optimizer], [{"scheduler": make(optimizer, 2 * 192 // 8), "interval": "step"}]

    status = checked(tmp_path, partial(fit, module=Scheduled))
    assert not status["findings"]
    assert 0 < status["last_learning_rate"] < 0.05


@slow
@pytest.mark.parametrize("second", [{"late": 30}, {"crash_at": 30}], ids=str)
def test_an_assigned_buffer_reaches_other_machines_checkpoints_and_the_export(tmp_path, second):
    class Calibrated(Model):
        def __init__(self):
            super().__init__()
            self.register_buffer("threshold", torch.tensor(float("nan")))
            self.register_buffer("temperature", torch.tensor(1.0))
            self.validated = set()

        def on_validation_epoch_end(self):
            if not self.trainer.sanity_checking:
                self.threshold.fill_(self.current_epoch)
                self.validated.add(self.current_epoch)

        def on_train_epoch_end(self):
            self.temperature = torch.tensor(0.5 + self.current_epoch)

        def on_train_batch_end(self, *_):
            # A machine that has missed the validation has the value that was stored last.
            if self.current_epoch - 1 in self.validated:
                assert self.threshold == self.current_epoch - 1
            if self.current_epoch:
                assert self.temperature == self.current_epoch - 0.5

    def script(machine):
        saver = ModelCheckpoint("saved", "{epoch}", save_top_k=-1)
        return fit(machine, Calibrated, val=lambda _: data.DataLoader(rows(5, 8), 8), max_epochs=4, callbacks=[saver])

    states = [outcome.result for outcome in hosted(script, tmp_path, **second)]
    for state in [*states, read_model(str(tmp_path / "objects"))["state_dict"]]:
        assert (state["threshold"], state["temperature"]) == (3, 3.5)
    saved = torch.load(tmp_path / "machine0" / "saved" / "epoch=1.ckpt")["state_dict"]
    assert (saved["threshold"], saved["temperature"]) == (1, 1.5)


@slow
@pytest.mark.parametrize("stored_in", [1, 2])
def test_a_late_machine_applies_each_hook_of_an_epoch_once_however_old_the_stored_buffers_are(tmp_path, stored_in):
    class Annealed(Model):
        def __init__(self):
            super().__init__()
            self.register_buffer("hooks", torch.tensor(0.0))
            self.register_buffer("mean", torch.tensor(0.0))
            self.seen = []

        def on_train_epoch_start(self):
            self.hooks += 1

        def on_train_epoch_end(self):
            self.hooks += 1
            self.mean = torch.tensor(self.seen).mean()

        def on_train_batch_end(self, *_):
            self.seen.append(7.0)
            assert self.hooks == 2 * self.current_epoch + 1
            assert self.mean == (7 if self.current_epoch else 0)

    def script(machine):
        Untrained._is_due = lambda untrained, _: untrained.epoch == stored_in
        return fit(machine, Annealed, max_epochs=4)

    _, late = hosted(script, tmp_path, late=60)
    assert late.batches[0].epoch == 2
    assert late.result["hooks"] == 8


class Classifier(LightningModule):
    STEPS = 96

    def __init__(self):
        super().__init__()
        layers = torch.nn.Linear(16, 64), torch.nn.LayerNorm(64), torch.nn.ReLU(), torch.nn.Linear(64, 6)
        self.net = torch.nn.Sequential(*layers)

    def training_step(self, batch):
        return torch.nn.functional.cross_entropy(self.net(batch[0]), batch[1])

    def configure_optimizers(self):
        optimizer = torch.optim.AdamW(self.parameters())
        scheduler = lr_scheduler.OneCycleLR(optimizer, 0.01, total_steps=self.STEPS)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


@slow
@pytest.mark.parametrize("control_variates", [False, True])
def test_an_outvoted_class_is_named_and_the_advice_helps(tmp_path, control_variates):
    def script(machine):
        """Only the last of five machines has the last class."""
        seed_everything(0)
        centers = 0.7 * torch.randn(6, 16)
        module = Classifier()
        torch.manual_seed(machine.number)
        labels = torch.full((2000,), 5) if machine.number == 4 else torch.randint(5, (2000,))
        inputs = centers[labels] + torch.randn(2000, 16)
        strategy = SlowLinkStrategy(outer=BoundedNesterov(control_variates=control_variates))
        loader = data.DataLoader(data.TensorDataset(inputs, labels), 16, shuffle=True)
        machine.trainer(strategy=strategy, max_steps=module.STEPS).fit(module, loader)
        return (module.net(inputs).argmax(1) == labels).float().mean()

    outcomes = hosted(script, tmp_path, machines=5)
    if control_variates:
        assert all(outcome.result > 0.7 and not findings(outcome) for outcome in outcomes)
    else:
        assert outcomes[4].result < 0.2
        assert all(findings(outcome) == {"unlearned"} for outcome in outcomes)
        assert "has not learned the data of machine machine4" in outcomes[0].said


@slow
def test_no_text_of_a_hyperparameter_leaves_its_machine_and_each_difference_is_named(tmp_path):
    def script(machine):
        texts = {"credentials": f"made-up-{machine.number}", "pooling_strategy": ["mean", "max"][machine.number]}
        fit(machine, partial(Model, **texts), max_epochs=1)

    _, other = hosted(script, tmp_path, check=False, late=2)
    assert "credentials" in other.said
    assert "pooling_strategy" in other.said
    assert "made-up-0" not in other.said
    assert not [
        file for file in (tmp_path / "objects").rglob("*") if file.is_file() and b"made-up" in file.read_bytes()
    ]


@slow
@pytest.mark.parametrize("own_sizes", [False, True])
def test_each_epoch_reads_the_chunk_that_was_loaded_for_it(tmp_path, own_sizes):
    sizes = [32, 256, 32, 128, 16]

    class Chunks(Model):
        def train_dataloader(self):
            own = self.trainer.strategy.site_number * own_sizes
            return data.DataLoader(
                rows(self.current_epoch + 10 * own, sizes[self.current_epoch - own]), 4, shuffle=True
            )

        def training_step(self, batch):
            self.read[self.current_epoch] += batch[2].tolist()
            return super().training_step(batch)

    def script(machine):
        module = Chunks()
        module.read = [[] for _ in sizes]
        machine.trainer(max_epochs=len(sizes), reload_dataloaders_every_n_epochs=1, limit_val_batches=0).fit(module)
        return module.read

    host, other = (outcome.result for outcome in hosted(script, tmp_path))
    for epoch, size in enumerate(sizes):
        if own_sizes:
            assert (len(set(host[epoch])), len(set(other[epoch]))) == (size, sizes[epoch - 1])
            assert len(host[epoch]) == max(size, sizes[epoch - 1])
        else:
            assert sorted(host[epoch] + other[epoch]) == list(range(size))


@pytest.mark.parametrize("content", [b"", b"[]", b'{"name": "a"}', b'{"name": "a", "read": {"x": 1}}', b"[" * 100_000])
def test_a_faulty_report_is_left_out(content):
    assert Report.parse(content) is None


def test_a_report_keeps_its_content_without_control_characters():
    samples = ({3: frozenset({1, 2})}, "f", frozenset({5}), "t", frozenset({7}))
    report = Report("a", *samples, "r", {"w": "float32:0"}, {"state": "\x1b[2Jx"})
    assert vars(Report.parse(report.encode())) == vars(report) | {"findings": {"state": "[2Jx"}}


@slow
def test_equal_samples_in_another_order_are_named_also_by_a_host_that_only_serves(tmp_path, monkeypatch):
    def train(number):
        tensors = [tensor.flip(0) if number else tensor for tensor in rows().tensors]
        return data.DataLoader(data.TensorDataset(*tensors), 8, shuffle=True)

    assert checked(tmp_path, partial(fit, train=train))["findings"] == ["data"]
    monkeypatch.setattr(host_findings, "LOOK_SECONDS", 0.01)
    said = []

    async def serve():
        task = asyncio.ensure_future(host_findings.repeat(tmp_path, said.append))
        await until(lambda: said or task.done())
        await asyncio.sleep(0.1)
        task.cancel()

    asyncio.run(serve())
    (line,) = said
    assert "--lockstep" in line
