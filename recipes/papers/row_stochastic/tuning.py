"""Both strategies at their best learning rates, with and without gradient tracking."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache
from statistics import fmean

import torch
from torch import Tensor

from lightning_dopt import Plan, Sync
from lightning_dopt.comparison import Sweep, sweep
from lightning_dopt.corrections import GradientTracking
from lightning_dopt.topology import NodeRule

from .cifar import Cifar
from .least_squares import LeastSquares, errors_by_seed
from .strategies import LAST, Case

LOSSES, MIXING = "I: weighted losses", "II: weighted mixing"
TRACKING = ", tracking"
METHODS = (LOSSES, MIXING, LOSSES + TRACKING, MIXING + TRACKING)
RATES = (0.0014, 0.002, 0.0028, 0.004, 0.0056, 0.008, 0.011, 0.016, 0.023)


def plan_of(method: str, case: Case, rule: NodeRule) -> Plan:
    """Return the plan of one of :data:`METHODS`."""
    plan = case.weighted_losses(rule) if method.startswith(LOSSES) else case.weighted_mixing(rule)
    if method.endswith(TRACKING):
        tracker = Sync(what="gradients", topology=plan.syncs[0].topology)
        return Plan([tracker, *plan.syncs], [*plan.corrections, GradientTracking("semi")])
    return plan


def tuned(case: Case, problem: LeastSquares | Cifar, rule: NodeRule, rates: Sequence[float]) -> Sweep:
    """Choose each method's learning rate by its error over the last steps."""
    shares = torch.tensor(case.shares, dtype=torch.float64)

    @cache
    def side_by_side(method: str, problem: LeastSquares) -> Tensor:
        W = plan_of(method, case, rule).syncs[0].topology.matrix(problem.n)
        factors = problem.n * shares if method.startswith(LOSSES) else torch.ones_like(shares)
        scaled = shares.new_tensor(rates)[:, None] * factors
        return errors_by_seed(problem, W, scaled, shares, tracking=method.endswith(TRACKING))

    def run(method: str, seed: int, lr: float) -> list[dict[str, float]]:
        if isinstance(problem, Cifar):
            errors = problem.train(plan_of(method, case, rule), shares, seed, lr)
        else:
            errors = side_by_side(method, problem)[rates.index(lr), seed]
        return [{"step": step, "error": error} for step, error in enumerate(errors.tolist(), 1)]

    is_slow = isinstance(problem, Cifar)
    return sweep(run, METHODS, {"lr": rates}, problem.seeds, metric="error", score=_last_error, progress=is_slow)


def _last_error(curve: Sequence[Mapping[str, float]]) -> float:
    return fmean(point["error"] for point in curve[-LAST:])
