"""The methods of a comparison, each as a strategy on the comparison's link."""

from __future__ import annotations

import copy
from collections.abc import Mapping, Sequence
from typing import Any

from lightning_dopt import plans
from lightning_dopt._utils.checks import did_you_mean, find
from lightning_dopt.comm import Link
from lightning_dopt.comparison.tuning import distinct
from lightning_dopt.compress import Identity
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import ParallelStrategy, StrategyRegistry
from lightning_dopt.plan import Plan
from lightning_dopt.strategies import NAMES, WITHOUT_PLAN, ElasticStrategy, ReplicaStrategy
from lightning_dopt.strategies.sites.strategy import AtSite

Method = Plan | ParallelStrategy | str


def strategies_of(methods: Mapping[str, Method] | Sequence[str], link: Link, step_seconds: float) -> dict[str, Any]:
    """Return a new strategy for each method, by its name in the table."""
    names = distinct("compare", "methods", methods)
    if not all(isinstance(name, str) for name in names):
        raise RefusalError("compare(methods=...): give each a name, as in {'mine': plan, 'DDP': 'ddp'}")
    strategies = {}
    for name in names:
        strategy = _strategy(name, methods[name] if isinstance(methods, Mapping) else name)
        if isinstance(strategy, ElasticStrategy | AtSite):
            raise RefusalError(f"compare(methods=...): {name} has no fixed ranks; compare its plan instead")
        if vars(strategy).get("_start_method", "popen") != "popen":
            raise RefusalError(f"compare(methods=...): leave out the start_method of {name}; compare starts the ranks")
        if isinstance(strategy, ReplicaStrategy) and strategy.evaluate == "auto":
            # It would validate another model than its rivals do, to save bytes that are not counted here.
            strategy.evaluate = "consensus"
        if only_runs_plan(strategy):
            strategy.link = link
            strategy.link_step_seconds = step_seconds
        strategies[name] = strategy
    return strategies


def only_runs_plan(strategy: object) -> bool:
    """Return whether a strategy adds no behavior to its plan. A custom subclass may."""
    return type(strategy) in (ReplicaStrategy, *NAMES.values())


def _strategy(name: str, method: Method) -> Any:
    if isinstance(method, Plan):
        return ReplicaStrategy(plan=method)
    if isinstance(method, ParallelStrategy):
        return copy.deepcopy(method)
    if not isinstance(method, str):
        raise RefusalError(
            f"compare(methods=...): {name} must be a plan, a strategy for several ranks or the name of one, not "
            f"{type(method).__name__}; a codec becomes a plan with plans.compressed_ddp(codec)"
        )
    if method.lower() == "ddp":
        # Lightning's class takes the same steps, but counts no bytes and needs processes.
        return ReplicaStrategy(plan=plans.compressed_ddp(Identity()))
    if method in StrategyRegistry:
        return _strategy(name, StrategyRegistry.get(method))
    if find(method, plans.published()) is None:
        known = ["ddp", *plans.published(), *WITHOUT_PLAN]
        raise RefusalError(f"compare(methods=...): unknown method {method!r}: {did_you_mean(method, known)}")
    return ReplicaStrategy(plan=method)
