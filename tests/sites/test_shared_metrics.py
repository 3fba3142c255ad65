"""Validation under a launcher covers the data of all machines, and the best checkpoint is the same on each."""

import os
import time
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback, LightningModule, seed_everything
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from torch import nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from torch.utils.data import DataLoader, Subset, TensorDataset, random_split
from torchmetrics import MetricCollection
from torchmetrics.classification import BinaryAUROC, BinaryF1Score, BinaryPrecision, BinaryRecall
from torchmetrics.regression import PearsonCorrCoef

from lightning_dopt import SlowLinkStrategy
from lightning_dopt.sites.features.metrics import best, roster
from tests.support.hosted_scripts import ddp, hosted

pytestmark = pytest.mark.slow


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
        self.collection = MetricCollection(
            [BinaryAUROC(thresholds=50), BinaryPrecision(), BinaryRecall()], prefix="val_"
        )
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


def loss_of(weights, seeds):
    module = Net()
    module.load_state_dict({name: torch.as_tensor(values) for name, values in weights.items()})
    return sum(module.training_step(samples(16, seed).tensors, 0).item() for seed in seeds) / len(seeds)


def test_a_late_machine_gets_the_best_checkpoint(tmp_path):
    host, late = hosted(best_fit, tmp_path, late=36)
    assert late.result == host.result
    assert host.result["epoch"] == 0
    assert late.result["score"] == pytest.approx(late.result["loss"])
    assert len(list(tmp_path.glob("machine1/saved/*.ckpt"))) == 2, "its own best stays"
    (choice,) = tmp_path.glob("objects/metrics/best/*/*/chosen")
    assert '"names":["head.bias","head.weight"]' in choice.read_text()
    assert not list(tmp_path.glob("objects/metrics/parts/*")), "equal data need no parts"


def test_nothing_is_copied_between_machines_with_the_same_best(tmp_path):
    first, second = hosted(lambda machine: best_fit(machine, epochs=1), tmp_path)
    assert first.result == second.result
    assert "copied the" not in first.said + second.said


def best_of_fit(machine, val_seed=9, callbacks=(), **options):
    saver = ModelCheckpoint("saved", monitor="val_rising")
    machine.trainer([saver, *callbacks], **options).fit(Net(), loader(seed=machine.number), loader(16, val_seed))
    return saver.best_model_path, saver.best_model_score


def test_a_best_that_cannot_be_copied_leaves_the_path_empty(tmp_path, monkeypatch):
    async def lost(*_):
        pass

    monkeypatch.setattr(best.BestExchange, "send", lost)
    host, late = hosted(lambda machine: best_of_fit(machine, max_epochs=6), tmp_path, late=36)
    assert "epoch=0" in host.result[0]
    assert late.result == ("", None)
    assert f"machine machine0 has it at {tmp_path}/machine0/saved/epoch=0" in late.said


def test_a_best_that_has_left_with_its_machine_leaves_the_path_empty(tmp_path):
    hosted(lambda machine: best_of_fit(machine, max_epochs=2), tmp_path, machines=1)

    def script(machine):
        (tmp_path / "objects" / "machines").write_text("1")
        return machine.number and best_of_fit(machine, max_epochs=4)

    _, later = hosted(script, tmp_path)
    assert later.result == ("", None)
    assert f"machine machine0 has it at {tmp_path}/machine0/saved/epoch=0" in later.said


def test_a_machine_that_comes_after_the_end_gets_the_best_checkpoint(tmp_path):
    def script(machine):
        if machine.number:
            machine.wait_for("ended")
        machine.late = 0
        path, score = best_of_fit(machine, max_epochs=3)
        return torch.load(path, weights_only=False)["state_dict"], score

    host, late = hosted(script, tmp_path, late=1000)
    assert not late.batches
    assert host.result[1] < 1
    torch.testing.assert_close(late.result, host.result, rtol=0, atol=0)


@pytest.mark.parametrize("split", ["seeded", "disjoint"])
def test_a_split_that_does_not_leak_passes(tmp_path, split):
    def script(machine):
        whole = samples(128, 0)
        if split == "seeded":
            seed_everything(1)
        if split == "disjoint":
            whole = Subset(whole, range(machine.number, 128, 2))
        train, val = random_split(whole, [0.5, 0.5])
        machine.trainer(max_epochs=1).fit(Net(), DataLoader(train, 4, shuffle=True), DataLoader(val, 64))

    for outcome in hosted(script, tmp_path):
        assert "of the validation samples of machine" not in outcome.said


def test_scores_on_fewer_data_do_not_compete(tmp_path):
    host, late = hosted(lambda machine: best_fit(machine, val_seed=machine.number), tmp_path, late=36)
    assert "now covers 2 machines' data instead of 1" in host.said
    assert host.result["weights"] == late.result["weights"]
    assert host.result["epoch"] >= 2
    loss = loss_of(host.result["weights"], seeds=(0, 1))
    assert host.result["score"] == late.result["score"] == pytest.approx(host.result["epoch"] + loss)
    assert list(tmp_path.glob("machine0/saved/epoch=0*.ckpt"))


