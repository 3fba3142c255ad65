"""Loss, bytes, step time and time to a loss: DDP, DDP with fp16 gradients, and compressed gradients, side by side.

``python -m benchmarks.compress.end_to_end`` has two parts, since a slow link changes when a step ends and not what it computes:

1. *What is learnt.* Two processes train the same model with every arm in turn, from the same weights on the same data, and
   measure the validation loss as they go. The learning rate is the one of ``--lr`` with which DDP ends best; all arms use
   it. With ``--tuned`` each arm has its own best of these, times its factor in ``FACTORS``. The first seed chooses the rate;
   with several ``--seeds`` losses are means over them.
2. *How long a step takes.* The same arms take a few steps without a limit and behind each link of ``--links``, which
   ``dopt slow`` makes. There the bytes that the network interface has sent are shown, too.

The time to a loss is the number of steps of part 1 (interpolated) times the time of part 2. The loss is the one that DDP
has after three quarters of its steps.
"""

from __future__ import annotations

import argparse
import math
import os
import statistics
import subprocess
import sys
import tempfile
import warnings
from collections.abc import Callable
from contextlib import redirect_stdout
from functools import partial
from itertools import pairwise
from pathlib import Path
from typing import Any

import lightning as L  # noqa: N812
import torch
from torch.distributed.algorithms.ddp_comm_hooks.default_hooks import fp16_compress_hook

import lightning_dopt as dopt
from benchmarks.engine.step_time import Timer
from benchmarks.support.ranks import add_link_tool, behind_links, interface, links_work
from benchmarks.support.runs import Runs, Tuned
from lightning_dopt.compress import FP8, QSGD, BlockTopK, DCTTopK, TernGrad
from lightning_dopt_command.slow import interface_bytes
from recipes.llm import ByteGPT, TextFolder
from recipes.vision import ImageData, TimmClassifier

