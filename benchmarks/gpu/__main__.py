"""``make gpu``: what has only been thought of for GPUs, run on one.

* Codecs: what a GPU packs, unpacked, compared with what the CPU packs; their speed in copies within the GPU's memory.
* The table that the tests run on a pretended GPU, see ``table.py`` and ``life.py``: every strategy, callback and fine-tuning recipe
  trains, validates, stops on SIGTERM, resumes, tests and predicts, and equals the CPU. Rows have up to 4 ranks; with fewer GPUs
  they share one, over gloo.
* Two hosted machines, and the copies, waits and memory of their rounds, see ``hosted.py``.
* The three advised names on two servers of two devices: memory, copies, launches and memory traffic, see ``advised.py``.
* Time of a step and peak memory on the byte GPT in bfloat16, compiled, compared with Lightning's DDP.
* CR-Net and the dense model of 130 million parameters.

It prints a table, writes ``docs/measurements/gpu.json``, and ends ``docs/measurements/index.md`` with it. ``--device
cpu`` runs the same in small, and writes nothing; nor does ``--rows``.
"""

from __future__ import annotations

import argparse
import gc
import json
import logging
import os
import sys
import time
import warnings
from argparse import Namespace
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing
from datetime import date
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from unittest import mock

import lightning as L  # noqa: N812
import torch
from torch.utils.data import DataLoader

import lightning_dopt as dopt
from benchmarks.compress.compressors import COMPRESSORS
from benchmarks.gpu import advised, hosted, life
from benchmarks.gpu.page import PAGE, RESULTS, page
from benchmarks.gpu.ranks import RankError, Ranks
from benchmarks.gpu.table import TABLE
from benchmarks.lowrank import methods as lowrank
from recipes.llm.model import ByteGPT

Row = dict[str, Any]
"""What was measured; with an entry ``error``, which is empty if all is well."""


def wait(device: str) -> None:
    """Until the GPU has done what it was told."""
    if device == "cuda":
        torch.cuda.synchronize()


def timed(work: Callable[[], object], device: str, seconds: float) -> float:
    """Seconds of one call."""
    work()
    wait(device)
    start, count = time.perf_counter(), 0
    while not count or time.perf_counter() - start < seconds:
        for _ in range(4):
            work()
        count += 4
        wait(device)
    return (time.perf_counter() - start) / count


def codecs(device: str, elements: int, seconds: float) -> Iterator[Row]:
    """Encode and decode vectors of normal numbers."""
    side = int(elements**0.5)
    x = torch.randn(side, side, generator=torch.Generator().manual_seed(0))
    far, out = x.to(device), torch.zeros(side, side, device=device)
    copy = timed(lambda: out.copy_(far), device, seconds)
    for codec in COMPRESSORS:
        row: Row = {"codec": repr(codec), "error": ""}
        try:
            payload, expected = codec.encode(far, 1), codec.encode(x, 1)
            row["equal bytes"] = float((payload.cpu() == expected).float().mean())
            there, here = torch.zeros_like(x), torch.zeros_like(x)
            codec.decode_add(expected, here, 1.0, 1)
            codec.decode_add(expected.to(device), out.zero_(), 1.0, 1)
            there.copy_(out)
            apart = float((there - here).norm() / here.norm())
            if not apart < 1e-5:
                row["error"] = f"the same message unpacked differs by {apart:.2g}"
            row["encode"] = timed(lambda c=codec: c.encode(far, 1), device, seconds) / copy  # type: ignore[misc]
            row["decode"] = timed(lambda c=codec, p=payload: c.decode_add(p, out, 1.0, 1), device, seconds) / copy  # type: ignore[misc]
            if device == "cuda":
                with mock.patch.dict(os.environ, DOPT_COMPILE="1"):
                    row["encode, compiled"] = timed(lambda c=codec: c.encode(far, 1), device, seconds) / copy  # type: ignore[misc]
        except Exception as problem:  # the others are of interest all the same
            row["error"] = f"{type(problem).__name__}: {problem}".splitlines()[0][:300]
        yield row


def table(device: str, names: Sequence[str]) -> Iterator[Row]:
    """Let rows of the table live through a run, over NCCL where there is a GPU for each rank."""
    with closing(Ranks("benchmarks.gpu.life")) as ranks:
        for name in names:
            size = TABLE[name].ranks
            shares = device == "cuda" and size > torch.cuda.device_count()
            row: Row = {"row": name, "ranks": size, "GPUs": "one, over gloo" if shares else "one each", "error": ""}
            try:
                row["apart"] = life.check(ranks, name, device, real=device == "cuda", shares=shares)
            except (AssertionError, RankError) as problem:  # the others are of interest all the same
                print(problem, file=sys.stderr)
                row["error"] = str(problem).strip().splitlines()[-1][:300]
            yield row


class Speed(L.Callback):
    """Seconds per step after the first ones, in which kernels are compiled."""

    def __init__(self, device: str, first: int) -> None:
        self.device, self.first, self.begun, self.seconds = device, first, 0.0, 0.0

    def on_train_batch_start(self, trainer: L.Trainer, *_: Any) -> None:
        if trainer.global_step == self.first:
            wait(self.device)
            self.begun = time.perf_counter()

    def on_train_end(self, trainer: L.Trainer, *_: Any) -> None:
        wait(self.device)
        self.seconds = (time.perf_counter() - self.begun) / (trainer.global_step - self.first)


