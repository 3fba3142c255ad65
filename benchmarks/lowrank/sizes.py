"""How does CR-Net's gap to other models move with size, when all get the same training FLOPs?

``python -m benchmarks.lowrank.sizes [WIDTH ...]``; the work grows with the fourth power of the width. Runs that
``docs/_data/results/lowrank_sizes.json`` holds are not repeated.

At each width the dense model sees five tokens for each of its parameters, and every other model as many as the FLOPs of that run
pay for. Each takes the best of at least three learning rates, a factor of two apart, with a worse one on each side.
"""

from __future__ import annotations

import argparse
import math
from functools import partial
from multiprocessing import get_context

import torch
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.utils.flop_counter import FlopCounterMode

from benchmarks import tables
from benchmarks.lowrank import methods
from benchmarks.support.runs import Result, Runs
from recipes.llm import TextFolder

WIDTHS = (32, 64, 96)
NAMES = ("CR-Net", "CoLA", "dense, narrow", "LoRA", "dense")
TOKENS_PER_PARAMETER, FIRST_RATE = 5, 3e-3
COMMON = {"layers": 6, "context": 64, "batch": 16, "val_batches": 128, "rank": 0.25, "device": "cpu"}
RESULTS = tables.RESULTS / "lowrank_sizes.json"


def options(width: int) -> argparse.Namespace:
    """Return the shape of the dense model, in the form that ``methods`` takes."""
    return argparse.Namespace(**COMMON, width=width, heads=width // 16, hidden=round(8 * width / 3))


def cost(name: str, args: argparse.Namespace) -> tuple[int, int]:
    """Return the parameters of a model, and the FLOPs of a forward and backward pass over a batch."""
    model = methods.make(methods.METHODS[name], args, 0)
    # the counter does not know the CPU's fused attention
    with sdpa_kernel(SDPBackend.MATH), FlopCounterMode(display=False) as counter:
        model._loss(torch.zeros(args.batch, args.context + 1, dtype=torch.long)).backward()
    return sum(p.numel() for p in model.parameters()), counter.get_total_flops()


def train(name: str, width: int, rate: float) -> Result:
    """Train one model with the FLOPs of the dense one."""
    args = options(width)
    (dense, dense_flops), (parameters, flops) = cost("dense", args), cost(name, args)
    args.steps = round(TOKENS_PER_PARAMETER * dense / (args.batch * args.context) * dense_flops / flops)
    args.warmup = args.steps // 10
    folder = TextFolder(pattern="*.py", context=args.context, max_bytes=12_000_000)
    folder.setup("fit")
    train_text, val_text = (loader.dataset.text for loader in (folder.train_dataloader(), folder.val_dataloader()))
    loss = methods.train(methods.METHODS[name], rate, args, 0, (train_text, val_text), args.steps)["loss"]
    print(f"{width}, {name}, {rate:g}: {loss:.4f} after {args.steps} steps", flush=True)
    return {"loss": round(loss, 4) if math.isfinite(loss) else None, "parameters": parameters, "steps": args.steps}


def tune(width: int, name: str) -> None:
    """Try rates until the best has a worse one on each side."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    runs = Runs(RESULTS, COMMON | {"tokens_per_parameter": TOKENS_PER_PARAMETER})

    def loss(rate: float) -> float:
        return runs.result(f"{width}; {name}; {rate:g}", partial(train, name, width, rate))["loss"] or math.inf

    rate = FIRST_RATE * (2 if width < 64 else 1)  # narrower models take higher rates
    while (best := min((rate, rate / 2, rate * 2), key=loss)) != rate:
        rate = best


def table() -> tables.Table:
    """The best loss of each model at each width, with its rate."""
    results = {key: run for key, run in tables.stored("lowrank_sizes").items() if key != "options" and run["loss"]}
    rows = []
    for width in sorted({int(key.split("; ")[0]) for key in results}):
        best = {
            name: min((run["loss"], key.split("; ")[2]) for key, run in results.items() if f"; {key}".startswith(start))
            for name in NAMES
            for start in [f"; {width}; {name}; "]
        }
        size = next(run["parameters"] for key, run in results.items() if key.startswith(f"{width}; dense; "))
        gap = best["CR-Net"][0] / best["dense"][0] - 1
        rows.append([f"{size:,}", *(f"{loss:.3f} ({rate})" for loss, rate in best.values()), f"{gap:+.1%}"])
    columns = ["parameters of the dense model", *NAMES, "CR-Net against dense"]
    return tables.Table(columns, rows, "python -m benchmarks.lowrank.sizes", "CPU", "one seed")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("widths", nargs="*", type=int, metavar="WIDTH", default=WIDTHS, help="a multiple of 16")
    parser.add_argument("--jobs", type=int, default=2, help="models at a time, each on one thread")
    given = parser.parse_args()
    with get_context("spawn").Pool(given.jobs) as pool:
        pool.starmap(tune, [(width, name) for width in given.widths for name in NAMES], chunksize=1)
    tables.write()


if __name__ == "__main__":
    main()
