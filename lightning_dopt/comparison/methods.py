"""The methods of a comparison, each as a strategy on the comparison's link."""

from __future__ import annotations

import copy
import inspect
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from torch import nn

from lightning_dopt import plans
from lightning_dopt._utils.checks import did_you_mean, find
from lightning_dopt._utils.part import Part
from lightning_dopt._utils.random import key
from lightning_dopt.callbacks import LowRank
from lightning_dopt.comm import Link
from lightning_dopt.comparison.tuning import distinct
from lightning_dopt.compress import Identity
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import ParallelStrategy, StrategyRegistry
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.strategies import NAMES, WITHOUT_PLAN, ElasticStrategy, ReplicaStrategy
from lightning_dopt.strategies.hosted.strategy import AtSite
from lightning_dopt.topology import Groups

Method = Plan | ParallelStrategy | LowRank | str


def named(methods: Mapping[str, Any] | Sequence[str]) -> dict[str, Any]:
    """Return the methods by their names in the table."""
    names = distinct("compare", "methods", methods)
    if not all(isinstance(name, str) for name in names):
        raise RefusalError("compare(methods=...): give each a name, as in {'mine': plan, 'DDP': 'ddp'}")
    return {name: methods[name] if isinstance(methods, Mapping) else name for name in names}


def with_options(name: str, method: Method | Callable[..., Method], options: Mapping[str, Any]) -> Method:
    """Return a method with one value of each of its tuned options. A federated one that is given by name weighs its clients."""
    published = find(method, plans.published()) if isinstance(method, str) else None
    if published is not None and (options or weighs_clients(published)):
        method = published
        if weighs_clients(published):
            options = {"counts": "data", **options}
    if not callable(method):
        if options:
            raise RefusalError(
                f"compare(tune=...): {name} must be the name of a plan, or a function of {', '.join(options)}"
            )
        return method
    try:
        inspect.signature(method).bind(**options)
    except TypeError as error:
        raise RefusalError(f"compare(tune=...): {name}: {error}") from None
    return method(**options)


def weighs_clients(method: Callable[..., Plan]) -> bool:
    """Return whether a published method weighs its clients by their samples."""
    return {"fraction", "counts"} <= inspect.signature(method).parameters.keys()


def strategy_of(name: str, method: Method, module: nn.Module, link: Link, step_seconds: float) -> Any:
    """Return a new strategy for a method."""
    strategy = _strategy(name, method)
    if isinstance(strategy, ElasticStrategy | AtSite):
        raise RefusalError(f"compare(methods=...): {name} has no fixed ranks; compare its plan instead")
    if vars(strategy).get("_start_method", "popen") != "popen":
        raise RefusalError(f"compare(methods=...): leave out the start_method of {name}; compare starts the ranks")
    if isinstance(strategy, ReplicaStrategy) and strategy.evaluate == "auto":
        # It would validate another model than its rivals do, to save bytes that are not counted here.
        strategy.evaluate = "consensus"
    if not only_runs_plan(strategy):
        return strategy
    strategy.link = link
    strategy.link_step_seconds = step_seconds
    personal = _personal(strategy.plan, module)
    if personal and not isinstance(method, ParallelStrategy):
        strategy.evaluate = "local"
    elif personal and strategy.evaluate != "local":
        message = (
            f"{name}: each rank keeps its own {personal[0]!r}, but the table judges their mean; set evaluate='local'"
        )
        warnings.warn(message, stacklevel=1)
    return strategy


def _personal(plan: Plan, module: nn.Module) -> list[str]:
    """Return the parameters that no sync shares among all ranks."""
    trained = {name: p for name, p in module.named_parameters() if p.requires_grad and not nn.parameter.is_lazy(p)}
    sizes = {name: parameter.numel() for name, parameter in trained.items()}
    shared: set[str] = set()
    weighted_syncs = plan.between_replicas() if sizes else ()
    for sync in weighted_syncs:
        stays_apart = isinstance(sync.topology, Groups) and len(sync.topology.members) > 1
        if sync.what.slot != "buffers" and not stays_apart:
            shared.update(sync.what.select(sizes))
    return [name for name in sizes if name not in shared]


def with_seed(strategy: Any, seed: int) -> Any:
    """Return a copy of a strategy that draws other clients, neighbors and roundings for each seed. Seed 0 changes nothing."""
    strategy = copy.deepcopy(strategy)
    if seed:
        for name, value in vars(strategy).items():
            vars(strategy)[name] = _reseeded(name, value, seed)
    return strategy


def _reseeded(name: str, value: Any, seed: int) -> Any:
    if name == "seed" and isinstance(value, int):
        return key(seed, value) % 2**31
    if type(value) is list:
        return [_reseeded("", each, seed) for each in value]
    if not isinstance(value, Part):
        return value
    given = value.arguments()
    changed = {option: _reseeded(option, each, seed) for option, each in given.items()}
    if isinstance(value, Plan | Sync):
        value = copy.copy(value)
        vars(value).update(changed)
        return value
    # A constructor may draw at once, as that of a random graph does.
    return value if repr(changed) == repr(given) else type(value)(**changed)


def only_runs_plan(strategy: object) -> bool:
    """Return whether a strategy adds no behavior to its plan. A custom subclass may."""
    return type(strategy) in (ReplicaStrategy, *NAMES.values())


def _strategy(name: str, method: Method) -> Any:
    if isinstance(method, Plan):
        return ReplicaStrategy(plan=method)
    if isinstance(method, ParallelStrategy):
        return copy.deepcopy(method)
    if isinstance(method, LowRank):
        return _strategy(name, "ddp")
    if not isinstance(method, str):
        raise RefusalError(
            f"compare(methods=...): {name} must be a plan, a strategy for several ranks, the name of one, or "
            f"callbacks.LowRank, not {type(method).__name__}; a codec becomes a plan with plans.compressed_ddp(codec)"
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
