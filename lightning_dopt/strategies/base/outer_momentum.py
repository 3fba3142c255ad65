"""Warnings for runs that are too short for their outer step."""

from __future__ import annotations

import functools
import math
from typing import Any

from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.outer import BoundedNesterov, FromOptimizer, GossipMomentum, Outer
from lightning_dopt.outer.pooled import few_updates_warning
from lightning_dopt.plan import Plan

MODERATE = 0.5
"""The momentum that did best in all measurements with 12 to 80 rounds."""


def rounds_needed(momentum: float) -> int:
    """Return the fewest rounds that suit an outer momentum: 4 for 0.5, 100 for 0.9.

    A rule of thumb that fits the stored result ``outer_momentum``: momentum 0.9 was worse than none with 12, 50 and 80
    rounds, and 0.5 was better than none with as few as 12. Momentum remembers ``1 / (1 - momentum)`` rounds and lengthens steps by
    the same factor.
    """
    return round(1 / (1 - momentum) ** 2)


def few_rounds(plan: Plan, steps: float) -> str | None:
    """Return a line of advice if a run of ``steps`` steps has some rounds, but too few for the plan's outer step."""
    if plan.pools:
        return few_updates_warning(steps, plan.syncs[-1].when.period or 1)
    if plan.fit_link or not math.isfinite(steps):
        return None
    for sync in plan:
        if sync.outer is None or sync.when.rate is None:
            continue
        momentum = _momentum(sync.outer)
        active = min(steps, sync.when.ends or steps) - sync.when.begins
        rounds = math.floor(active * sync.when.rate + 1e-9)  # 49 * (1 / 49) is just below 1
        needed = rounds_needed(momentum)
        if not 0 < rounds < needed:  # a run without any round has a warning of its own
            continue
        advice = []
        if momentum > MODERATE:
            advice.append(f"outer momentum {MODERATE}")
        enough = rounds_needed(min(momentum, MODERATE))
        if rounds < enough:
            longest = int(active // enough)
            advice.append(f"rounds of at most {longest} steps" if longest > 1 else "a round after every step")
        unit = "round" if rounds == 1 else "rounds"
        return (
            f"{steps:.0f} steps are {rounds} {unit}, too few for outer momentum {momentum:g}, which "
            f"overshoots with fewer than about {needed}: use {' and '.join(advice)}"
        )
    return None


def warn_of_few_rounds(plan: Plan, trainer: Any) -> None:
    """Warn on rank 0 if the run is known to have too few rounds for the plan's outer momentum."""
    if trainer.world_size == 1 or all(sync.outer is None for sync in plan):
        return
    if trainer.lightning_module.automatic_optimization:  # otherwise Lightning cannot count the steps
        message = few_rounds(plan, trainer.estimated_stepping_batches)
        if message is not None:
            rank_zero_warn(message)


def _momentum(outer: Outer) -> float:
    """Return the momentum that lengthens steps; 0 for Adam and its kin, which take a mean of past changes instead."""
    if isinstance(outer, BoundedNesterov):  # its momentum ramps up
        return MODERATE
    if isinstance(outer, GossipMomentum):
        return outer.alpha
    if isinstance(outer, FromOptimizer) and isinstance(outer.optimizer, functools.partial):
        return min(float(outer.optimizer.keywords.get("momentum", 0.0)), 0.999)
    return float(getattr(outer, "momentum", 0.0))
