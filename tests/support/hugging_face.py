"""Tiny jobs for the Trainer of transformers."""

from __future__ import annotations

import os

import pytest
import torch
import torch.distributed as dist
from torch import nn

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"
pytest.importorskip("trl")
tokenizers = pytest.importorskip("tokenizers")
transformers = pytest.importorskip("transformers")

QUIET = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "dataloader_pin_memory": False}


class Regression(nn.Module):
    def __init__(self, net, fp16=False):
        super().__init__()
        self.net, self.fp16 = net, fp16

    def forward(self, x, labels):
        with torch.autocast("cpu", torch.float16, enabled=self.fp16):
            return {"loss": (self.net(x) - labels).square().mean()}


def make(job, rank, folder, kind=transformers.Trainer, wrap=list, **options):
    """A Trainer in which each rank gets the batches of the job."""
    module, size = job.module(rank), dist.get_world_size() if dist.is_initialized() else 1
    batches = [batch for turn in zip(*map(job.batches, range(size)), strict=True) for batch in turn]
    rows = [{"x": x, "labels": y} for batch in batches for x, y in zip(*batch, strict=True)]
    given = {
        "max_steps": job.steps,
        "per_device_train_batch_size": 4,
        "gradient_accumulation_steps": job.accumulate,
        "max_grad_norm": job.clip or 0.0,
        "lr_scheduler_type": "constant",
        "train_sampling_strategy": "sequential",
        "save_strategy": "no",
    }
    args = transformers.TrainingArguments(str(folder), **QUIET | given | options)
    optimizers = (module.configure_optimizers(), None)
    trainer = kind(Regression(module.net, job.fp16), args, None, wrap(rows), rows[:16], optimizers=optimizers)
    trainer.remove_callback(transformers.PrinterCallback)
    if job.fp16:  # accelerate makes one only for accelerators
        trainer.accelerator.scaler = job.scaler()
    return trainer


WORDS = ["<pad>", "<eos>", *"abcdefgh"]


@pytest.fixture(scope="module")
def pretrained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: k for k, word in enumerate(WORDS)}, "<pad>"))
    tokenizer.pre_tokenizer = tokenizers.pre_tokenizers.WhitespaceSplit()
    special = {"pad_token": "<pad>", "eos_token": "<eos>"}
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special).save_pretrained(folder)
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.LlamaConfig(vocab_size=len(WORDS), tie_word_embeddings=True, **sizes)
    transformers.LlamaForCausalLM(config).save_pretrained(folder)
    return str(folder)
