"""``python -m benchmarks.lowrank.pretrained TEXT``: shrink a language model with ``dopt fit``, beside the dense model.

Both are fine-tuned on two ranks under ``slow_link``, at the recipe's learning rate, and exported. ``transformers`` alone loads
the exports. Perplexities are those of the text's last tenth, and of Python code, which no model is fine-tuned on.
"""

from __future__ import annotations

import argparse
import inspect
import json
import math
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import torch
import transformers

from benchmarks import tables

NAME = "HuggingFaceTB/SmolLM2-135M-Instruct"
STEPS, CONTEXT, PIECES = 16, 128, 16
FIT = f"""fit -c llm/finetune --model.name {NAME} --model.samples 0 --data.path train.txt --data.val_path val.txt
    --data.context {CONTEXT} --data.batch_size 2 --trainer.accelerator cpu --trainer.devices 2 --trainer.strategy slow_link
    --trainer.max_steps {STEPS} --trainer.num_sanity_val_steps 0"""
SHRINK = """--trainer.callbacks+=lightning_dopt.callbacks.LowRank --trainer.callbacks.rank 0.5
    --trainer.callbacks.method factored --trainer.callbacks.init svd --trainer.callbacks.calibration_batches 8"""
RUNS = {"dense": "", '`init="svd"`': SHRINK}


@torch.no_grad()
def perplexities(name: str, texts: list[str]) -> list[str]:
    """Return the perplexity of a model on evenly spaced pieces of each text."""
    tokenizer = transformers.AutoTokenizer.from_pretrained(name)
    model = transformers.AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32).eval()
    found = []
    for text in texts:
        windows = torch.tensor(tokenizer(text)["input_ids"]).unfold(0, CONTEXT + 1, CONTEXT + 1)
        pieces = windows[:: len(windows) // PIECES][:PIECES]
        losses = [model(batch, labels=batch).loss.item() for batch in pieces.split(2)]
        found.append(f"{math.exp(sum(losses) / len(losses)):,.1f}")
    return found


def fine_tune(dopt: str, options: str, text: str, folder: Path) -> int:
    """Write the export ``folder / "model"``, and return the weights that the conversion has saved."""

    def run(*words: str) -> str:
        done = subprocess.run([dopt, *words], cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        print(done.stdout, flush=True)
        done.check_returncode()
        return done.stdout

    (folder / "train.txt").write_text(text[:-2000])
    (folder / "val.txt").write_text(text[-2000:])
    said = run(*FIT.split(), *options.split())
    run("export", "runs/llm_finetune", "model")
    if not options:
        return 0
    run("chat", "model", "--prompt", "What is the capital of France?", "--max_new_tokens", "24")
    before, after = re.findall(r"([\d,]+) weights are now ([\d,]+)", said.replace(",", ""))[0]
    return int(before) - int(after)


def block_weights() -> int:
    with torch.device("meta"):
        model = transformers.AutoModelForCausalLM.from_config(transformers.AutoConfig.from_pretrained(NAME))
    return sum(weight.numel() for weight in model.model.layers.parameters())


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("--dopt", default=str(Path(sys.executable).with_name("dopt")), help="such as that of a wheel")
    args = parser.parse_args()
    torch.set_num_threads(1)
    text = args.text.read_text()
    cut = len(text) * 9 // 10
    held_out = [text[cut:], inspect.getsource(argparse)]
    rows = []
    for name, options in RUNS.items():
        with tempfile.TemporaryDirectory() as folder:
            share = 1 - fine_tune(args.dopt, options, text[:cut], Path(folder)) / block_weights()
            rows.append([name, f"{100 * share:.0f} %", *perplexities(f"{folder}/model", held_out)])
        print(*rows[-1], flush=True)
    rows.insert(0, ["dense, not fine-tuned", "100 %", *perplexities(NAME, held_out)])
    columns = ["model", "weights in the blocks", "perplexity: Shakespeare", "perplexity: Python code"]
    command = "python -m benchmarks.lowrank.pretrained tinyshakespeare/input.txt"
    spread = f"one seed and one untuned learning rate; {PIECES * CONTEXT:,} tokens of each text"
    table = tables.Table(columns, rows, command, "CPU", spread)
    print(table.markdown())
    (tables.RESULTS / "lowrank_pretrained.json").write_text(json.dumps(vars(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
