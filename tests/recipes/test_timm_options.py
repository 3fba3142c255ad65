"""The options of ``vision/finetune`` that come from timm do what timm does."""

import copy

import numpy as np
import pytest
import timm
import torch
from lightning.pytorch import Callback, seed_everything
from lightning.pytorch.callbacks import LambdaCallback, ModelCheckpoint
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.vision.pictures import PictureFolder
from timm.loss import SoftTargetCrossEntropy
from timm.utils import ModelEmaV3

from tests.support.image_folders import tiny
from tests.support.recipe_jobs import save_photos
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = pytest.mark.filterwarnings("ignore")


@pytest.fixture(autouse=True)
def _in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_photos()


def fit(module, strategy="auto", devices=1, data=(), ckpt_path=None, **options):
    seed_everything(0)
    made = trainer(strategy, devices, **{"max_epochs": 2, **options})
    made.fit(module, PictureFolder("photos", **{"batch_size": 4, **dict(data)}), ckpt_path=ckpt_path)
    return made


def loss_of(path):
    return trainer("auto", 1).validate(tiny(), PictureFolder("photos"), ckpt_path=path, verbose=False)[0]["val/loss"]


@pytest.mark.slow
@pytest.mark.parametrize(("mixup", "cutmix"), [(0.8, 0.0), (0.0, 1.0), (0.0, 0.0)])
def test_the_loss_is_that_of_timm(mixup, cutmix):
    expected, found = [], []

    def before(trainer, module, batch, index):
        mix = timm.data.Mixup(mixup, cutmix, label_smoothing=0.1, num_classes=3)
        mix.mixup_enabled = bool(mixup or cutmix)
        state = np.random.get_state()
        images, targets = mix(batch[0].clone(), batch[1])
        np.random.set_state(state)
        expected.append(SoftTargetCrossEntropy()(module(images), targets).item())

    watch = LambdaCallback(
        on_train_batch_start=before, on_before_backward=lambda _, __, loss: found.append(loss.item())
    )
    fit(tiny(mixup=mixup, cutmix=cutmix, smoothing=0.1), callbacks=[watch])
    assert found == pytest.approx(expected, abs=1e-5)


@pytest.mark.slow
def test_augmentation_and_optimizer_with_odd_batches_of_gray_images():
    module = tiny(mixup=0.2, opt="sgd", momentum=0.8)
    made = fit(module, data={"aa": "rand-m9-n8", "reprob": 0.5, "batch_size": 3, "channels": 1})
    assert {(group["momentum"], group["nesterov"]) for group in made.optimizers[0].param_groups} == {(0.8, True)}
    for name in ("RandAugment", "RandomErasing"):
        assert name in str(made.train_dataloader.dataset.transform)
        assert name not in str(made.val_dataloaders.dataset.transform)
    with pytest.raises(ValueError, match="did you mean 'lion'"):
        tiny(opt="lionn")
    with pytest.raises(ValueError, match="no such policy"):
        PictureFolder(aa="strong")


class TimmsAverage(Callback):
    def setup(self, trainer, module, stage):
        self.ema = ModelEmaV3(copy.deepcopy(module.model), 0.9998, use_warmup=True)

    def on_train_batch_end(self, trainer, module, *_):
        self.ema.update(module.model, trainer.global_step)


@pytest.mark.slow
def test_the_average_is_validated_saved_and_resumed():
    def savers():
        return [ModelCheckpoint("each", "{epoch}", "val/loss", save_top_k=-1), LastCheckpoint("saves")]

    reference, module = TimmsAverage(), tiny(model_ema=True, mixup=0.5, lr=0.01)
    made = fit(module, "slow_link", callbacks=[reference, *savers()])
    torch.testing.assert_close(module.model.state_dict(), reference.ema.module.state_dict())
    torch.testing.assert_close(torch.load("saves/last.ckpt")["state_dict"], module.state_dict())
    for path, score in made.checkpoint_callback.best_k_models.items():
        assert loss_of(path) == pytest.approx(float(score), abs=1e-5)
    resumed = tiny(model_ema=True, mixup=0.5, lr=0.01)
    fit(resumed, "slow_link", ckpt_path="each/epoch=0.ckpt", callbacks=savers())
    torch.testing.assert_close(resumed.state_dict(), module.state_dict())


@pytest.mark.slow
def test_two_ranks_end_with_the_mean_of_their_averages():
    def job(rank):
        reference, module = TimmsAverage(), tiny(model_ema=True, lr=0.01)
        made = fit(module, "slow_link", 2, {"batch_size": 2}, callbacks=[reference, LastCheckpoint("saves")])
        return flat(module), flat(reference.ema), float(made.callback_metrics["val/loss"])

    (first, average, loss), (second, other, _) = on_ranks(job)
    assert first.equal(second)
    torch.testing.assert_close(first, (average + other) / 2)
    assert loss_of("saves/last.ckpt") == pytest.approx(loss, abs=1e-5)


@pytest.mark.slow
def test_the_best_checkpoint_survives_a_resume():
    class Scores(Callback):
        def on_validation_epoch_end(self, trainer, module):
            module.log("score", [0.1, 0.9, 0.3, 0.5][trainer.current_epoch])

    for epochs in (3, 4):
        saver = LastCheckpoint("saves", best="score", best_mode="max")
        fit(tiny(), "slow_link", ckpt_path="last", max_epochs=epochs, callbacks=[Scores(), saver])
    assert [torch.load(f"saves/{name}.ckpt")["global_step"] for name in ("best", "last")] == [6, 12]
