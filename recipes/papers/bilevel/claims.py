"""What the commands ``sparkle`` and ``dsoba`` share: their options, and the table and curves of transient phases."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import Tensor

from lightning_dopt.comparison import sweep

from ..._common.options import positive
from ..._common.plots import log_scale
from .. import figures
from . import quadratics, wrong_labels

DATA = {"equal data": 0.0, "slightly different data": 0.25, "very different data": 1.0}
CENTRALIZED = "centralized SOBA"


def show(curves: Mapping[str, Tensor], row: Sequence[Any], args: argparse.Namespace) -> None:
    """Print the transient phase of each method, and draw its error over the centralized one, for each entry of :data:`DATA`.

    The curves have the shape (heterogeneities, seeds, points). The phase is defined at equal learning rates, so none is tuned.
    """
    bounds = quadratics.edges(args.steps)
    centralized = curves[CENTRALIZED]
    rows = {name: [name] for name in curves if name != CENTRALIZED}
    for k, (axes, title) in enumerate(zip(row, DATA, strict=True)):

        def ratios(name: str, seed: int, k: int = k) -> list[dict[str, float]]:
            found = curves[name][k, seed] / centralized[k, seed]
            return [{"step": step, "ratio": ratio} for step, ratio in zip(bounds[1:], found.tolist(), strict=True)]

        axes.axhline(quadratics.FACTOR, color="black", linestyle="dotted", label="end of the transient phase")
        sweep(ratios, rows, {}, args.seeds, metric="ratio", progress=False).draw(axes)
        axes.set(title=title, xscale="log", ylabel=f"error / error of {CENTRALIZED}")
        log_scale(axes, "y")
        if k:
            axes.get_legend().remove()
        for name, cells in rows.items():
            steps = quadratics.transient(curves[name][k].mean(0), centralized[k].mean(0), bounds, quadratics.FACTOR)
            cells.append(f"more than {bounds[-2]:,}" if steps is None else f"{steps:,}")
    columns = ["steps of the transient phase", *DATA]
    figures.report(columns, list(rows.values()), "from the mean errors of the seeds", args.out / "transient.json")


def run(
    name: str,
    doc: str | None,
    draw: Callable[[argparse.Namespace], None],
    cleaners: Sequence[tuple[str, str]],
    words: list[str] | None,
    *,
    steps: int = 16384,
) -> None:
    """Run one of the two commands. ``cleaners`` are the topologies and methods that ``--paper`` compares."""
    parser = figures.parser_for(name, doc, "the paper's data cleaning, on all 60,000 images of Fashion-MNIST")
    parser.add_argument("--ranks", type=positive, default=16)
    parser.add_argument("--steps", type=positive, default=steps)
    parser.add_argument("--seeds", type=positive, default=4)
    parser.add_argument("--noise", type=float, default=0.3, help="standard deviation of each element of a gradient")
    parser.add_argument(
        "--table", type=positive, nargs="+", metavar="RANKS", help="print all methods and topologies instead"
    )
    group = parser.add_argument_group("with --paper")
    group.add_argument("--batch", type=positive, default=64, help="samples per rank, level and step")
    group.add_argument("--corruption", type=float, nargs="+", default=[0.1, 0.2, 0.3], help="shares of wrong labels")
    group.add_argument("--dataset", default="fashion_mnist", choices=("digits", "mnist", "fashion_mnist"))
    group.add_argument("--root", default="data", help="the folder with the files of the data set")
    args = figures.parse(parser, words, {"ranks": 10, "steps": 2000, "seeds": 1})
    if args.steps < 20:
        parser.error(f"--steps {args.steps}: must be at least 20")
    if args.paper:
        wrong_labels.compare(cleaners, args)
    elif args.table:
        quadratics.print_table(args.table, list(DATA.values()), args)
    else:
        draw(args)
