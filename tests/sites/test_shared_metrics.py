"""Validation under a launcher covers the data of all machines, and the best checkpoint is the same on each."""

from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch import nn
from torch.utils.data import DataLoader, Subset, TensorDataset, random_split
from torchmetrics import MetricCollection
from torchmetrics.classification import BinaryAUROC, BinaryF1Score, BinaryPrecision, BinaryRecall
from torchmetrics.regression import PearsonCorrCoef

from lightning_dopt import SlowLinkStrategy
from lightning_dopt.sites.features.metrics import best, exchange
from tests.support.hosted_scripts import ddp, hosted

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def waits_under_any_load(monkeypatch):
    monkeypatch.setattr(exchange, "FIRST_WAIT", 200.0)


def samples(count, seed):
    x = torch.rand(count, 4, generator=torch.Generator().manual_seed(seed))
    return TensorDataset(x, (x[:, 0] + x[:, 1] > 0.6 + seed % 5 / 5).long())


def loader(count=64, seed=0, batch_size=4):
    return DataLoader(samples(count, seed), batch_size)


class Net(LightningModule):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.frozen = nn.Linear(4, 4).requires_grad_(False)
        self.head = nn.Linear(4, 2)

    def training_step(self, batch, index):
        return nn.functional.cross_entropy(self.head(self.frozen(batch[0])), batch[1])

    def validation_step(self, batch, index):
        loss = self.training_step(batch, index)
        self.log("val_loss", loss, sync_dist=True)
        self.log("val_rising", loss + self.current_epoch, sync_dist=True)

    def configure_optimizers(self):
        return torch.optim.Adam(self.head.parameters(), 0.01)


class Measured(Net):
    """Its metrics depend on the data and the epoch only, so DDP must report the same."""

    def __init__(self):
        super().__init__()
        self.f1 = BinaryF1Score()
        self.collection = MetricCollection([BinaryAUROC(), BinaryPrecision(), BinaryRecall()], prefix="val_")
        self.pearson = PearsonCorrCoef()

    def validation_step(self, batch, index, dataloader_idx):
        x, y = batch
        scores = x[:, 0] ** (1 + self.current_epoch)
        for reduction in ("mean", "sum", "min", "max"):
            self.log(f"val_{reduction}", getattr(scores, reduction)(), sync_dist=True, reduce_fx=reduction)
        self.log("val_monitored", scores.mean())
        self.log("val_local", scores.mean())
        self.collection.update(scores, y)
        self.pearson.update(scores, y.float())
        if dataloader_idx:
            self.f1(scores, y)
            self.log("val_f1", self.f1)

    def on_validation_epoch_end(self):
        self.log_dict(self.collection.compute())
        self.log("val_pearson", self.pearson.compute(), sync_dist=True)
        self.all_gather(torch.ones(1))
        self.collection.reset()
        self.pearson.reset()


