"""The recipe ``llm/private`` on two ranks with a pretrained model: ``python -m benchmarks.privacy.private_lora``.

Trains on the example chats with and without privacy, exports the adapters, and measures them on all held-out chats.
"""

from __future__ import annotations

import csv
import os
import tempfile
from pathlib import Path
from typing import Any

import peft
import torch
import transformers
from lightning_dopt.recipes.llm.finetune import TextData
from lightning_dopt.recipes.llm.finetune.pretrained import Tokenization
from torch.nn import functional

from benchmarks.tables import Table
from lightning_dopt import cli

MODEL, STEPS = "distilbert/distilgpt2", 16
OPTIONS = f"--model.name {MODEL} --model.samples 0 --trainer.devices 2 --trainer.max_steps {STEPS}"
FORKED = "--trainer.strategy slow_link_notebook --trainer.enable_progress_bar false --trainer.log_every_n_steps 1"
RUNS = {
    "private": "--data.batch_size 40 --trainer.check_val_every_n_epoch 4",
    "finetune": "--data.batch_size 10 --model.lora 4",
}
"""A private step draws about 10 examples on each rank, too."""


def dopt(words: str, folder: str) -> None:
    before = os.getcwd()
    os.chdir(folder)
    try:
        cli.main(words.split())
    finally:
        os.chdir(before)


def held_out_loss(model: Any, tokenizer: Any) -> str:
    """In nats for each token of the answers."""
    _, val = TextData()._read(Tokenization("", tokenizer, 1024))
    total = 0.0
    with torch.no_grad():
        for inputs, targets in (val[k] for k in range(len(val))):
            total += float(functional.cross_entropy(model(inputs[None]).logits[0], targets, reduction="sum"))
    return f"{total / int(val.targets.sum()):.2f}"


def main() -> None:
    rows = []
    for recipe, options in RUNS.items():
        with tempfile.TemporaryDirectory() as folder:
            dopt(f"fit -c llm/{recipe} {OPTIONS} {FORKED} {options}", folder)
            dopt(f"export runs/llm_{recipe}/checkpoints/last.ckpt adapter", folder)
            with Path(folder, f"runs/llm_{recipe}/version_0/metrics.csv").open() as file:
                logged = [row["privacy/epsilon"] for row in csv.DictReader(file) if row.get("privacy/epsilon")]
            model = transformers.AutoModelForCausalLM.from_pretrained(MODEL)
            tokenizer = transformers.AutoTokenizer.from_pretrained(f"{folder}/adapter")
            if not rows:
                rows.append(["pretrained", 0, held_out_loss(model, tokenizer)])
            loss = held_out_loss(peft.PeftModel.from_pretrained(model, f"{folder}/adapter"), tokenizer)
        rows.append([f"`llm/{recipe}`", f"{float(logged[-1]):.2f}" if logged else "no bound", loss])
        print(rows, flush=True)
    table = {
        "command": "python -m benchmarks.privacy.private_lora",
        "hardware": "two CPU processes",
        "spread": "one run each",
        "columns": ["model", "logged epsilon", "loss on held-out chats"],
        "rows": rows,
    }
    print(Table(**table).markdown())


if __name__ == "__main__":
    main()
