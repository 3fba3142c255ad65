"""``dopt recipes run row_stochastic``: both strategies on several graphs and weights; a table, two figures.

Both strategies build their matrices by one rule, and take their best learning rates. Since the paper's algorithm is not known
to us, both run with and without gradient tracking. The error is the distance to the minimum of the weighted loss.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path
from typing import get_args

import torch

from lightning_dopt.comparison import Sweep, spread
from lightning_dopt.topology import NodeRule, weighted_report

from ..._common.options import positive, positive_float
from .. import figures
from .cifar import Cifar
from .least_squares import LeastSquares
from .strategies import Outcome, cases
from .tuning import LOSSES, METHODS, MIXING, RATES, tuned

OUT = Path("runs") / "row_stochastic"
BLUE, RED = "#1b6ca8", "#c1442e"


def _cells(result: Sweep) -> list[str]:
    return [f"{error} ({lr})" for _, lr, error, *_ in result.table()[1]]


def draw_errors(results: dict[str, Sweep], path: Path, measure: str = "weighted squared error") -> Path:
    """Errors over steps, one panel per case.

    Raises:
        ImportError: matplotlib is not installed.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(14, 7), layout="constrained")
    figure.suptitle(f"Ranks of unequal weight, by graph and weights, with tuned learning rates. {figures.BANDS}")
    for axes, (name, result) in zip(figure.subplots(2, len(results) // 2).T.flat, results.items(), strict=True):
        result.draw(axes)
        axes.set(title=name, yscale="log", ylabel=measure)
        axes.legend(fontsize=7, loc="upper right")
        axes.grid(alpha=0.3)
    figure.savefig(path, dpi=120)
    return path


def draw_penalties(outcomes: list[Outcome], path: Path) -> Path:
    """What Strategy I pays in the weighted geometry: bounds, and the transient growth that its matrix really has.

    Raises:
        ImportError: matplotlib is not installed.
    """
    from matplotlib.figure import Figure

    figure = Figure(figsize=(10, 4), layout="constrained")
    axes = figure.add_subplot()
    bars = {
        "geometry: sqrt of largest / smallest weight (bound)": [o.report.penalties.geometry for o in outcomes],
        "transient prefactor of the Metropolis matrix (measured)": [o.report.plain_prefactor for o in outcomes],
        "injection: sqrt of the largest weight (bound)": [o.report.penalties.injection for o in outcomes],
        "largest local step: largest weight": [o.report.penalties.step for o in outcomes],
    }
    for k, ((label, heights), color) in enumerate(
        zip(bars.items(), (RED, "#e8a090", "#f2b134", "#30506d"), strict=True)
    ):
        axes.bar([at + 0.2 * (k - 1.5) for at in range(len(outcomes))], heights, 0.2, label=label, color=color)
    axes.axhline(1.0, color=BLUE, linestyle="--", label="II: weighted mixing")
    axes.set_xticks(range(len(outcomes)), [o.case.name.replace(", ", ",\n") for o in outcomes], fontsize=8)
    axes.set_ylabel("factor")
    axes.legend(fontsize=8)
    figure.savefig(path, dpi=120)
    return path


def main(arguments: list[str] | None = None) -> list[Outcome]:
    """Compare, print and draw."""
    parser = argparse.ArgumentParser(prog="dopt recipes run row_stochastic", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("-n", type=positive, default=16, help="number of ranks")
    parser.add_argument("--seeds", type=positive, default=5)
    parser.add_argument("--steps", type=positive, default=600)
    parser.add_argument("--rule", choices=get_args(NodeRule), default="paper", help="of both matrices")
    parser.add_argument("--lr", type=positive_float, nargs="+", default=RATES, help="learning rates to try")
    parser.add_argument("--format", choices=("png", "svg"), default="png")
    parser.add_argument("--out", type=Path, default=OUT)
    parser.add_argument("--paper", action="store_true", help="train ResNet-18 on CIFAR-10, as the paper does")
    parser.add_argument("--root", type=Path, default=Path("data"), help="with --paper: the folder with CIFAR-10")
    parser.add_argument("--device", default="cpu", help="with --paper: such as cuda")
    if parser.parse_args(arguments).paper:
        parser.set_defaults(seeds=1, steps=5000, lr=[0.02])
    given = parser.parse_args(arguments)
    problem: LeastSquares | Cifar
    if given.paper:
        problem = Cifar(given.root, given.n, given.seeds, given.steps, given.device)
        measure = "weighted training loss"
    else:
        problem = LeastSquares(given.n, given.seeds, given.steps)
        measure = "weighted squared error"
    given.out.mkdir(parents=True, exist_ok=True)
    results = {}
    outcomes = []
    for case in cases(given.n):
        result = results[case.name] = tuned(case, problem, given.rule, given.lr)
        means = (torch.tensor(result.band(method).mean, dtype=torch.float64) for method in (LOSSES, MIXING))
        outcomes.append(Outcome(case, weighted_report(case.graph, given.n, case.shares, given.rule), *means))
    rows = [[name, *_cells(result)] for name, result in results.items()]
    about = f"{spread.about_seeds(given.seeds)}; the best learning rate is in brackets"
    figures.report(["graph, weights", *METHODS], rows, about, given.out / "errors.json")
    try:
        errors = draw_errors(results, given.out / f"errors.{given.format}", measure)
        penalties = draw_penalties(outcomes, given.out / f"penalties.{given.format}")
        for file in (errors, penalties):
            print(f"drawn in {os.path.relpath(file)}")
    except ImportError:
        print("No figures: pip install matplotlib")
    return outcomes


if __name__ == "__main__":
    main()
