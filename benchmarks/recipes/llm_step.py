"""Processor time and memory of a step of ``llm/finetune`` next to TRL's ``SFTTrainer``; with ``--qlora``, QLoRA next to LoRA.

distilgpt2 has 50,257 tokens. A batch has 4 x 192 tokens, of which half have a loss. All rows use float32, the same
model, batch and optimizer, and no activation checkpointing. On a GPU, TRL has kernels of its own; that is not
measured.

QLoRA trains SmolLM2-135M-Instruct with rank 8 on the example chats, in float32. Its embeddings, which stay
unquantized, are a fifth of its weights; in a 7B model they are a twenty-fifth. Peak memory includes the mapped file
of the weights.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import tempfile
import time
import warnings
from functools import partial
from pathlib import Path
from typing import Any

os.environ["HF_HUB_DISABLE_TELEMETRY"] = "1"

import datasets
import torch
from lightning.pytorch import Trainer
from lightning_dopt.recipes.llm.finetune import CausalLM, TextData
from lightning_dopt.recipes.llm.finetune.stored import IGNORED

from benchmarks.recipes.tokenizing import MODEL, in_fork
from benchmarks.tables import RESULTS

SMALL = "distilbert/distilgpt2"
STEPS = 3
BATCH = (4, 192)


def step_time(tool: str, lora: int) -> tuple[float, float]:
    """Return the first loss, and the processor seconds of a later step. The first half of each example is its prompt."""
    ids = torch.randint(50_000, BATCH, generator=torch.Generator().manual_seed(0))
    labels = ids.masked_fill(torch.arange(BATCH[1]) < BATCH[1] // 2, IGNORED)
    module = CausalLM(SMALL, lora=lora)
    model, tokens = module.model, int((labels != IGNORED).sum())
    for layer in model.modules():
        if isinstance(layer, torch.nn.Dropout):
            layer.p = 0.0  # so that the losses can be compared
    trained = [p for p in model.parameters() if p.requires_grad]
    optimizer = torch.optim.AdamW(trained, 1e-5, fused=True)

    def backward() -> torch.Tensor:
        loss = module._loss(model, ids[:, :-1], labels[:, 1:], lean=tool == "lean")[0] / tokens
        loss.backward()
        return loss.detach()

    if tool == "trl":
        from trl import SFTConfig, SFTTrainer

        options = {"use_cpu": True, "bf16": False, "gradient_checkpointing": False, "report_to": "none"}
        rows = datasets.Dataset.from_dict({"input_ids": ids.tolist()})
        with tempfile.TemporaryDirectory() as folder:
            trainer = SFTTrainer(
                model, SFTConfig(folder, **options), train_dataset=rows, processing_class=module.tokenizer
            )
        trainer.current_gradient_accumulation_steps = 1
        batch = {"input_ids": ids, "attention_mask": torch.ones_like(ids), "labels": labels}
        backward = lambda: trainer.training_step(model, dict(batch), torch.tensor(tokens))  # noqa: E731
    losses, times = [], []
    for _ in range(STEPS):
        start = time.process_time()
        losses.append(float(backward()))
        optimizer.step()
        optimizer.zero_grad()
        times.append(time.process_time() - start)
    return losses[0], statistics.mean(times[1:])


def against_trl() -> dict[str, Any]:
    from trl import SFTTrainer  # noqa: F401  # its import counts for none

    rows = []
    for lora in (8, 0):
        for tool, name in (("lean", "`llm/finetune`"), ("whole", "with the model's logits"), ("trl", "`SFTTrainer`")):
            (loss, seconds), _, _, memory = in_fork(partial(step_time, tool, lora))
            rows.append(["LoRA" if lora else "all", name, f"{loss:.4f}", f"{seconds:.2f}", f"{memory:,.0f}"])
            print(*rows[-1], sep=" | ", flush=True)
    return {"columns": ["trained", "step of", "first loss", "processor s", "peak MB, with the model"], "rows": rows}


def finetuned(**options: Any) -> list[str]:
    module = CausalLM(MODEL, lora=8, samples=0, **options)
    frozen = [p for p in module.parameters() if not p.requires_grad]
    size = sum(p.nbytes + (p.quant_state.absmax.nbytes if hasattr(p, "quant_state") else 0) for p in frozen)
    quiet = {
        "logger": False,
        "enable_checkpointing": False,
        "enable_progress_bar": False,
        "enable_model_summary": False,
    }
    trainer, data = (
        Trainer(accelerator="cpu", max_steps=16, num_sanity_val_steps=0, **quiet),
        TextData(batch_size=2, max_val=12),
    )
    before = trainer.validate(module, data, verbose=False)[0]["val/loss"]
    trainer.fit(module, data)
    return [f"{size / 1e6:.0f}", f"{before:.3f}", f"{trainer.callback_metrics['val/loss']:.3f}"]


def against_lora() -> dict[str, Any]:
    rows = []
    for name, quantize in (("LoRA", None), ("QLoRA", 4)):
        figures, _, seconds, memory = in_fork(partial(finetuned, quantize=quantize))
        rows.append([name, *figures, f"{memory:,.0f}", f"{seconds:.0f}"])
        print(*rows[-1], sep=" | ", flush=True)
    return {
        "columns": ["method", "frozen weights, MB", "loss before", "after 16 steps", "peak MB", "processor s"],
        "rows": rows,
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--qlora", action="store_true")
    parser.add_argument("--hardware", default="one thread of a virtual CPU")
    given = parser.parse_args()
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    table = against_lora() if given.qlora else against_trl()
    command = "python -m benchmarks.recipes.llm_step" + " --qlora" * given.qlora
    table |= {"command": command, "hardware": given.hardware, "spread": "one run each"}
    Path(RESULTS, "qlora.json" if given.qlora else "llm_step.json").write_text(json.dumps(table, indent=1) + "\n")


if __name__ == "__main__":
    main()
