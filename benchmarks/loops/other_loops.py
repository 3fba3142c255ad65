"""TRL's ``SFTTrainer`` with LoRA on distilgpt2: one machine, its own DDP, and ``attach_trainer`` behind a slow link.

``python -m benchmarks.loops.other_loops [RUN ...]`` takes about two minutes for each run on two cores, and merges the
results into ``docs/_data/results/other_loops.json``. The table has the bytes; losses and times are printed.
``DOPT_BENCHMARK_DATA`` names the folder with ``tinyshakespeare/input.txt``.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

import datasets
import peft
import torch
import transformers
import trl

import lightning_dopt as dopt
from benchmarks import tables
from benchmarks.second_machine.jobs import DISTILGPT2, JOBS
from benchmarks.support import ranks
from lightning_dopt_command.slow import interface_bytes

JOB = JOBS["lora"]
MBIT, MS, STEPS, SAVED = 20.0, 25.0, 96, 80
RUNS = {"alone": "one machine", "ddp": "its own DDP, without a limit", "slow_link": "`slow_link`"}
RESULTS = tables.RESULTS / "other_loops.json"
Result = dict[str, Any]


class Meter(transformers.TrainerCallback):
    """The times at which steps end, and the interface's counter when training begins."""

    def __init__(self, interface: str) -> None:
        self.interface = interface
        self.ends: dict[int, float] = {}

    def sent(self) -> int:
        return interface_bytes(self.interface)[0]

    def on_step_begin(self, *_: Any, **__: Any) -> None:
        if not self.ends:
            self.at_start = self.sent()

    def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
        self.ends[state.global_step] = time.perf_counter()
        control.should_save = state.global_step == SAVED

    def seconds(self) -> float:
        """The mean from the end of one step to that of the next, with logs and waits, but without the checkpoint."""
        ends = self.ends
        return statistics.mean(ends[step + 1] - ends[step] for step in ends if step + 1 in ends and step != SAVED)


def _rows(inputs: torch.Tensor) -> datasets.Dataset:
    return datasets.Dataset.from_dict({"input_ids": inputs.tolist()})


def train(name: str, out: Path) -> None:
    """One run on this node."""
    rank, meter = os.environ["RANK"], Meter(ranks.interface() or "lo")
    if name == "alone":  # on both nodes at once, so that the cores are as busy as in the other runs
        for variable in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE"):
            del os.environ[variable]
    datasets.disable_progress_bars()
    transformers.set_seed(0)
    model = transformers.AutoModelForCausalLM.from_pretrained(DISTILGPT2, attn_pdrop=0, embd_pdrop=0, resid_pdrop=0)
    (training, _), (held_out, _) = JOB.data()
    args = trl.SFTConfig(
        "slow_link" if name == "resumed" else name,
        max_steps=STEPS,
        per_device_train_batch_size=JOB.batch_size,
        learning_rate=JOB.rate,
        warmup_steps=STEPS // 10,
        save_strategy="no",
        use_cpu=True,
        bf16=False,
        activation_checkpointing=False,
        ddp_find_unused_parameters=False,
        disable_tqdm=True,
        report_to=[],
    )
    lora = peft.LoraConfig(r=8, lora_alpha=16, target_modules="all-linear", fan_in_fan_out=True, task_type="CAUSAL_LM")
    trainer = trl.SFTTrainer(model, args, train_dataset=_rows(training), peft_config=lora, callbacks=[meter])
    trainer.remove_callback(transformers.PrinterCallback)
    if name in ("slow_link", "resumed"):
        dopt.attach_trainer(trainer, "slow_link")
    trainer.train(resume_from_checkpoint=name == "resumed")
    sent = meter.sent()
    if rank == "0":
        trained = trainer.model.eval()
        with torch.no_grad():
            loss = statistics.mean(float(trained(batch, labels=batch).loss) for batch in held_out.split(8))
        weights = torch.cat([p.detach().flatten() for p in trained.parameters() if p.requires_grad])
        found = {"loss": loss, "seconds": meter.seconds(), "start": meter.at_start, "sent": sent - meter.at_start}
        torch.save(found | {"weights": weights, "first": min(meter.ends)}, out)


def _on_nodes(name: str, folder: Path) -> Result:
    """Start a run on two nodes with a disk each. DDP's bytes and loss do not depend on the link, and it would take minutes."""
    disks, out = folder / "disks", folder / f"{name}.pt"
    disks.mkdir(exist_ok=True)
    start = ranks.behind_links(2, *((0.0, 0.0) if name == "ddp" else (MBIT, MS)), more=["--disks", str(disks)])
    offline = {"HF_HUB_OFFLINE": "1", "HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_DISABLE_PROGRESS_BARS": "1"}
    environment = os.environ | offline | {"OMP_NUM_THREADS": "1", "PYTHONPATH": str(tables.DOCS.parent)}
    command = [sys.executable, "-m", "benchmarks.loops.other_loops", name, f"--out={out}"]
    subprocess.run([*start, *command], env=environment, check=True)
    found: Result = torch.load(out)
    return found


def measure(name: str) -> Result:
    """Return the figures of a run; for ``slow_link`` also those of new processes that resume its checkpoint."""
    with tempfile.TemporaryDirectory() as folder:
        found = _on_nodes(name, Path(folder))
        weights = found.pop("weights")
        print(name, found, flush=True)
        if name == "slow_link":
            again = _on_nodes("resumed", Path(folder))
            apart = float((again["weights"] - weights).abs().max())
            print("resumed", {"first": again["first"], "loss": again["loss"], "apart": apart})
    return found


def table(runs: dict[str, Result]) -> dict[str, Any]:
    """Return the fields of the table of bytes."""
    names = [name for name in ("ddp", "slow_link") if name in runs]
    return {
        "columns": ["", "MB sent before step 1", "MB sent from then on"],
        "rows": [[RUNS[name], *(f"{runs[name][key] / 1e6:.2f}" for key in ("start", "sent"))] for name in names],
        "command": "python -m benchmarks.loops.other_loops",
        "hardware": "CPU",
        "spread": f"one run each, of {STEPS} steps",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", metavar="RUN", default=list(RUNS), help=", ".join(RUNS))
    parser.add_argument("--out", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.out:
        train(options.runs[0], options.out)
        return
    if unknown := set(options.runs) - set(RUNS):
        parser.error(f"{min(unknown)} is none of {', '.join(RUNS)}")
    transformers.AutoModelForCausalLM.from_pretrained(DISTILGPT2)  # nodes reach only each other, so download first
    transformers.AutoTokenizer.from_pretrained(DISTILGPT2)
    found = {name: measure(name) for name in options.runs}
    earlier = json.loads(RESULTS.read_text())["runs"] if RESULTS.exists() else {}
    runs = earlier | found
    fields = table(runs)
    kept = {name: {key: run[key] for key in ("start", "sent")} for name, run in runs.items()}
    RESULTS.write_text(json.dumps(fields | {"runs": kept}, indent=1) + "\n")
    if fields["rows"]:
        print(tables.table("other_loops").markdown())


if __name__ == "__main__":
    main()