@pytest.mark.parametrize("fault", [{"slower": 3}, {"crash_at": 36}], ids=["slow", "restarted"])
def test_machines_with_their_own_data_stop_early_with_one_best(tmp_path, fault):
    def script(machine):
        return best_fit(machine, machine.number, [EarlyStopping("val_rising", patience=4)], epochs=20)

    host, other = hosted(script, tmp_path, **fault)
    assert host.validations[-2].metrics == other.validations[-2].metrics, "the last validation of the fit"
    assert host.result["weights"] == other.result["weights"]
    loss = pytest.approx(loss_of(host.result["weights"], seeds=(0, 1)))
    assert host.result["score"] == other.result["score"] == loss
    assert host.result["loss"] == other.result["loss"] == loss


class Recorded(Net):
    """Notes the weights and the score of each validation, and the scores that its scheduler has counted."""

    def __init__(self):
        super().__init__()
        self.seen = []

    def on_validation_epoch_start(self):
        self.weights = {name: tensor.tolist() for name, tensor in self.state_dict().items()}

    def on_validation_end(self):
        if not self.trainer.sanity_checking:
            self.seen.append((self.weights, self.trainer.callback_metrics["val_loss"].item()))

    def configure_optimizers(self):
        optimizer = super().configure_optimizers()
        self.plateau = ReduceLROnPlateau(optimizer, patience=0, threshold=0.0)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": self.plateau, "monitor": "val_loss"}}


class BothAlive(Callback):
    """A validation before the first round covers only the machines that have shown a heartbeat by then."""

    def on_train_batch_start(self, trainer, *_):
        if trainer.global_step:
            return
        alive = Path(os.environ["DOPT_STORE"], roster.ALIVE)
        while not (any(alive.glob("0-*")) and any(alive.glob("1-*"))):
            time.sleep(0.01)


@pytest.mark.parametrize("slower", [1, 3])
def test_frequent_validations_score_the_shared_model_and_are_no_plateau(tmp_path, slower):
    def script(machine):
        module = Recorded()
        saver = ModelCheckpoint("saved", monitor="val_loss")
        callbacks = [saver, EarlyStopping("val_loss", patience=1), BothAlive()]
        trainer = machine.trainer(callbacks, max_epochs=8, strategy=SlowLinkStrategy(12, fragments=1))
        trainer.fit(module, loader(16, 5 * machine.number), loader(16, 5 * machine.number))
        saved = torch.load(saver.best_model_path, weights_only=False)["state_dict"]
        return module.seen, (saved, saver.best_model_score.item()), trainer.current_epoch

    for outcome in hosted(script, tmp_path, slower=slower):
        seen, best, epochs = outcome.result
        for weights, score in [*seen, best]:
            assert score == pytest.approx(loss_of(weights, seeds=(0, 5)))
        assert len({score for _, score in seen}) < len(seen)
        assert epochs == 8
        assert {batch.lr for batch in outcome.batches} == {0.01}


def test_the_best_checkpoint_of_the_recipes_is_chosen_on_the_data_of_all_machines(tmp_path):
    def script(machine):
        saver = LastCheckpoint("saved", best="val_rising")
        machine.trainer([saver], max_epochs=6).fit(Net(), loader(seed=machine.number), loader(16, machine.number))
        return torch.load(saver.best_model_path, weights_only=False), saver.best_model_score.item()

    saved, score = hosted(script, tmp_path, late=36)[0].result
    assert saved["epoch"] >= 2
    assert score == pytest.approx(saved["epoch"] + loss_of(saved["state_dict"], seeds=(0, 1)))


@pytest.mark.parametrize("data_differ", [False, True])
def test_averages_of_each_machine_are_ranked_only_on_the_same_data(tmp_path, data_differ):
    averaging = pytest.importorskip("lightning.pytorch.callbacks.weight_averaging")

    def script(machine):
        path, score = best_of_fit(machine, machine.number * data_differ, [averaging.WeightAveraging()], max_epochs=3)
        saved = torch.load(path, weights_only=False)
        return saved["epoch"], loss_of(saved["state_dict"], seeds=(0,)), score.item()

    host, other = hosted(script, tmp_path)
    assert ("validation data of machine machine0 alone" in other.said) == data_differ
    epoch, loss, score = host.result
    assert (epoch, score) == (0, pytest.approx(loss))
    assert other.result == host.result