def measured_fit(machine, **options):
    stopping = EarlyStopping("val_monitored/dataloader_idx_0")
    validation = [loader(8 + 24 * machine.number, machine.number), loader(16, 2 + machine.number)]
    trainer = machine.trainer([stopping], max_epochs=2, **options)
    trainer.fit(Measured(), loader(seed=machine.number, batch_size=4 // trainer.num_devices), validation)
    return {name: float(value) for name, value in trainer.callback_metrics.items() if "val" in name}


def without_local(metrics):
    return {name: value for name, value in metrics.items() if "local" not in name and "monitored" not in name}


@pytest.fixture(scope="module")
def under_ddp(tmp_path_factory):
    return ddp(lambda machine: measured_fit(machine, use_distributed_sampler=False), tmp_path_factory.mktemp("ddp"))


def test_metrics_are_those_of_ddp(tmp_path, under_ddp):
    for ours, theirs in zip(hosted(measured_fit, tmp_path), under_ddp, strict=True):
        for found, wanted in zip(ours.validations, theirs.validations, strict=True):
            monitored = {"val_monitored/dataloader_idx_0": wanted.metrics["val_mean/dataloader_idx_0"]}
            assert found.metrics == pytest.approx(wanted.metrics | monitored, rel=1e-5)
        assert ours.said.count("cover this machine only: ") == 1
        assert "val_local" in ours.said
        assert "self.all_gather" in ours.said


def test_all_ranks_of_a_machine_count(tmp_path, under_ddp):
    def script(machine):
        if machine.number:
            return measured_fit(machine, devices=2, strategy=SlowLinkStrategy(start_method="fork"))
        return measured_fit(machine)

    for ours in hosted(script, tmp_path):
        assert without_local(ours.result) == pytest.approx(without_local(under_ddp[0].result), rel=1e-5)


def best_fit(machine, val_seed=9, callbacks=(), epochs=6, **options):
    saver = ModelCheckpoint("saved", monitor="val_rising")
    trainer = machine.trainer([saver, *callbacks], max_epochs=epochs, **options)
    trainer.fit(Net(), loader(seed=machine.number), loader(16, val_seed))
    saved = torch.load(saver.best_model_path, weights_only=False)
    (again,) = trainer.validate(dataloaders=loader(16, val_seed), ckpt_path="best", verbose=False)
    return {
        "score": float(saver.best_model_score),
        "epoch": saved["epoch"],
        "weights": {name: tensor.tolist() for name, tensor in saved["state_dict"].items()},
        "loss": again["val_loss"],
    }


def test_a_late_machine_gets_the_best_checkpoint(tmp_path):
    host, late = hosted(best_fit, tmp_path, late=36)
    assert late.result == host.result
    assert host.result["epoch"] == 0
    assert late.result["score"] == pytest.approx(late.result["loss"])
    assert len(list(tmp_path.glob("machine1/saved/*.ckpt"))) == 2, "its own best stays"
    (choice,) = filter(Path.is_file, tmp_path.glob("objects/metrics/best/**/*"))
    assert '"names":["head.bias","head.weight"]' in choice.read_text()
    assert not list(tmp_path.glob("objects/metrics/parts/*")), "equal data need no parts"


def test_nothing_is_copied_between_machines_with_the_same_best(tmp_path):
    first, second = hosted(lambda machine: best_fit(machine, epochs=1), tmp_path)
    assert first.result == second.result
    assert "copied the" not in first.said + second.said


def test_a_line_names_the_machine_with_a_best_that_cannot_be_copied(tmp_path, monkeypatch):
    async def lost(*_):
        pass

    monkeypatch.setattr(best.BestExchange, "send", lost)
    host, late = hosted(best_fit, tmp_path, late=36)
    assert late.result["score"] > host.result["score"]
    assert f"machine machine0 has it at {tmp_path}/machine0/saved/epoch=0" in late.said


@pytest.mark.parametrize("split", ["unseeded", "seeded", "disjoint"])
def test_a_split_that_leaks_gets_a_warning(tmp_path, split):
    def script(machine):
        whole = samples(128, 0)
        if split == "seeded":
            seed_everything(1)
        if split == "disjoint":
            whole = Subset(whole, range(machine.number, 128, 2))
        train, val = random_split(whole, [0.5, 0.5])
        machine.trainer(max_epochs=1).fit(Net(), DataLoader(train, 4, shuffle=True), DataLoader(val, 64))

    for outcome in hosted(script, tmp_path):
        assert ("of the validation samples of machine" in outcome.said) == (split == "unseeded")


def test_scores_on_fewer_data_do_not_compete(tmp_path):
    host, late = hosted(lambda machine: best_fit(machine, val_seed=machine.number), tmp_path, late=36)
    assert "forget their best scores" in host.said
    assert host.result["weights"] == late.result["weights"]
    assert host.result["epoch"] >= 2
    mean = (host.result["loss"] + late.result["loss"]) / 2
    assert host.result["score"] == late.result["score"] == pytest.approx(host.result["epoch"] + mean, abs=0.02)
    assert list(tmp_path.glob("machine0/saved/epoch=0*.ckpt"))


@pytest.mark.parametrize("fault", [{"slower": 3}, {"crash_at": 36}], ids=["slow", "restarted"])
def test_machines_with_their_own_data_stop_early_with_one_best(tmp_path, fault):
    def script(machine):
        return best_fit(machine, machine.number, [EarlyStopping("val_rising", patience=4)], epochs=20)

    host, other = hosted(script, tmp_path, **fault)
    assert host.validations[-2].metrics == other.validations[-2].metrics, "the last validation of the fit"
    assert host.result["weights"] == other.result["weights"]
    mean = (host.result["loss"] + other.result["loss"]) / 2
    assert host.result["score"] == other.result["score"] == pytest.approx(mean)
    assert "forget" not in host.said + other.said
    assert "trainer.validate cover this machine only" in host.said


def test_machines_that_validate_their_own_weights_get_one_best(tmp_path):
    def script(machine):
        strategy = SlowLinkStrategy(8, fragments=1)
        return best_fit(machine, epochs=2, val_check_interval=3, strategy=strategy)

    first, second = hosted(script, tmp_path)
    assert "own weights" in first.said
    assert first.result == second.result
    assert first.result["score"] == pytest.approx(first.result["loss"])


def test_a_copied_checkpoint_has_the_states_of_callbacks(tmp_path):
    class Average(Callback):
        weights = None

        def on_validation_start(self, trainer, module):
            self.weights = module.head.bias.detach().clone()

        def state_dict(self):
            return {"weights": self.weights}

    def script(machine):
        saver = ModelCheckpoint("saved", monitor="val_rising")
        ranks = {"devices": 2, "strategy": SlowLinkStrategy(start_method="fork")} if machine.number else {}
        machine.trainer([saver, Average()], max_epochs=4, **ranks).fit(
            Net(), loader(seed=machine.number), loader(16, 9)
        )
        saved = torch.load(saver.best_model_path, weights_only=False)
        return saved["callbacks"][Average().state_key]["weights"].tolist()

    host, late = hosted(script, tmp_path, late=20)
    assert late.result == host.result
