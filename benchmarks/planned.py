"""Does the planner choose the fastest method? Time to a loss of its choices and of six fixed methods, on two ranks.

``python -m benchmarks.planned --data FOLDER`` trains a byte GPT and a ConvNeXt on CIFAR-10 in three parts:

1. ``--part choices`` lets ``strategy="planned"`` measure and choose behind each link of ``--links``.
2. ``--part times`` measures the seconds per step of all methods there. Run both on a quiet machine. Of several runs with
   the same ``--json`` file the fastest counts.
3. ``--part losses`` measures the validation loss of every method by step. It does not depend on links.

The time to a loss is the number of steps until then, times the seconds per step. The loss is the one that DDP has after three
quarters of its steps.

``--json FILE`` keeps what was measured. Losses that it holds are not measured again, and ``--part table`` only prints its tables.
``PROGRAM`` takes ``-n N --mbit R --ms L -- COMMAND`` and starts each rank behind a link of that speed.
"""

from __future__ import annotations

import argparse
import ast
import json
import logging
import math
import os
import statistics
import warnings
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch

import lightning_dopt as dopt
from benchmarks.end_to_end import Losses, steps_to
from benchmarks.ranks import add_link_tool, run_ranks
from benchmarks.step_time import Timer
from lightning_dopt import Plan, plans
from recipes.llm import ByteGPT, TextFolder
from recipes.vision import ImageData, TimmClassifier

RANKS = 2
POINTS = 20
"""How often the loss is measured."""
DDP = "ddp"
FIXED = {
    DDP: None,
    "compressed_ddp()": plans.compressed_ddp(),
    "terngrad()": plans.terngrad(),
    "diloco(12), int8": plans.diloco(12, 0.7, 0.5, codec="int8"),
    "diloco(48), int8": plans.diloco(48, 0.7, 0.5, codec="int8"),
    "streaming_diloco(8, 2, 3), e3m0": plans.streaming_diloco(8, 2, 3, 0.5, 0.7, 0.5, codec="e3m0"),
}
"""Methods that are compared with the planner's; ``None`` is Lightning's DDP."""


@dataclass(frozen=True)
class Task:
    """A model and its run."""

    steps: int
    lr: float


TASKS = {"text": Task(2000, 3e-3), "pictures": Task(1200, 1e-3)}


