"""``python -m benchmarks.plans.row_choices``: how our reconstruction decides between weighted mixing and weighted losses.

Sixteen ranks with random weights solve noisy least squares. Weighted losses mix with the graph's Metropolis matrix, or with the
matrix that the rule of weighted mixing gives for equal weights. Both strategies run with and without gradient tracking.
"""

from __future__ import annotations

import json
import math

import torch
from torch import Tensor

from benchmarks import tables
from lightning_dopt.topology import NodeWeighted
from recipes.papers.row_stochastic.least_squares import LR, LeastSquares, errors_by_seed
from recipes.papers.row_stochastic.strategies import LAST, graphs, random_shares
from recipes.papers.row_stochastic.tuning import RATES

RANKS, DRAWS = 16, 10


def last_errors(problem: LeastSquares, W: Tensor, factors: Tensor, shares: Tensor, tracking: bool) -> Tensor:
    """Return the error of each draw at one fixed learning rate, and at its best one; shape (2, draws)."""
    rates = shares.new_tensor([*RATES, LR])[:, None, None] * factors
    errors = errors_by_seed(problem, W, rates, shares, tracking=tracking)[..., -LAST:].mean((-1, -2))
    errors = errors.nan_to_num(math.inf)
    best, places = errors.min(0)
    if places.min() == 0 or places.max() == len(RATES):
        print("A best learning rate is at the edge of the grid.")
    return torch.stack([errors[-1], best])


def main() -> None:
    torch.set_num_threads(1)
    problem = LeastSquares(RANKS, 3, 500)
    shares = torch.tensor([random_shares(RANKS, seed) for seed in range(DRAWS)], dtype=torch.float64)
    cells: dict[tuple[str, ...], list[str]] = {}
    for graph in graphs().values():
        weighted = torch.stack([NodeWeighted(graph, own, rule="paper").matrix(RANKS) for own in shares.tolist()])
        bases = {"Metropolis": graph, "the rule of II": NodeWeighted(graph, counts=[1] * RANKS, rule="paper")}
        for tracking in (False, True):
            mixing = last_errors(problem, weighted, torch.ones_like(shares), shares, tracking)
            for name, base in bases.items():
                losses = last_errors(problem, base.matrix(RANKS), RANKS * shares, shares, tracking)
                for rate, ratios in zip((f"{LR}", "tuned"), mixing / losses, strict=True):
                    row = cells.setdefault((rate, "yes" if tracking else "no", name), [])
                    row.append(f"{int((ratios < 1).sum())} ({ratios.quantile(0.5):.2f})")
    table = tables.Table(
        ["learning rate", "tracking", "matrix of I", *graphs()],
        [[*choices, *row] for choices, row in sorted(cells.items())],
        "python -m benchmarks.plans.row_choices",
        "CPU, simulated ranks",
        f"{DRAWS} random weights per topology, each with three seeds",
    )
    print(table.markdown())
    (tables.RESULTS / "row_choices.json").write_text(json.dumps(vars(table), indent=1) + "\n")


if __name__ == "__main__":
    main()