@pytest.mark.parametrize("dies", [False, True])
def test_a_machine_that_leaves_with_its_data_does_not_decide_the_best(tmp_path, dies):
    class Fails(Callback):
        def on_train_batch_start(self, trainer, *_):
            if trainer.global_step >= 22:
                raise OSError("the disk has failed")

    def script(machine):
        saver = ModelCheckpoint("saved", monitor="val_loss")
        callbacks = [saver, Fails()] if dies and machine.number else [saver]
        trainer = machine.trainer(callbacks, max_epochs=6, max_steps=24 if machine.number else -1)
        trainer.fit(Net(), loader(seed=5 * machine.number), loader(16, 5 * machine.number))
        return saver.best_model_path and torch.load(saver.best_model_path, weights_only=False), saver.best_model_score

    saved, score = hosted(script, tmp_path, check=False)[0].result
    assert saved["epoch"] > 2
    assert score.item() == pytest.approx(loss_of(saved["state_dict"], seeds=(0,)))


class Tested(Net):
    __test__ = False

    def __init__(self, auroc=None):
        super().__init__()
        self.auroc = auroc or BinaryAUROC(thresholds=50)

    def validation_step(self, batch, index):
        super().validation_step(batch, index)
        self.auroc.update(batch[0][:, 0], batch[1])
        self.log("val_auroc", self.auroc)

    test_step = validation_step


def auroc_of(metric, seeds):
    inputs, labels = map(torch.cat, zip(*(samples(16, seed).tensors for seed in seeds), strict=True))
    return pytest.approx(metric(inputs[:, 0], labels).item())


def test_a_test_waits_for_the_data_of_all_machines(tmp_path, monkeypatch):
    monkeypatch.setattr(roster, "BEAT_SECONDS", 0.5)

    def script(machine):
        module = Tested()
        machine.trainer(max_epochs=1).fit(module, loader(seed=machine.number))
        time.sleep(machine.number * 2 * roster.MISSED_BEATS * roster.BEAT_SECONDS)
        tests = [machine.trainer().test(module, loader(16, seed + machine.number))[0] for seed in (1, 3)]
        return tests, module.state_dict()

    for outcome in hosted(script, tmp_path):
        tests, weights = outcome.result
        for found, seeds in zip(tests, [(1, 2), (3, 4)], strict=True):
            assert found["val_loss"] == pytest.approx(loss_of(weights, seeds))
            assert found["val_auroc"] == auroc_of(BinaryAUROC(thresholds=50), seeds)


@pytest.mark.parametrize("other", ["has no test", "has other weights"])
def test_a_test_of_one_machine_alone_ends_with_its_own_score(tmp_path, monkeypatch, other):
    monkeypatch.setattr(roster, "BEAT_SECONDS", 0.5)

    def script(machine):
        module = Tested()
        trainer = machine.trainer(max_epochs=1)
        trainer.fit(module, loader(seed=machine.number))
        if machine.number:
            if other == "has no test":
                return None
            nn.init.zeros_(module.head.weight)
        return trainer.test(module, loader(16, machine.number))[0]["val_loss"], module.state_dict()

    score, weights = hosted(script, tmp_path)[0].result
    assert score == pytest.approx(loss_of(weights, seeds=(0,)))


def with_exact_auroc(machine, data_differ=True, sends=False, **options):
    auroc = BinaryAUROC()
    if sends:
        auroc.dopt_sends_samples = True
    machine.trainer(max_epochs=2, **options).fit(Tested(auroc), loader(), loader(16, 1 + machine.number * data_differ))


def has_predictions(folder, seed):
    predictions = samples(16, seed).tensors[0][:, 0].contiguous().numpy().tobytes()
    return any(predictions in path.read_bytes() for path in folder.glob("objects/metrics/**/*") if path.is_file())


def test_a_newcomer_that_would_send_predictions_is_refused(tmp_path):
    host, other = hosted(with_exact_auroc, tmp_path, check=False)
    assert (host.status, other.status) == (0, 1)
    assert "RefusalError: the metric 'auroc'" in other.said
    assert len(other.batches) <= 1
    assert host.validations[-1].metrics["val_auroc"] == auroc_of(BinaryAUROC(), seeds=(1,))
    assert not has_predictions(tmp_path, 1)
    assert not has_predictions(tmp_path, 2)


def test_machines_that_notice_it_later_keep_their_predictions_and_log_the_mean(tmp_path):
    mean = (auroc_of(BinaryAUROC(), seeds=(1,)).expected + auroc_of(BinaryAUROC(), seeds=(2,)).expected) / 2
    for outcome in hosted(lambda machine: with_exact_auroc(machine, num_sanity_val_steps=0), tmp_path):
        assert outcome.validations[-1].metrics["val_auroc"] == pytest.approx(mean)
    assert not has_predictions(tmp_path, 1)
    assert not has_predictions(tmp_path, 2)


@pytest.mark.parametrize("sends", [False, True], ids=["equal data", "with consent"])
def test_an_exact_auroc_that_needs_no_refusal(tmp_path, sends):
    for outcome in hosted(lambda machine: with_exact_auroc(machine, data_differ=sends, sends=sends), tmp_path):
        assert outcome.validations[-1].metrics["val_auroc"] == auroc_of(BinaryAUROC(), (1, 2) if sends else (1,))
    assert has_predictions(tmp_path, 1) == sends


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
