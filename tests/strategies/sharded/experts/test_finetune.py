"""``llm/finetune`` takes split experts by configuration, and its export is an ordinary model."""

from __future__ import annotations

import os
import sys

import pytest
import torch

from lightning_dopt import ShardedStrategy
from lightning_dopt.cli import main
from tests.strategies.sharded.experts.models import SIZES, transformers
from tests.support.tiny_lm import finetune, logits, save_chats, tokenizer
from tests.support.trainer_tools import on_ranks
from tests.support.versions import SHARDS

pytestmark = [pytest.mark.slow, SHARDS, pytest.mark.filterwarnings("ignore")]


def test_the_command_trains_as_ddp_and_exports_an_ordinary_model(tmp_path):
    sizes = {"vocab_size": 259, "hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.Qwen3MoeConfig(**sizes, **SIZES["qwen3_moe"], num_key_value_heads=2, initializer_range=0.2)
    start = transformers.AutoModelForCausalLM.from_config(config)
    start.save_pretrained(name := str(tmp_path / "start"))
    tokenizer().save_pretrained(name)
    chats = save_chats(tmp_path / "chats.jsonl", range(20))
    common = f"fit -c llm/finetune --model.name {name} --data.path {chats} --model.lr 0.01 --model.sample_tokens 2"
    short = "--trainer.devices 2 --trainer.accelerator cpu --trainer.max_epochs 1 --trainer.enable_progress_bar false"
    strategies = {
        "split": "expert_parallel --trainer.strategy.chunks 2",
        "plain": "ddp",
    }

    def job(rank):
        os.chdir(tmp_path)
        sys.argv = ["dopt"]
        for folder, strategy in strategies.items():
            main(f"{common} {short} --trainer.callbacks.dirpath {folder} --trainer.strategy {strategy}".split())
        with pytest.raises(ValueError, match="has an adapter, which needs all experts"):
            finetune(name, chats, ShardedStrategy(split="experts"), 2, {"lora": 2})

    on_ranks(job, timeout=200.0)
    found = []
    for folder in strategies:
        main(["export", str(tmp_path / folder / "last.ckpt"), str(tmp_path / f"{folder}_model")])
        found.append(logits(transformers.AutoModelForCausalLM.from_pretrained(tmp_path / f"{folder}_model")))
    torch.testing.assert_close(*found, rtol=0, atol=1e-3)
    assert (found[0] - logits(start)).abs().max() > 0.1