POINTS = 12
SETTLE, TIMED = 3, 10
ALONE = "no communication"
OWN_STEPS: dict[str, Callable[[int], Any]] = {
    "Efficient-Adam": lambda steps: dopt.EfficientAdamStrategy(),
    "Lion": lambda steps: dopt.DistributedLionStrategy(),
    "DeMo": lambda steps: dopt.DeMoStrategy(),
    "DeMo 0.9": lambda steps: dopt.DeMoStrategy(k=80, beta=0.9),
    "1-bit Adam": lambda steps: dopt.OneBitAdamStrategy(dense_steps=max(1, steps * 15 // 100)),
    "Dion": lambda steps: dopt.DionStrategy(),
    "DGC": lambda steps: dopt.ReplicaStrategy(plan=dopt.plans.dgc(0.01, warmup_steps=max(1, steps // 20))),
}
"""Methods with momentum of their own, by the number of steps; few steps time what comes after warm-up. DGC trains with SGD."""

FACTORS = {"Lion": 0.2, "DeMo": 0.2, "DeMo 0.9": 0.8, "DGC": 40.0}
"""With ``--tuned``, the learning rates of these arms relative to those of AdamW."""

ROUNDS = {"DiLoCo int8": 25}
"""Arms that do not send in every step: steps per round, which are timed as a whole."""


class FP16DDP(L.pytorch.strategies.DDPStrategy):
    """DDP with torch's fp16 hook, which Lightning registers on GPUs only."""

    def configure_ddp(self) -> None:
        super().configure_ddp()
        self.model.register_comm_hook(None, fp16_compress_hook)  # type: ignore[union-attr, operator]


def codecs() -> dict[str, dopt.compress.Codec]:
    ef = dopt.ErrorFeedback
    return {
        "fp32": dopt.Identity(),
        "fp8": ef(FP8()),
        "int8": ef(dopt.Int8()),
        "int4": ef(dopt.Int4()),
        "qsgd": QSGD(),
        "terngrad": TernGrad(clip=2.5),
        "sign": ef(dopt.Sign()),
        "top 1 %": ef(dopt.TopK(0.01)),
        "block top 1 %": ef(BlockTopK(0.01)),
        "EF21 top 5 %": dopt.EF21(dopt.TopK(0.05)),
        "DCT top 1 %": ef(DCTTopK(0.01)),
        "rand 5 %": ef(dopt.RandK(0.05)),
        "PowerSGD 4": ef(dopt.LowRank(4)),
    }


def strategy(arm: str, steps: int) -> Any:
    if arm in OWN_STEPS:
        return OWN_STEPS[arm](steps)
    if arm == ALONE:
        return dopt.LoFiStrategy()
    if arm == "DDP":
        return L.pytorch.strategies.DDPStrategy()
    if arm == "DDP fp16":
        return FP16DDP()
    if arm == "DRIVE":
        return dopt.ReplicaStrategy(plan="drive")
    if arm == "DiLoCo int8":
        return dopt.DiLoCoStrategy(sync_every=ROUNDS[arm], codec=dopt.ErrorFeedback(dopt.Int8()))
    return dopt.ReplicaStrategy(dopt.Sync(what="gradients", codec=codecs()[arm]))


def arms() -> list[str]:
    return ["DDP", "DDP fp16", *codecs(), "DRIVE", "DiLoCo int8", *OWN_STEPS]


class GPTWithSGD(ByteGPT):
    """The same model and schedule without Adam, for DGC."""

    def configure_optimizers(self) -> Any:
        found: Any = super().configure_optimizers()
        optimizer = torch.optim.SGD(self.parameters(), lr=self.lr)
        schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, found["lr_scheduler"]["scheduler"].lr_lambdas[0])
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}


def task(args: argparse.Namespace, arm: str, lr: float, steps: int) -> tuple[Any, Any]:
    if args.task == "text":
        kind = GPTWithSGD if arm == "DGC" else ByteGPT
        model: Any = kind(n_layer=4, n_head=4, n_embd=args.width, context=64, lr=lr, warmup_steps=steps // 10)
        return model, TextFolder(path=args.data, context=64, batch_size=8, max_bytes=4_000_000, val_fraction=0.006)
    images = ImageData(dataset="cifar10", root=args.data, batch_size=32, image_size=32)
    return TimmClassifier(in_chans=3, lr=lr, weight_decay=0.05), images


class CountingTimer(Timer):
    """Also the bytes that a network interface has sent."""

    def __init__(self, interface: str | None) -> None:
        super().__init__()
        self.interface = interface
        self.counts: list[int] = []

    def on_train_batch_start(self, *_: Any) -> None:
        super().on_train_batch_start()
        self.counts.append(self._sent())

    def on_train_batch_end(self, *_: Any) -> None:
        super().on_train_batch_end()
        self.last = self._sent()

    def _sent(self) -> int:
        return 0 if self.interface is None else interface_bytes(self.interface)[0]

    @property
    def sent(self) -> list[int]:
        """Bytes by step."""
        return [b - a for a, b in pairwise([*self.counts, self.last])]


class Losses(L.Callback):
    """Validation loss by step."""

    def __init__(self) -> None:
        self.found: list[tuple[int, float]] = []

    def on_validation_end(self, trainer: L.Trainer, pl_module: L.LightningModule) -> None:
        if not trainer.sanity_checking:
            self.found.append((trainer.global_step, float(trainer.callback_metrics["val/loss"])))


def fit(arm: str, args: argparse.Namespace, lr: float, seed: int, steps: int, measure: bool) -> dict[str, Any]:
    """One training; bytes are those of this rank."""
    L.seed_everything(seed, verbose=False)
    world, local = int(os.environ["WORLD_SIZE"]), int(os.environ["LOCAL_WORLD_SIZE"])
    model, data = task(args, arm, lr, args.steps)
    timer, losses, s = CountingTimer(interface()), Losses(), strategy(arm, steps)
    validation = {"val_check_interval": steps // POINTS, "check_val_every_n_epoch": None} if measure else {}
    trainer = L.Trainer(
        accelerator="cpu", devices=local, num_nodes=world // local, strategy=s, max_steps=steps, logger=False,
        enable_checkpointing=False, enable_progress_bar=False, enable_model_summary=False, num_sanity_val_steps=0,
        limit_val_batches=None if measure else 0, callbacks=[timer, losses], **validation,
    )  # fmt: skip
    try:
        trainer.fit(model, datamodule=data)
    except FloatingPointError:  # all ranks end together
        losses.found.append((steps, math.inf))
    os.environ.update(WORLD_SIZE=str(world), LOCAL_WORLD_SIZE=str(local))
    if arm.startswith("DDP"):
        size = sum(p.numel() for p in model.parameters() if p.requires_grad) * (2 if arm == "DDP fp16" else 4)
        claimed = 2 * (world - 1) * size // world
    else:
        claimed = s.world.ledger.bytes // steps
    if measure:
        curve = [(step, round(loss, 4)) for step, loss in losses.found]
        return {"loss": curve[-1][1], "bytes": claimed, "losses": curve}
    middle = statistics.mean if arm in ROUNDS else statistics.median
    return {"seconds": middle(timer.steps[SETTLE:]), "counted": statistics.mean(timer.sent[SETTLE:])}


def kept(args: argparse.Namespace) -> Runs:
    """The results of earlier calls with the same task."""
    return Runs(args.json, {name: getattr(args, name) for name in ("task", "data", "steps", "width")})


def worker(args: argparse.Namespace) -> None:
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore")
    environment = {k: os.environ[k] for k in ("RANK", "LOCAL_RANK", "WORLD_SIZE", "LOCAL_WORLD_SIZE")}

    def run(arm: str, lr: float, seed: int, steps: int = args.steps, measure: bool = True) -> dict[str, Any]:
        os.environ.update(environment)  # Lightning removes these after a fit
        return fit(arm, args, lr, seed, steps, measure)

    def timed() -> dict[str, Any]:
        found: dict[str, list[dict[str, Any]]] = {arm: [] for arm in [ALONE, *args.arms]}
        for k in range(args.rounds):
            print(f"  round {k + 1} of {args.rounds}", flush=True)
            for arm, rounds in found.items():
                rounds.append(run(arm, args.lr[0], 0, SETTLE + ROUNDS.get(arm, TIMED), False))
        return {
            arm: {"ms": [round(1e3 * r["seconds"], 1) for r in rounds], "counted": rounds[0]["counted"]}
            for arm, rounds in found.items()
        }

    with redirect_stdout(sys.stdout if environment["RANK"] == "0" else None):
        if args.part == "learning":
            learn(args, run)
        else:
            kept(args).result(_times_name(args.part, args), timed)


def _times_name(link: str, args: argparse.Namespace) -> str:
    """Times are comparable within one run only, so all arms are timed again if one is new."""
    return f"{link}, {args.rounds} rounds: {', '.join(sorted(args.arms))}"


def learn(args: argparse.Namespace, run: Callable[[str, float, int], dict[str, Any]]) -> dict[str, Tuned]:
    """Call ``run(arm, lr, seed)`` for each training that is not kept."""
    runs, found = kept(args), dict[str, Tuned]()
    for arm in sorted(args.arms, key=lambda arm: arm != "DDP") if args.seeds else []:
        rates = [round(lr * FACTORS.get(arm, 1.0), 10) for lr in args.lr]
        if found and not args.tuned:
            rates = [found["DDP"].setting]
        found[arm] = runs.tuned(arm, rates, args.seeds, partial(run, arm))
    return found


def _mean(runs: list[list[tuple[int, float]]]) -> list[tuple[int, float]]:
    return [(points[0][0], statistics.mean(loss for _, loss in points)) for points in zip(*runs, strict=True)]


def steps_to(losses: list[tuple[int, float]], goal: float) -> float | None:
    """Steps after which the loss is first at most ``goal``, between two measurements on a straight line."""
    for (a, high), (b, low) in pairwise(losses):
        if high > goal >= low:
            return a + (b - a) * (high - goal) / (high - low)
    return float(losses[0][0]) if losses[0][1] <= goal else None


def report(learnt: dict[str, Tuned], times: dict[str, dict[str, Any]]) -> str:
    """One line per arm, in Markdown."""
    curves = {arm: _mean([result["losses"] for result in row.results]) for arm, row in learnt.items()}
    goal = curves["DDP"][3 * POINTS // 4 - 1][1] if learnt else math.nan
    rows = [["method", "learning rate", "loss", "against DDP", "bytes per step", *times], ["---"] * (5 + len(times))]
    for arm in next(iter(times.values()), learnt):
        cells, steps = [arm, "", "", "", ""], None
        if arm in learnt:
            row, steps = learnt[arm], steps_to(curves[arm], goal)
            more = 100 * (row.loss / learnt["DDP"].loss - 1)
            cells[1:] = [f"{row.setting:g}", str(row), f"{more:+.1f} %", f"{row.results[0]['bytes']:,}"]
        rows.append(cells + [_time_cell(measured[arm], steps) for measured in times.values()])
    title = f"Seconds are those to a loss of {goal:.3f}.\n" if learnt and times else ""
    return title + "\n".join(f"| {' | '.join(cells)} |" for cells in rows)


def _time_cell(measured: dict[str, Any], steps: float | None) -> str:
    """Median and range of the time of a step, the time of ``steps``, and the bytes per step that the interface counted."""
    ms = statistics.median(measured["ms"])
    parts = [f"{ms:.0f} ms ({min(measured['ms']):.0f} to {max(measured['ms']):.0f})"]
    if steps is not None:
        parts.append(f"{steps * ms / 1e3:.0f} s")
    if measured["counted"]:
        parts.append(f"{measured['counted']:,.0f} B")
    return ", ".join(parts)


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument(
        "--task", choices=("text", "pictures"), default="text", help="byte GPT, or tiny ConvNeXt on CIFAR-10"
    )
    p.add_argument("--data", default=None, help="folder of texts (default: the standard library), or with CIFAR-10")
    p.add_argument("--arms", nargs="+", default=arms(), choices=arms())
    p.add_argument("--steps", type=int, default=300)
    p.add_argument("--seeds", type=int, default=1, help="0: times only")
    p.add_argument("--rounds", type=int, default=3, help="how often all arms are timed in turn; 0: losses only")
    p.add_argument("--lr", nargs="+", type=float, default=[1e-3, 2e-3, 4e-3])
    p.add_argument("--tuned", action="store_true", help="each arm has its own best learning rate")
    p.add_argument("--width", type=int, default=144, help="of the GPT: 144 are 1.03 million parameters")
    add_link_tool(p)
    p.add_argument("--links", nargs="*", type=float, default=[100.0, 20.0], help="Mbit/s")
    p.add_argument("--json", type=Path, help="keeps results; what it has is not measured again")
    p.add_argument("--part", help=argparse.SUPPRESS)
    args = p.parse_args()
    if args.part:
        worker(args)
    elif "DDP" not in args.arms:
        p.error("--arms must contain DDP")
    elif args.steps % POINTS:
        p.error(f"--steps must be a multiple of {POINTS}")
    elif args.task == "pictures" and args.data is None:
        p.error("--task pictures needs --data, a folder with CIFAR-10")
    else:
        with tempfile.TemporaryDirectory() as folder:
            args.json = args.json or Path(folder, "results.json")
            compare(args)


def compare(args: argparse.Namespace) -> None:
    """Both parts, and the table."""
    torchrun = [sys.executable, "-m", "torch.distributed.run", "--nproc_per_node=2", "--standalone"]
    launchers = {"no limit": torchrun}
    for mbit in args.links if links_work(args.link_tool) else []:
        launchers[f"{mbit:g} Mbit/s"] = [*behind_links(2, mbit, link_tool=args.link_tool), sys.executable]

    def part(title: str, launcher: list[str]) -> None:
        print(title, flush=True)
        module = ["-m", "benchmarks.compress.end_to_end", *sys.argv[1:], f"--part={title}", f"--json={args.json}"]
        subprocess.run([*launcher, *module], env=dict(os.environ, OMP_NUM_THREADS="1"), check=True)

    def missing(*what: Any) -> dict[str, Any]:
        raise SystemExit(f"{args.json}: the ranks have not written {what}")

    def timed(link: str) -> dict[str, Any]:
        part(link, launchers[link])
        return kept(args).result(_times_name(link, args), missing, link)

    runs = kept(args)
    if args.seeds:
        part("learning", torchrun)
    times = {link: runs.result(_times_name(link, args), timed, link) for link in launchers if args.rounds}
    with redirect_stdout(None):
        learnt = learn(args, missing)
    print(report(learnt, times))


if __name__ == "__main__":
    main()
