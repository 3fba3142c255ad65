"""The parts ``tensor`` and ``tensor_loss`` of ``model_split.py``; as a program, one of their ranks."""

from __future__ import annotations

import argparse
import json
import logging
import os
import statistics
import time
import warnings
from collections.abc import Callable
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from lightning.pytorch.strategies import ModelParallelStrategy
from torch import Tensor
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks.support.ranks import interface, run_ranks
from recipes.llm import ByteGPT, TextFolder

PEER, PLAIN, INT8 = "`ModelParallelStrategy`, torch's plan", '`split="tensor"`', "`activations=Int8()`"
_split = partial(dopt.ShardedStrategy, split="tensor")
METHODS: dict[str, Callable[[], Any]] = {
    PEER: partial(ModelParallelStrategy, data_parallel_size=1, tensor_parallel_size=2),
    PLAIN: _split,
    "`tiles=4`": partial(_split, tiles=4),
    "`chunks=2`": partial(_split, chunks=2),
    INT8: partial(_split, activations=dopt.Int8()),
    "`chunks=2, activations=Int8()`": partial(_split, chunks=2, activations=dopt.Int8()),
}
WARM, TIMED, SEEDS, STEPS = 2, 7, 3, 300
_QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}


class Timed(L.LightningModule):
    """A Llama of four blocks that notes the time, and the bytes that its network interface has sent, before each step."""

    def __init__(self, width: int) -> None:
        from transformers import LlamaConfig, LlamaForCausalLM

        super().__init__()
        torch.manual_seed(0)
        sizes = {"hidden_size": width, "intermediate_size": 11 * width // 4, "num_attention_heads": 8}
        self.model = LlamaForCausalLM(LlamaConfig(vocab_size=256, num_hidden_layers=4, use_cache=False, **sizes))
        self.marks: list[tuple[float, int]] = []
        self.last_loss = 0.0

    def configure_model(self) -> None:
        """Apply the model's plan with torch, for the peer."""
        from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

        if not isinstance(self.trainer.strategy, dopt.ShardedStrategy):
            styles = {"colwise": ColwiseParallel, "rowwise": RowwiseParallel}
            plan = {name: styles[style]() for name, style in self.model.config.base_model_tp_plan.items()}
            parallelize_module(self.model.model, self.device_mesh["tensor_parallel"], plan)

    def training_step(self, batch: Tensor, batch_idx: int) -> Tensor:
        self.marks.append((time.perf_counter(), _sent()))
        loss: Tensor = self.model(batch, labels=batch).loss
        self.last_loss = loss.item()
        return loss

    def configure_optimizers(self) -> Any:
        return torch.optim.AdamW(self.parameters(), lr=3e-4, foreach=False)


def _sent() -> int:
    lines = [line.replace(":", " ").split() for line in Path("/proc/net/dev").read_text().splitlines()]
    return next((int(line[9]) for line in lines if line[0] == interface()), 0)


def _trainer(strategy: Any, steps: int, **options: Any) -> L.Trainer:
    devices = int(os.environ.get("LOCAL_WORLD_SIZE", 1))
    shape: dict[str, Any] = {"devices": devices, "num_nodes": 2 // devices, **_QUIET, **options}
    return L.Trainer(accelerator="cpu", strategy=strategy, max_steps=steps, **shape)


def _time(method: str, width: int) -> dict[str, Any]:
    module, steps = Timed(width), WARM + TIMED + 1
    tokens: Any = torch.randint(256, (8 * steps, 128), generator=torch.Generator().manual_seed(0))
    _trainer(METHODS[method](), steps).fit(module, DataLoader(tokens, 8))
    times, sent = zip(*module.marks[WARM:], strict=True)
    seconds = [after - before for before, after in pairwise(times)]
    return {"seconds": seconds, "bytes": (sent[-1] - sent[0]) / TIMED, "loss": module.last_loss}


def _train(method: str, seed: int) -> dict[str, Any]:
    L.seed_everything(seed, verbose=False)
    module, data = ByteGPT(2, 4, 64, 64, lr=3e-3), TextFolder(context=64, max_bytes=2_000_000, seed=seed)
    trainer = _trainer(METHODS[method](), STEPS, limit_val_batches=0)
    trainer.fit(module, data)
    sent = trainer.strategy.ledger.bytes  # type: ignore[attr-defined]
    with trainer.strategy.whole_model(), torch.no_grad():  # type: ignore[attr-defined]
        losses = [module._loss(batch).item() for batch in data.val_dataloader()]
    return {"bytes": sent, "loss": statistics.mean(losses)}


def _run(options: list[str], mbit: float = 0.0) -> dict[str, Any]:
    found = run_ranks("benchmarks.strategies.sharded.tensor_split", options, 2, mbit=mbit)
    if found is None:
        raise SystemExit(1)
    return found


def times(width: int = 384) -> dict[str, Any]:
    """Time steps without a limit, then behind a link on which the four sums take as long as such a step."""
    free = _run([f"--width={width}", "--methods", PEER, PLAIN, "`chunks=2`"])
    mbit = round(8e-6 * free[PLAIN]["bytes"] / statistics.median(free[PLAIN]["seconds"]))
    if not mbit:
        raise SystemExit("this part needs the links of dopt slow")
    slow, rows = _run([f"--width={width}"], mbit), []
    peer = statistics.median(slow[PEER]["seconds"])
    for method, found in slow.items():
        seconds, median = found["seconds"], statistics.median(found["seconds"])
        unlimited = f"{1e3 * statistics.median(free[method]['seconds']):,.0f}" if method in free else None
        limited = f"{1e3 * median:,.0f} ({1e3 * min(seconds):,.0f} to {1e3 * max(seconds):,.0f})"
        figures = [f"{peer / median:.2f}", f"{found['bytes'] / 1e6:.1f}", f"{found['loss']:.4f}"]
        rows.append([method, unlimited, limited, *figures])
    return {
        "columns": ["method", "no limit, ms", f"{mbit} Mbit/s, ms", "speed-up", "sent, MB", "last loss"],
        "rows": rows,
        "hardware": f"{os.cpu_count()} cores, other work at low priority",
        "spread": f"median and range of {TIMED} steps in one run",
    }


def losses() -> dict[str, Any]:
    """Train with exact and with compressed sums, from the same weights and on the same batches."""
    found, rows = _run(["--train", "--methods", PLAIN, INT8]), []
    for method, runs in found.items():
        changes = [100 * (run["loss"] / exact["loss"] - 1) for run, exact in zip(runs, found[PLAIN], strict=True)]
        change = None if method == PLAIN else ", ".join(f"{value:+.2f} %" for value in changes)
        share = runs[0]["bytes"] / found[PLAIN][0]["bytes"]
        rows.append([method, ", ".join(f"{run['loss']:.4f}" for run in runs), change, f"{share:.3f}"])
    return {
        "columns": ["method", "validation loss", "change", "share of bytes"],
        "rows": rows,
        "hardware": "two processes on a CPU",
        "spread": f"{SEEDS} seeds, listed",
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--methods", nargs="+", default=list(METHODS))
    parser.add_argument("--width", type=int, default=384)
    parser.add_argument("--train", action="store_true")
    parser.add_argument("--json", type=Path, required=True)
    args = parser.parse_args()
    warnings.simplefilter("ignore")
    logging.disable(logging.INFO)
    found: dict[str, Any] = {}
    for method in args.methods:
        found[method] = [_train(method, seed) for seed in range(SEEDS)] if args.train else _time(method, args.width)
    if torch.distributed.get_rank() == 0:
        args.json.write_text(json.dumps(found))


if __name__ == "__main__":
    main()
