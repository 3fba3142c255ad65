"""``python -m benchmarks.recipes.split``: memory, loss and bytes of ``llm/finetune_split`` against one machine. Linux only.

Further options go to every ``dopt fit``; the result is then only printed.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from importlib import import_module
from pathlib import Path
from typing import Any

import psutil

from benchmarks import tables

RESULT = tables.RESULTS / "finetune_split.json"
JOB = [
    "--model.lora=8",
    "--model.lora_targets=[q_proj,v_proj]",
    "--model.samples=0",
    "--data.max_val=12",
    "--trainer.max_steps=50",
    "--trainer.accelerator=cpu",
]
IMPORTS = (
    "peft",
    "transformers.models.llama.modeling_llama",
    "lightning_dopt.recipes.llm.finetune",
    "lightning_dopt.cli.training",
)
Result = dict[str, Any]


def machine(words: list[str]) -> None:
    """Run ``dopt fit`` in this process, and write what it has used."""
    import resource  # Windows lacks it, and can still print the table

    *_, training = map(import_module, IMPORTS)
    imports = psutil.Process().memory_info().rss
    del sys.argv[1:]
    trainer = training.DoptCLI(training.LightningModule, subclass_mode_model=True, args=words).trainer
    result = {
        "memory": 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss - imports,
        "loss": float(trainer.callback_metrics["val/loss"]),
    }
    if trainer.world_size > 1:
        ledger = trainer.strategy.ledger
        result["bytes"] = ledger.total
        result["training"] = sum(ledger.entries[label].bytes for label in ("activations", "gradients"))
        result["validation"] = ledger.entries["evaluation"].bytes
    Path("result.json").write_text(json.dumps(result))


def measure(options: list[str], machines: int) -> list[Result]:
    """Train on machines that are processes with one thread each."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
    variables = {
        "MASTER_ADDR": "127.0.0.1",
        "MASTER_PORT": str(port),
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": os.getcwd(),
    }
    command = [sys.executable, "-m", "benchmarks.recipes.split", "fit", *options, f"--trainer.num_nodes={machines}"]
    with tempfile.TemporaryDirectory() as temporary:
        folders = [tempfile.mkdtemp(dir=temporary) for _ in range(machines)]
        processes = [
            subprocess.Popen(command, cwd=folder, env=os.environ | variables | {"NODE_RANK": str(node)})
            for node, folder in enumerate(folders)
        ]
        statuses = [process.wait() for process in processes]
        if any(statuses):
            raise SystemExit(f"the machines ended with {statuses}")
        return [json.loads(Path(folder, "result.json").read_text()) for folder in folders]


def table(results: Result | None = None) -> tables.Table:
    """Memory, loss and bytes of a split fine-tune against one machine, from ``results`` or from the stored ones.

    ``llm/finetune_split`` and ``llm/finetune`` train SmolLM2-135M-Instruct on the same 50 batches, with adapters of rank 8 in
    ``q_proj`` and ``v_proj``. Both validate on 12 chats before and after, and save once.

    Both machines hold the tied embeddings, which are a fifth of this model. The other bytes are those of validation, of the
    speed test before training, and of the second machine's adapters. Adapters in all linear layers, the default, send more with
    each checkpoint, so a run with them must be longer to reach this share.
    """
    results = results or tables.stored(RESULT.stem)
    (one,) = results["one"]
    two = results["two"]
    memory = " and ".join(f"{each['memory'] / 1e6:,.0f} ({each['memory'] / one['memory']:.2f})" for each in two)
    loss = f"{two[0]['loss']:.3f} ({100 * (two[0]['loss'] / one['loss'] - 1):+.1f} %)"
    sent = sum(each["bytes"] for each in two)
    share = sum(each["training"] for each in two) / sent
    return tables.Table(
        ["", "peak memory above the imports, MB", "validation loss", "MB sent by both", "of that, training"],
        [
            ["one machine", f"{one['memory'] / 1e6:,.0f}", f"{one['loss']:.3f}", None, None],
            ["split over two", memory, loss, f"{sent / 1e6:.1f}", f"{100 * share:.0f} %"],
        ],
        "python -m benchmarks.recipes.split",
        "one CPU thread for each machine",
        "one run",
    )


def main() -> None:
    extra = sys.argv[1:]
    if extra[:1] == ["fit"]:
        machine(extra)
        return
    if {"-h", "--help"} & set(extra):
        print(__doc__)
        return
    results = {
        "two": measure(["--config=llm/finetune_split", *JOB, *extra], 2),
        "one": measure(["--config=llm/finetune", "--trainer.strategy=auto", *JOB, *extra], 1),
    }
    if not extra:
        RESULT.write_text(json.dumps(results, indent=1) + "\n")
    print(table(results).markdown())


if __name__ == "__main__":
    main()
