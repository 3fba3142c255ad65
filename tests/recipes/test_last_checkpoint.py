"""``LastCheckpoint`` with Lightning's own strategies: wherever a run is stopped, the same command continues it exactly."""

import os
import signal
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.llm.classify import LabeledTexts, TextClassifier
from lightning_dopt.recipes.llm.pretrain import Pretraining
from PIL import Image

from recipes.vision.pictures import PictureFolder
from tests.support.classified_text import save_bert, save_rows
from tests.support.image_folders import save, tiny
from tests.support.tiny_lm import CausalLM, TextData, save_model
from tests.support.trainer_tools import flat, on_ranks, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
EPOCH = 4
"""Batches."""
OFTEN = (2, EPOCH, EPOCH + 2, 2 * EPOCH)
"""Stops within epochs and at their ends."""


class Batches(Callback):
    """Keeps each batch with its learning rate, and sends SIGTERM to the last rank in some."""

    def __init__(self, stops=()):
        self.seen, self.stops = [], stops

    def on_train_batch_start(self, trainer, module, batch, index):
        assert trainer.num_training_batches == EPOCH
        inputs = batch[0]["input_ids"] if isinstance(batch[0], dict) else batch[0]
        self.seen.append((trainer.current_epoch, inputs.tolist(), trainer.optimizers[0].param_groups[0]["lr"]))
        if len(self.seen) in self.stops and trainer.global_rank == trainer.world_size - 1:
            os.kill(os.getpid(), signal.SIGTERM)


def prepare(recipe):
    """Write a model, and data for an epoch of 16 samples."""
    if recipe == "classify":
        save_bert(hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0)
        save_rows("rows.jsonl", ["cat", "dog"], range(8))
        save_rows("held.jsonl", ["cat", "dog"], [9])
    elif recipe.startswith("vision"):
        for k in range(18):  # of one color each, which random crops do not change
            save(
                Path(f"photos/{'train' if k < 16 else 'val'}/{k % 2}/{k}.png"),
                Image.new("RGB", (32, 32), (9 * k, 0, 0)),
            )
    else:
        save_model(Path("llama"))
        Path("text.txt").write_text(" ".join(map(str, range(90))))


def fit(recipe, folder, batches, accumulate, ranks):
    size, length = 4 // ranks, {"max_epochs": 3}
    if recipe == "classify":
        module, data = TextClassifier("bert"), LabeledTexts("rows.jsonl", val_path="held.jsonl", batch_size=size)
    elif recipe.startswith("vision"):
        module, data = tiny(), PictureFolder("photos", batch_size=size, num_workers=int(recipe != "vision"))
    else:
        module, data = (
            CausalLM("llama", lr=0.01, samples=0),
            TextData("text.txt", context=16, max_val=1, batch_size=size),
        )
    if recipe == "pretrain":
        module, length = Pretraining("llama", samples=0, warmup_steps=2, tokens=3 * EPOCH * 4 * 16), {}
    callbacks = [batches, LastCheckpoint(folder)]
    made = trainer(
        "ddp" if ranks > 1 else "auto", ranks, callbacks=callbacks, accumulate_grad_batches=accumulate, **length
    )
    made.fit(module, data, ckpt_path="last")
    return flat(module)


def stop_and_resume(recipe, stops, accumulate, ranks):
    whole, parts = Batches(), Batches(stops)
    expected = fit(recipe, "whole", whole, accumulate, ranks)
    for _ in stops:
        with pytest.raises(SystemExit):
            fit(recipe, "parts", parts, accumulate, ranks)
    resumed = fit(recipe, "parts", parts, accumulate, ranks)
    assert len(whole.seen) == 3 * EPOCH
    assert parts.seen == whole.seen
    assert torch.equal(resumed, expected)


@pytest.mark.parametrize("recipe", ["pretrain", "finetune", "vision with a loading process"])
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("stops", [(2,), (EPOCH,), OFTEN], ids=str)
def test_no_batch_is_repeated_or_left_out(recipe, stops, accumulate, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    prepare(recipe)
    stop_and_resume(recipe, stops, accumulate, 1)


@pytest.mark.parametrize("recipe", ["pretrain", "finetune", "classify", "vision"])
def test_nor_with_ddp_when_one_rank_gets_the_signal(recipe, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    prepare(recipe)
    on_ranks(lambda rank: stop_and_resume(recipe, OFTEN, 1, 2), timeout=200)
