"""DiLoCo as in its paper: data parallel training first, then long rounds. Loss at equal tokens, and bytes.

``python -m benchmarks.plans.long_rounds`` trains the byte GPT of :mod:`benchmarks.plans.equal_tokens` as DDP does for ``--dense``
steps. All methods continue from there: DDP, one rank alone, DiLoCo with 4-bit messages and error feedback, and with the first
``--sync-every`` its eager variant, in which a message travels for a whole round. The first seed chooses the
outer learning rate and momentum. Bytes are those after the dense steps.
"""

from __future__ import annotations

import argparse
from copy import deepcopy
from functools import cache, partial
from pathlib import Path

from benchmarks.plans.equal_tokens import PIECES, Training, plot, table
from benchmarks.support.runs import Result, Runs, Tuned
from lightning_dopt import ErrorFeedback, Int4, Plan, Sync, plans
from recipes._common.options import Options

OUTER = [(0.7, 0.9), (0.7, 0.5), (1.0, 0.0)]
"""Outer learning rate and momentum: the paper's, less momentum, and the plain average."""
OUTER_EAGER = [(0.4, 0.5), (0.7, 0.5)]
"""The same for eager updates: the default rate of ``eager_diloco``, and DiLoCo's."""


def compare(args: argparse.Namespace) -> dict[str, Tuned]:
    """Train all methods."""
    mean_gradient = Plan([Sync(what="gradients")])

    @cache
    def pretrained(seed: int) -> Training:
        training = Training(args, args.lr, seed)
        training.run(mean_gradient, args.workers, args.dense)
        return training

    def train(plan: Plan, ranks: int, seed: int) -> Result:
        training = deepcopy(pretrained(seed))
        return training.result(training.run(plan, ranks, args.steps))

    def diloco(every: int, outer: tuple[float, float], seed: int) -> Result:
        plan = plans.diloco(every, *outer, nesterov=outer[1] > 0, codec=ErrorFeedback(Int4()))
        return train(plan, args.workers, seed)

    def eager(every: int, outer: tuple[float, float], seed: int) -> Result:
        return train(plans.eager_diloco(every, *outer, codec=ErrorFeedback(Int4())), args.workers, seed)

    options = ("steps", "dense", "workers", "layers", "width", "lr")
    runs = Runs(args.json, {name: getattr(args, name) for name in options})
    rows = {"DDP": runs.tuned("DDP", ["-"], args.seeds, lambda _, seed: train(mean_gradient, args.workers, seed))}
    for every in args.sync_every:
        name = f"DiLoCo, rounds of {every}"
        rows[name] = runs.tuned(name, OUTER, args.seeds, partial(diloco, every))
    every = args.sync_every[0]
    name = f"eager updates, rounds of {every}"
    rows[name] = runs.tuned(name, OUTER_EAGER, args.seeds, partial(eager, every))
    rows["one rank"] = runs.tuned("one rank", ["-"], args.seeds, lambda _, seed: train(Plan([]), 1, seed))
    return rows


def main() -> None:
    parser = Options(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", type=int, default=7500, help="including the dense ones")
    parser.add_argument("--dense", type=int, default=1500)
    parser.add_argument("--sync-every", type=int, nargs="+", default=[75, 500], help="steps per round")
    parser.add_argument("--workers", type=int, default=2)
    parser.add_argument("--layers", type=int, default=2)
    parser.add_argument("--width", type=int, default=64)
    parser.add_argument("--lr", type=float, default=6e-3, help="inner learning rate")
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--json", type=Path, help="keeps results; what it has is not trained again")
    parser.add_argument("--plot", metavar="FILE")
    args = parser.parse_args()
    if args.steps <= args.dense or args.steps % PIECES:
        parser.error(f"--steps {args.steps}: must be a multiple of {PIECES}, and more than --dense {args.dense}")
    for every in args.sync_every:
        if every < 1 or (args.steps - args.dense) % every:
            parser.error(f"--sync-every {every}: must divide the {args.steps - args.dense} steps after the dense ones")
    rows = compare(args)
    print(table(rows, "outer rate, momentum"))
    if args.plot:
        plot(rows, args.steps, args.plot)


if __name__ == "__main__":
    main()