def steps(device: str) -> Iterator[Row]:
    """One rank: what a strategy adds to a step when nothing is sent."""
    large = device == "cuda"
    made = {
        "DDP": L.pytorch.strategies.DDPStrategy,
        "compressed DDP": dopt.CompressedDDPStrategy,
        "DiLoCo": lambda: dopt.DiLoCoStrategy(10),
        "DDP again": L.pytorch.strategies.DDPStrategy,
    }
    for name, strategy in made.items():
        shape = {"n_layer": 12, "n_head": 12, "n_embd": 768, "context": 512} if large else {"n_layer": 1, "n_embd": 32}
        # Compiled code keeps the models before alive, and they would use up its limit of recompilations.
        torch.compiler.reset()
        trainer = None
        gc.collect()
        L.seed_everything(0, verbose=False)
        model: Any = ByteGPT(**shape, max_steps=100)
        text = torch.randint(0, 256, (16 * 64, model.context + 1), dtype=torch.uint8)
        speed, row = Speed(device, 20 if large else 2), {"strategy": name, "error": ""}
        if large:
            torch.cuda.reset_peak_memory_stats()
        try:
            trainer = L.Trainer(
                accelerator="gpu" if large else "cpu", devices=1, strategy=strategy(), max_steps=60 if large else 6,
                precision="bf16-mixed" if large else 32, logger=False, enable_checkpointing=False, enable_progress_bar=False,
                enable_model_summary=False, callbacks=[speed],
            )  # fmt: skip
            trainer.fit(torch.compile(model) if large else model, DataLoader(text, batch_size=16))
            row["ms"] = 1e3 * speed.seconds
            row["GiB"] = torch.cuda.max_memory_allocated() / 2**30 if large else 0.0
        except Exception as problem:  # the others are of interest all the same
            row["error"] = f"{type(problem).__name__}: {problem}".splitlines()[0][:300]
        yield row


def low_rank(device: str) -> Iterator[Row]:
    """CR-Net and the dense model: loss, time and memory."""
    large = device == "cuda"
    sizes = {"layers": 12, "heads": 12, "width": 768, "hidden": 2048, "context": 256, "batch": 32, "steps": 300}
    small = {"layers": 2, "heads": 2, "width": 32, "hidden": 64, "context": 32, "batch": 4, "steps": 4}
    args = Namespace(**(sizes if large else small), rank=0.25, lr=1e-3, warmup=30, val_batches=8, device=device)
    sources = sorted(Path(argparse.__file__).parent.glob("*.py"))
    text = torch.frombuffer(bytearray(b"".join(p.read_bytes() for p in sources)), dtype=torch.uint8)
    cut = len(text) * 9 // 10
    for name in ("dense", "CR-Net"):
        if large:
            torch.cuda.reset_peak_memory_stats()
        row: Row = {"model": name, "error": ""}
        try:
            start = time.perf_counter()
            row["loss"] = lowrank.train(lowrank.METHODS[name], args.lr, args, 0, (text[:cut], text[cut:]), args.steps)[
                "loss"
            ]
            wait(device)
            row["ms"] = 1e3 * (time.perf_counter() - start) / args.steps
            row["parameters"] = sum(p.numel() for p in lowrank.make(lowrank.METHODS[name], args, 0).parameters())
            row["GiB"] = torch.cuda.max_memory_allocated() / 2**30 if large else 0.0
        except Exception as problem:  # the others are of interest all the same
            row["error"] = f"{type(problem).__name__}: {problem}".splitlines()[0][:300]
        yield row


def said(value: object) -> str:
    return f"{value:.4g}" if isinstance(value, float) else str(value)


def main(arguments: list[str] | None = None) -> None:
    """Run all parts, print them, and end with status 1 if something is wrong."""
    parser = argparse.ArgumentParser(
        prog="make gpu", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--device", choices=["cuda", "cpu"], default="cuda")
    parser.add_argument("--rows", nargs="+", choices=TABLE, metavar="NAME", help="only these rows of the table")
    given = parser.parse_args(arguments)
    names = given.rows or [name for name in TABLE if name != "elastic_diloco" or find_spec("torchft")]
    if given.device == "cuda" and not torch.cuda.is_available():
        sys.exit("there is no GPU that torch can use here; make gpu DEVICE=cpu runs the same in small")
    warnings.filterwarnings("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    large = given.device == "cuda"
    parts: dict[str, Iterator[Row]] = {
        "codecs": codecs(given.device, 2**26 if large else 2**14, 0.1 if large else 0.0),
        "table": table(given.device, names),
        "hosted": iter(()) if given.rows else hosted.rows(given.device, small=not large),
        "advised names": iter(()) if given.rows else advised.rows(given.device, small=not large),
        "steps": steps(given.device),
        "low rank": low_rank(given.device),
    }
    found: dict[str, Any] = {
        "device": torch.cuda.get_device_name() if large else "CPU",
        "date": date.today().isoformat(),
        "torch": torch.__version__,
    }
    for part, rows in parts.items():
        print(f"\n{part}", flush=True)
        found[part] = []
        for row in rows:
            found[part].append(row)
            print(
                "  " + ", ".join(f"{k} {said(v)}" if k != "error" else v or "fine" for k, v in row.items()), flush=True
            )
    if large and not given.rows:
        RESULTS.write_text(json.dumps(found, indent=1) + "\n")
        PAGE.write_text(page(found))
    wrong = sum(bool(row["error"]) for part in parts for row in found[part])
    sys.exit(f"{wrong} rows are wrong" if wrong else 0)


if __name__ == "__main__":
    main()
