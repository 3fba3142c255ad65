"""``dopt recipes run row_stochastic``: both strategies on several graphs and weights; a table, two figures.

Trains with the engine that trains models, 16 simulated ranks, five seeds at once, less than two minutes on two cores:
errors to the minimum of the weighted loss, next to what the report of ``dopt topology NAME --lambda`` says beforehand.
"""

from __future__ import annotations

import argparse
import os
from functools import partial
from pathlib import Path
from typing import get_args

from lightning_dopt.topology import NodeRule

from ..._common.options import positive
from ..._common.plots import log_scale
from .cifar import Cifar
from .least_squares import LeastSquares
from .strategies import Outcome, cases, compare

OUT = Path("runs") / "row_stochastic"
BLUE, RED = "#1b6ca8", "#c1442e"


def table(outcomes: list[Outcome]) -> str:
    """Rates, Theorem 7.1 and errors, one line per case."""
    head = ("graph, weights", "kappa", "match", "rho_II", "rho_I", "Thm 7.1", "error I", "error II", "I / II")
    lines = ["{:<24}{:>7}{:>7}{:>9}{:>9}{:>9}{:>10}{:>10}{:>8}".format(*head)]
    for o in outcomes:
        r, (losses, mixing) = o.report, o.last
        equal = r.kappa < 1 + 1e-9
        theorem = "-" if equal else str(r.bounds.holds).lower()
        rate = r.weighted_rate if equal else r.plain_rate  # equal weights: both have the same matrix
        lines.append(
            f"{o.case.name:<24}{r.kappa:>7.2f}{r.degree_match:>7.2f}{r.weighted_rate:>9.4f}{rate:>9.4f}{theorem:>9}"
            f"{losses:>10.4f}{mixing:>10.4f}{losses / mixing:>8.2f}"
        )
    return "\n".join(lines)


def draw_errors(outcomes: list[Outcome], path: Path, measure: str = "weighted squared error") -> Path:
    """Errors over steps, one panel per case.

    Raises:
        ImportError: matplotlib is not installed.
    """
    from matplotlib.figure import Figure

    rows = (len(outcomes) + 3) // 4
    figure = Figure(figsize=(13, 3.2 * rows), layout="constrained")
    for k, o in enumerate(outcomes):
        axes = figure.add_subplot(rows, min(4, len(outcomes)), k + 1)
        steps = range(1, len(o.losses) + 1)
        axes.plot(steps, o.losses, color=RED, label="I: weighted losses")
        axes.plot(steps, o.mixing, color=BLUE, label="II: weighted mixing", linestyle="--")
        log_scale(axes, "y")
        axes.set_title(f"{o.case.name} (kappa {o.report.kappa:.2f})", fontsize=10)
        axes.grid(alpha=0.3)
        axes.set_xlabel("steps")
    figure.axes[0].set_ylabel(measure)
    figure.axes[0].legend(fontsize=8)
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
        "geometry: kappa (bound)": [o.report.penalties.geometry for o in outcomes],
        "transient prefactor (measured)": [o.report.plain_prefactor for o in outcomes],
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
    parser.add_argument("--rule", choices=get_args(NodeRule), default="paper", help="of the row-stochastic matrix")
    parser.add_argument("--format", choices=("png", "svg"), default="png")
    parser.add_argument("--out", type=Path, default=OUT)
    parser.add_argument("--paper", action="store_true", help="train ResNet-18 on CIFAR-10, as the paper does")
    parser.add_argument("--root", type=Path, default=Path("data"), help="with --paper: the folder with CIFAR-10")
    parser.add_argument("--device", default="cpu", help="with --paper: such as cuda")
    if parser.parse_args(arguments).paper:
        parser.set_defaults(seeds=1, steps=5000)
    given = parser.parse_args(arguments)
    problem: LeastSquares | Cifar
    if given.paper:
        problem = Cifar(given.root, given.n, given.seeds, given.steps, given.device)
        curves = partial(draw_errors, measure="weighted training loss")
    else:
        problem = LeastSquares(given.n, given.seeds, given.steps)
        curves = partial(draw_errors)
    outcomes = [compare(case, problem, given.rule) for case in cases(given.n)]
    print(table(outcomes))
    try:
        given.out.mkdir(parents=True, exist_ok=True)
        for draw, name in ((curves, "errors"), (draw_penalties, "penalties")):
            print(f"drawn in {os.path.relpath(draw(outcomes, given.out / f'{name}.{given.format}'))}")
    except ImportError:
        print("No figures: pip install matplotlib")
    return outcomes


if __name__ == "__main__":
    main()
