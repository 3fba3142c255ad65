"""``LastCheckpoint`` with Lightning's own strategies: wherever a run is stopped, the same command continues it exactly."""

import os
import signal
from pathlib import Path

import pytest
import torch
from lightning.pytorch import Callback
from lightning_dopt.recipes.last_checkpoint import LastCheckpoint
from lightning_dopt.recipes.llm.pretrain import Pretraining

from tests.support.tiny_lm import CausalLM, TextData, save_model
from tests.support.trainer_tools import flat, trainer

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore")]
EPOCH = 4
"""Batches."""


class Batches(Callback):
    """Keeps each batch with its learning rate, and sends SIGTERM in some."""

    def __init__(self, stops=()):
        self.seen, self.stops = [], stops

    def on_train_batch_start(self, trainer, module, batch, index):
        assert trainer.num_training_batches == EPOCH
        self.seen.append((trainer.current_epoch, batch[0].tolist(), trainer.optimizers[0].param_groups[0]["lr"]))
        if len(self.seen) in self.stops:
            os.kill(os.getpid(), signal.SIGTERM)


def fit(recipe, folder, batches, accumulate):
    if recipe == "pretrain":
        module, length = Pretraining("llama", samples=0, warmup_steps=2, tokens=3 * EPOCH * 4 * 16), {}
    else:
        module, length = CausalLM("llama", lr=0.01, samples=0), {"max_epochs": 3}
    callbacks = [batches, LastCheckpoint(folder)]
    made = trainer("auto", 1, callbacks=callbacks, accumulate_grad_batches=accumulate, **length)
    made.fit(module, TextData("text.txt", context=16, max_val=1), ckpt_path="last")
    return flat(module)


@pytest.mark.parametrize("recipe", ["pretrain", "finetune"])
@pytest.mark.parametrize("accumulate", [1, 2])
@pytest.mark.parametrize("stops", [(2,), (EPOCH,), (2, EPOCH, EPOCH + 2, 2 * EPOCH)], ids=str)
def test_no_batch_is_repeated_or_left_out(recipe, stops, accumulate, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    save_model(Path("llama"))
    Path("text.txt").write_text(" ".join(map(str, range(90))))
    whole, parts = Batches(), Batches(stops)
    expected = fit(recipe, "whole", whole, accumulate)
    for _ in stops:
        with pytest.raises(SystemExit):
            fit(recipe, "parts", parts, accumulate)
    resumed = fit(recipe, "parts", parts, accumulate)
    assert len(whole.seen) == 3 * EPOCH
    assert parts.seen == whole.seen
    assert torch.equal(resumed, expected)
