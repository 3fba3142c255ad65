"""``python -m benchmarks.lowrank.scratch TEXT``: low-rank models from scratch, beside a narrow dense model of as many weights.

Every model gets the same search, on a seed that is not reported. With a quarter of the learning rate for the factors, or for the
matrices of dense blocks, the rate moves in factors of two until both neighbors are worse. Then half of that rate is tried for all
weights alike. Runs that ``docs/_data/results/lowrank_scratch.json`` holds are not repeated.
"""

from __future__ import annotations

import argparse
import statistics
from argparse import Namespace
from functools import partial
from pathlib import Path

import torch
from torch import Tensor

from benchmarks import tables
from benchmarks.lowrank.methods import peak
from benchmarks.support.runs import Result, Runs
from benchmarks.support.search import best_rate
from recipes.papers.llm import low_rank

NARROW = "dense, narrow"
PLAIN = "plain low rank"
MODELS = ("dense", NARROW, "diagonal", "CR-Net")
LONGER = "dense, narrow, in the diagonal's time"
"""It gets as many more steps as its steps are faster."""
ROWS = (*MODELS[:2], LONGER, *MODELS[2:])
WIDE = 512
"""A width of which only the costs are measured."""
HIDDEN = {64: 172, 128: 344, 256: 688, WIDE: 1376}
"""The width of the feed-forward layer for each width of the dense model."""
FIRST_RATES = {64: 12e-3, 128: 6e-3, 256: 3e-3}
COMMON = {"layers": 4, "heads": 4, "context": 64, "batch": 8, "rank": 0.25}
TRAINING = {"steps": 800, "warmup": 80, "val_batches": 48, "device": "cpu"}
SEEDS = (1, 2, 3)
Text = tuple[Tensor, Tensor]


def options(width: int, share: float = 1.0) -> Namespace:
    return Namespace(**COMMON, **TRAINING, width=width, hidden=HIDDEN[width], factor_lr=share)


def train(runs: Runs, text: Text, width: int, name: str, seed: int, share: float, rate: float) -> float:
    """Return the validation loss of one run."""

    def measure() -> Result:
        args = options(width, share)
        if name == LONGER:
            args.steps = round(args.steps * runs.result(f"{width}; costs", costs, text, width)["diagonal"]["time"])
            args.warmup = args.steps // 10
        method = low_rank.METHODS[NARROW if name == LONGER else name]
        loss = low_rank.train(method, rate, args, seed, text, args.steps)["loss"]
        return {"loss": round(loss, 4), "rate": rate, "share": share}

    key = f"{width}; {name}; seed {seed}; {rate:g}; {share:g}"
    loss = runs.result(key, measure)["loss"]
    print(key, loss, flush=True)
    return loss


def tune_and_repeat(runs: Runs, text: Text, width: int, name: str) -> None:
    loss = partial(train, runs, text, width, name)
    first = FIRST_RATES[width] / (2 if name == "CR-Net" else 1)
    rate, with_quarter = best_rate(partial(loss, 0, 0.25), first)
    setting = (1.0, rate / 2) if loss(0, 1.0, rate / 2) < with_quarter else (0.25, rate)
    for seed in SEEDS:
        loss(seed, *setting)


def costs(text: Text, width: int, models: tuple[str, ...] = MODELS, steps: int = 10) -> Result:
    """Return the weights, the peak bytes and the processor time of each model. They take turns, so that load hits all alike."""
    args = options(width)
    short = Namespace(**vars(args) | {"val_batches": 1})
    turns = [
        {name: low_rank.train(low_rank.METHODS[name], 1e-3, short, 0, text, steps)["seconds"] for name in models}
        for _ in range(7)
    ]
    found = {}
    for name in models:
        model = low_rank.make(low_rank.METHODS[name], args, 0)
        weights = sum(weight.numel() for weight in model.parameters())
        with_gradients_and_moments = 4 * sum(weight.nbytes for weight in model.parameters())
        found[name] = {
            "weights": weights,
            "bytes": with_gradients_and_moments + peak(model, low_rank.batches(text[0], args, 0)()),
            "time": round(statistics.median(turn[name] / turn[NARROW] for turn in turns), 2),
        }
    return found


def _loss_and_setting(runs: list[Result]) -> list[str]:
    if len(runs) < len(SEEDS):
        return ["not trained", ""]
    losses = [run["loss"] for run in runs]
    loss = f"{statistics.mean(losses):.3f} ± {statistics.stdev(losses):.3f}"
    return [loss, f"{runs[0]['rate']:g}, {runs[0]['share']:g}"]


def table() -> tables.Table:
    """The losses of the reported seeds, with time and memory against the narrow model.

    Four LLaMA-style blocks train on the bytes of Shakespeare with AdamW, for 800 steps of 512 tokens. The width is that of the
    dense model before its conversion. All models have at most the weights of CR-Net at ``rank=0.25``, which has about 60 % of
    the dense model's. So the diagonal has a ``budget=`` and a ``factor_lr=`` here.

    Each model gets the same search, on a seed that is not reported. The factors, or the matrices of dense blocks, get a share
    of 0.25 of the learning rate, and the rate moves in factors of two until both neighbors are worse. Then half of that rate
    is tried with a share of 1.

    Time is the processor time of a step. Memory is the peak of weights, gradients, moments and activations. In the rows "in the
    diagonal's time", the narrow model takes more steps, so that it trains for as long as the diagonal. They have their own search.
    """
    stored = tables.stored("lowrank_scratch")
    rows = []
    for width in HIDDEN:
        cost = stored[f"{width}; costs"]
        cost[LONGER] = cost[NARROW] | {"time": cost["diagonal"]["time"]}
        for name in (*ROWS[:3], PLAIN, *ROWS[3:]):
            starts = tuple(f"{width}; {name}; seed {seed};" for seed in SEEDS)
            runs = [run for key, run in stored.items() if key.startswith(starts)]
            if name not in cost or (name == LONGER and not runs):
                continue
            ratios = [f"{cost[name]['time']:.2f}", f"{cost[name]['bytes'] / cost[NARROW]['bytes']:.2f}"]
            rows.append([width, name, f"{cost[name]['weights']:,}", *_loss_and_setting(runs), *ratios])
    columns = ["width", "model", "weights", "validation loss", "learning rate, share", "time", "memory"]
    command = "python -m benchmarks.lowrank.scratch tinyshakespeare/input.txt"
    spread = "mean and standard deviation of three seeds; time is the median of seven turns, and memory is exact"
    return tables.Table(columns, rows, command, "one thread of 2 CPU cores, shared with other work", spread)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("text", type=Path)
    parser.add_argument("--widths", nargs="+", type=int, choices=FIRST_RATES, default=FIRST_RATES)
    parser.add_argument("--models", nargs="+", choices=ROWS, default=ROWS)
    args = parser.parse_args()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # they can triple the time of a step
    whole = torch.frombuffer(bytearray(args.text.read_bytes()), dtype=torch.uint8)
    cut = len(whole) * 9 // 10
    text = whole[:cut], whole[cut:]
    runs = Runs(tables.RESULTS / "lowrank_scratch.json", COMMON | TRAINING | {"bytes": len(whole)})
    runs.result(f"{WIDE}; costs", costs, text, WIDE, (NARROW, PLAIN, "diagonal"), 3)
    for width in args.widths:
        for name in args.models:
            tune_and_repeat(runs, text, width, name)
        runs.result(f"{width}; costs", costs, text, width)


if __name__ == "__main__":
    main()
