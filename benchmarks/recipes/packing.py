"""Tokens a second of ``llm/finetune`` and of TRL's ``SFTTrainer``, with and without packing, on the example chats.

distilgpt2 trains LoRA adapters for one epoch on 48 of the example chats, in float32. A batch has six padded chats, or
one packed row of up to 256 tokens. Both trainers get the same model, tokens and labels. Padding does not count as
tokens. Packing gains at most what padding had cost, which is little for these chats of similar length. On a GPU, TRL
can use FlashAttention for packed rows; that is not measured.
"""

from __future__ import annotations

import argparse
import json
import os
import tempfile
import time
import warnings
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"

import datasets
import torch
from lightning.pytorch import Trainer
from lightning_dopt.recipes.llm.finetune import CausalLM, TextData
from lightning_dopt.recipes.llm.finetune.data import EXAMPLE
from lightning_dopt.recipes.llm.finetune.stored import IGNORED
from trl import SFTConfig, SFTTrainer

from benchmarks.recipes.tokenizing import in_fork
from benchmarks.tables import RESULTS

MODEL = "distilbert/distilgpt2"
CHATS = 48
CONTEXT = 256
PADDED_BATCH = 6
"""About as many chats as fit into one packed row, so that all methods take a similar number of steps."""


def measure(tool: str, packing: bool, folder: str) -> list[str]:
    """Train for one epoch. Return its steps, the share of padding, and the chats' tokens in a processor second."""
    module = CausalLM(MODEL, lora=8, samples=0)
    batch_size = 1 if packing else PADDED_BATCH
    data = TextData(f"{folder}/chats.jsonl", val_fraction=0.0, context=CONTEXT, batch_size=batch_size, packing=packing)
    data.preview(module.tokenization)
    rows = [data.train.row(index) for index in range(len(data.train))]
    tokens = sum(len(ids) for ids, _ in rows)
    if tool == "trl":
        train = _trl(module, rows, packing, batch_size, folder)
        inputs = tokens
    else:
        train = partial(Trainer(accelerator="cpu", max_epochs=1, barebones=True).fit, module, data)
        inputs = tokens - len(rows)  # the last token of a chat is only a target
    starts, positions = [], []

    def note(layer: torch.nn.Module, args: tuple[torch.Tensor, ...]) -> None:
        if layer.training:
            starts.append(time.process_time())
            positions.append(args[0].numel())

    module.model.get_input_embeddings().register_forward_pre_hook(note)
    train()
    seconds = time.process_time() - starts[0]
    return [str(len(starts)), f"{1 - inputs / sum(positions):.0%}", f"{tokens / seconds:.0f}"]


def _trl(module: CausalLM, rows: list[Any], packing: bool, batch_size: int, folder: str) -> Callable[[], Any]:
    examples = [{"input_ids": ids.tolist(), "labels": ids.where(marks.bool(), IGNORED).tolist()} for ids, marks in rows]
    config = SFTConfig(
        folder,
        packing=packing,
        max_length=CONTEXT,
        per_device_train_batch_size=batch_size,
        num_train_epochs=1,
        use_cpu=True,
        bf16=False,
        gradient_checkpointing=False,
        max_grad_norm=0.0,
        save_strategy="no",
        report_to="none",
        disable_tqdm=True,
    )
    dataset = datasets.Dataset.from_list(examples)
    return SFTTrainer(module.model, config, train_dataset=dataset, processing_class=module.tokenizer).train


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hardware", default="one thread of a virtual CPU")
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    rows = []
    with tempfile.TemporaryDirectory() as folder:
        lines = EXAMPLE.read_bytes().splitlines(keepends=True)
        Path(folder, "chats.jsonl").write_bytes(b"".join(lines[:: len(lines) // CHATS][:CHATS]))
        for tool, name in (("ours", "`llm/finetune`"), ("trl", "`SFTTrainer`")):
            for packing in (False, True):
                figures, *_ = in_fork(partial(measure, tool, packing, folder))
                rows.append([name, "yes" if packing else "no", *figures])
                print(*rows[-1], sep=" | ", flush=True)
    table = {
        "columns": ["trainer", "packing", "steps", "padding", "tokens per processor second"],
        "rows": rows,
        "command": "python -m benchmarks.recipes.packing",
        "hardware": given.hardware,
        "spread": "one run each",
    }
    Path(RESULTS, "packing.json").write_text(json.dumps(table, indent=1) + "\n")


if __name__ == "__main__":
    main()