def model_of(name: str) -> L.LightningModule:
    """0.25 million parameters each."""
    task = TASKS[name]
    if name == "text":
        return ByteGPT(n_layer=2, n_head=4, n_embd=96, context=64, lr=task.lr, warmup_steps=task.steps // 10)
    return TimmClassifier(in_chans=3, lr=task.lr)


def data_of(name: str, folder: str) -> L.LightningDataModule:
    if name == "text":
        return TextFolder(context=64, batch_size=8, max_bytes=4_000_000, val_fraction=0.006)
    return ImageData(dataset="cifar10", root=folder, batch_size=32)


def plan_of(method: str) -> Plan | None:
    """The plan of a fixed method, or of a call that the planner printed."""
    if method in FIXED:
        return FIXED[method]
    call: Any = ast.parse(method, mode="eval").body
    options = {option.arg: ast.literal_eval(option.value) for option in call.keywords}
    return plans.published()[call.func.id](**options)


# ---------------------------------------------------------------------- on each rank


def fit(name: str, plan: Plan | None, folder: str, steps: int, measure: bool) -> tuple[list[tuple[int, float]], Timer]:
    """Train; return the validation losses by step if asked for, and the times of the steps."""
    L.seed_everything(0, verbose=False)
    timer, losses = Timer(), Losses()
    strategy: Any = "ddp" if plan is None else dopt.ReplicaStrategy(plan=plan)
    world, local = int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"])
    validation = {"val_check_interval": steps // POINTS, "check_val_every_n_epoch": None} if measure else {}
    trainer = L.Trainer(
        accelerator="cpu", devices=local, num_nodes=world // local, strategy=strategy, max_steps=steps, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        limit_val_batches=None if measure else 0, callbacks=[timer, losses], **validation,
    )  # fmt: skip
    trainer.fit(model_of(name), datamodule=data_of(name, folder))
    return losses.found, timer


def choice(name: str, folder: str) -> str:
    """The planner's method on these ranks: the fixed one that is the same, or its call."""
    strategy = dopt.PlannedStrategy(steps=TASKS[name].steps)
    trainer = L.Trainer(
        accelerator="cpu", devices=int(os.environ["LOCAL_WORLD_SIZE"]), num_nodes=RANKS // int(os.environ["LOCAL_WORLD_SIZE"]),
        strategy=strategy, max_steps=1, logger=False, enable_checkpointing=False, enable_progress_bar=False,
        enable_model_summary=False, limit_val_batches=0,
    )  # fmt: skip
    trainer.fit(model_of(name), datamodule=data_of(name, folder))
    assert strategy.choice is not None
    best = strategy.choice.best
    return next((fixed for fixed, same in FIXED.items() if same == best.plan), best.name)


def seconds_per_step(name: str, plan: Plan | None, folder: str) -> float:
    """Median over rounds of at least 12 steps, without the first."""
    period = max((round(1 / sync.when.rate) for sync in plan if sync.when.rate), default=1) if plan is not None else 1
    period *= math.ceil(12 / period)
    rounds = 5 if period < 40 else 3
    _, timer = fit(name, plan, folder, (1 + rounds) * period, False)
    return statistics.median(statistics.mean(timer.steps[k * period :][:period]) for k in range(1, rounds + 1))


def worker(args: argparse.Namespace) -> None:
    """One part of one task, for the given methods."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore")
    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    environment = {k: os.environ[k] for k in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")}
    name, found = args.tasks[0], {}
    for method in args.methods:
        os.environ.update(environment)  # Lightning removes these after a fit
        if args.part == "choices":
            found[method] = said = choice(name, args.data)
        elif args.part == "losses":
            found[method], _ = fit(name, plan_of(method), args.data, TASKS[name].steps, True)
            said = f"loss {found[method][-1][1]:.4f}"
        else:
            found[method] = seconds_per_step(name, plan_of(method), args.data)
            said = f"{1e3 * found[method]:.1f} ms per step"
        if environment["RANK"] == "0":
            print(f"  {method}: {said}", flush=True)
    if environment["RANK"] == "0":
        Path(args.json).write_text(json.dumps(found))


# ---------------------------------------------------------------------- table


def methods(found: dict[str, Any], links: list[float]) -> list[str]:
    """The fixed methods, and the planner's for these links."""
    return list(
        dict.fromkeys([*FIXED, *(found["choices"][f"{mbit:g}"] for mbit in links if f"{mbit:g}" in found["choices"])])
    )


def table(found: dict[str, Any], links: list[float]) -> str:
    """Loss and time to a loss by method, with the planner's choice for each link marked, and how near it is to the best."""
    losses, times, picks = found["losses"], found["times"], found["choices"]
    goal = losses[DDP][3 * POINTS // 4 - 1][1]
    steps = {method: steps_to(curve, goal) for method, curve in losses.items()}
    rows = [["", "loss", f"steps to {goal:.3f}", *(f"{mbit:g} Mbit/s" for mbit in links)]]
    for method in (method for method in methods(found, links) if method in losses):
        needed = steps[method]
        row = [method, f"{losses[method][-1][1]:.3f}", "never" if needed is None else f"{needed:.0f}"]
        for mbit in links:
            seconds = times.get(f"{mbit:g}", {}).get(method)
            cell = "" if seconds is None else f"{1e3 * seconds:.0f} ms"
            cell += "" if seconds is None or needed is None else f", {needed * seconds:.0f} s"
            row.append(f"**{cell or 'chosen'}**" if picks.get(f"{mbit:g}") == method else cell)
        rows.append(row)
    last = ["planner / best fixed method", "", ""]
    for mbit in links:
        timed = times.get(f"{mbit:g}", {})
        reached = {method: steps[method] * timed[method] for method in timed if steps.get(method) is not None}
        best = min((reached[method] for method in FIXED if method in reached), default=None)
        own = reached.get(picks.get(f"{mbit:g}"))
        last.append(f"{own / best:.2f}" if best is not None and own is not None else "")
    lines = ["| " + " | ".join(row) + " |" for row in [*rows, last]]
    return "\n".join([lines[0], "|---" * len(rows[0]) + "|", *lines[1:]])


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--tasks", nargs="+", choices=list(TASKS), default=list(TASKS))
    p.add_argument("--part", choices=("all", "choices", "times", "losses", "table"), default="all")
    p.add_argument("--data", default="data", help="folder with CIFAR-10, for pictures")
    p.add_argument("--links", nargs="+", type=float, default=[1000.0, 100.0, 20.0], help="Mbit/s")
    add_link_tool(p)
    p.add_argument("--json", default="", metavar="FILE")
    p.add_argument("--methods", nargs="+", help=argparse.SUPPRESS)  # on each rank
    args = p.parse_args()
    if args.methods:
        worker(args)
        return
    kept = Path(args.json) if args.json else None
    results: dict[str, Any] = json.loads(kept.read_text()) if kept and kept.exists() else {}
    for name in args.tasks:
        found = results.setdefault(name, {"choices": {}, "times": {}, "losses": {}})
        for part, key, missing, mbit in _runs(args, found):
            print(f"{name}, {part}, {key}", flush=True)
            options = [f"--tasks={name}", f"--part={part}", f"--data={args.data}"]
            tool = "" if part == "losses" else args.link_tool
            new = run_ranks("benchmarks.planned", [*options, "--methods", *missing], RANKS, tool, mbit)
            if new is None:
                raise SystemExit(1)
            if part == "times":
                old = found["times"].setdefault(key, {})
                new = {method: min(seconds, old.get(method, seconds)) for method, seconds in new.items()}
            (found["times"][key] if part == "times" else found[part]).update(new)
            if kept:
                kept.write_text(json.dumps(results, indent=1) + "\n")
        print(f"\n{name}\n\n{table(found, args.links)}\n", flush=True)


def _runs(args: argparse.Namespace, found: dict[str, Any]) -> Iterator[tuple[str, str, list[str], float]]:
    """Part, what it is about, methods and link of each start of the ranks."""
    if args.part in ("all", "choices"):
        yield from (("choices", f"{mbit:g}", [f"{mbit:g}"], mbit) for mbit in args.links)
    wanted = methods(found, args.links)
    if args.part in ("all", "times"):
        yield from (("times", f"{mbit:g}", wanted, mbit) for mbit in args.links)
    if args.part in ("all", "losses"):
        yield from (("losses", method, [method], 0.0) for method in wanted if method not in found["losses"])


if __name__ == "__main__":
    main()
