"""Lightning strategies."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from lightning_dopt import plans
from lightning_dopt._utils.part import needed_arguments
from lightning_dopt.lightning import StrategyRegistry, _private, other_package
from lightning_dopt.processes import launcher
from lightning_dopt.strategies.asynchronous import AsyncGossipStrategy, AsyncLocalStrategy
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.bilevel import BilevelModule, BilevelStrategy, DSOBAStrategy, SparkleStrategy
from lightning_dopt.strategies.compression import (
    CompressedDDPStrategy,
    DeMoStrategy,
    DionStrategy,
    DistributedLionStrategy,
    EfficientAdamStrategy,
    OneBitAdamStrategy,
)
from lightning_dopt.strategies.elastic import ElasticStrategy
from lightning_dopt.strategies.elastic.diloco import ElasticDiLoCoStrategy
from lightning_dopt.strategies.gossip import GossipStrategy, WeightedGossipStrategy
from lightning_dopt.strategies.hosted import ShardedSiteStrategy, SiteStrategy, foreign
from lightning_dopt.strategies.local_updates import DiLoCoStrategy, LocalSGDStrategy, LoFiStrategy
from lightning_dopt.strategies.pipeline import PipelineStrategy
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sequence_parallel.strategy import SequenceParallelStrategy
from lightning_dopt.strategies.sharded import ShardedStrategy, folders
from lightning_dopt.strategies.sharded.runtime import ShardCodecs, qsdp, zeropp
from lightning_dopt.strategies.slow_link import PooledStrategy, SlowLinkStrategy
from lightning_dopt.strategies.zeroth_order import ZerothOrderStrategy

__all__ = [
    "METHODS",
    "NAMES",
    "WITHOUT_PLAN",
    "AsyncGossipStrategy",
    "AsyncLocalStrategy",
    "BilevelModule",
    "BilevelStrategy",
    "CompressedDDPStrategy",
    "DSOBAStrategy",
    "DeMoStrategy",
    "DiLoCoStrategy",
    "DionStrategy",
    "DistributedLionStrategy",
    "EfficientAdamStrategy",
    "ElasticDiLoCoStrategy",
    "ElasticStrategy",
    "GossipStrategy",
    "LoFiStrategy",
    "LocalSGDStrategy",
    "OneBitAdamStrategy",
    "PipelineStrategy",
    "PooledStrategy",
    "ReplicaStrategy",
    "SequenceParallelStrategy",
    "ShardedSiteStrategy",
    "ShardedStrategy",
    "SiteStrategy",
    "SlowLinkStrategy",
    "SparkleStrategy",
    "WeightedGossipStrategy",
    "ZerothOrderStrategy",
    "register",
]


def _codecs(codecs: ShardCodecs) -> dict[str, Any]:
    return {"weights": codecs.weights, "gradients": codecs.gradients}


@dataclass(frozen=True)
class _Entry:
    """The meaning of a name in ``Trainer(strategy=...)``."""

    cls: type[Any]
    description: str | None = None
    """Its line in ``dopt list``; ``None`` if it trains with the method of the same name, which is listed."""
    preset: Mapping[str, Any] = field(default_factory=dict)
    """Arguments that the name sets."""
    notebook: bool = True
    """Whether the name also exists with the suffix ``_notebook``, which forks its ranks."""


_TABLE = {
    "slow_link": _Entry(SlowLinkStrategy),
    "pooled": _Entry(PooledStrategy),
    "local_sgd": _Entry(LocalSGDStrategy),
    "diloco": _Entry(DiLoCoStrategy),
    "gossip": _Entry(GossipStrategy),
    "fast_gossip": _Entry(GossipStrategy, preset={"codec": "rounded", "outer_step": True}),
    "weighted_gossip": _Entry(WeightedGossipStrategy),
    "compressed_ddp": _Entry(CompressedDDPStrategy),
    "adaptive_ddp": _Entry(CompressedDDPStrategy, preset={"codec": "adaptive"}),
    "lo_fi": _Entry(LoFiStrategy),
    "efficient_adam": _Entry(EfficientAdamStrategy),
    "distributed_lion": _Entry(DistributedLionStrategy),
    "demo": _Entry(DeMoStrategy),
    "one_bit_adam": _Entry(OneBitAdamStrategy),
    "dion": _Entry(DionStrategy),
    "async_gossip": _Entry(
        AsyncGossipStrategy, "pairs of ranks average in the background while each trains at its own speed"
    ),
    "a2cid2": _Entry(
        AsyncGossipStrategy,
        "async_gossip with momentum, for rings and other badly connected topologies (A2CiD2)",
        {"momentum": "acid"},
    ),
    "dadao": _Entry(
        AsyncGossipStrategy,
        "async_gossip for convex losses with weight decay: exact on non-IID data (DADAO)",
        {"momentum": "dadao"},
    ),
    "dsoba": _Entry(
        DSOBAStrategy, "bilevel: gossip for lower, auxiliary and upper variables of a BilevelModule (D-SOBA)"
    ),
    "sparkle": _Entry(
        SparkleStrategy, "bilevel: a separate correction for each variable, exact diffusion by default (SPARKLE)"
    ),
    "async_local": _Entry(
        AsyncLocalStrategy, "local steps at every rank's own speed, pushed to a hub that answers at once"
    ),
    "elastic_diloco": _Entry(
        ElasticDiLoCoStrategy,
        "DiLoCo with workers that may fail, leave and join during the run; started by dopt workers",
        notebook=False,
    ),
    "sites": _Entry(SiteStrategy, "separate jobs that share only a bucket or a folder, and come and go at any time"),
    "zeroth_order": _Entry(
        ZerothOrderStrategy,
        "fine-tuning with forward passes only: a byte for each rank and step, in the memory of inference",
    ),
    "pipeline": _Entry(
        PipelineStrategy, "one model in stages over the ranks; its arguments choose schedule, cuts and compression"
    ),
    "sequence_parallel": _Entry(
        SequenceParallelStrategy, "long sequences in segments over groups of ranks, within the blocks of a transformer"
    ),
    "sharded": _Entry(ShardedStrategy, "FSDP2 with counted messages; its arguments compress them", notebook=False),
    "tensor_parallel": _Entry(
        ShardedStrategy,
        "each rank of a machine computes some heads and features of every block, on the same batch",
        {"split": "tensor"},
        notebook=False,
    ),
    "expert_parallel": _Entry(
        ShardedStrategy,
        "each rank keeps some experts of a mixture, and tokens travel to them",
        {"split": "experts"},
        notebook=False,
    ),
    "qsdp": _Entry(ShardedStrategy, "FSDP2 with unbiased 8-bit weights and gradients", _codecs(qsdp()), notebook=False),
    "zeropp": _Entry(
        ShardedStrategy,
        "FSDP2 with int8 weights and int4 gradients in blocks, and fewer messages between machines (ZeRO++)",
        _codecs(zeropp()) | {"hops": "auto", "after_forward": "auto"},
        notebook=False,
    ),
    "flexdemo": _Entry(
        ShardedStrategy,
        "FSDP2 within each machine, and DeMo between them: compressed momentum of each rank's shards",
        {"between": "demo"},
        notebook=False,
    ),
}

NAMES: dict[str, type[ReplicaStrategy]] = {
    name: row.cls for name, row in _TABLE.items() if not (row.description or row.preset)
}
"""The strategies that follow a plan and have a class of their own, by their names in ``Trainer(strategy=...)``."""

WITHOUT_PLAN = {name: row.description for name, row in _TABLE.items() if row.description is not None}
"""Descriptions of the other strategies, by their names in ``Trainer(strategy=...)``."""


METHODS = [name for name, method in plans.published().items() if not needed_arguments(method)]
"""The methods that need no argument. Each is a name, too: of its own class, or else of a ``ReplicaStrategy`` with its plan."""

_TABLE |= {name: _Entry(ReplicaStrategy, preset={"plan": name}) for name in METHODS if name not in _TABLE}


def _is_ours(strategy: object) -> bool:
    if isinstance(strategy, str):
        return strategy.removesuffix("_notebook") in _TABLE
    return isinstance(strategy, BaseStrategy)


def register() -> None:
    """Register the names for ``Trainer(strategy=...)``, most of them also with the suffix ``_notebook``."""
    other_package.watch(_is_ours)
    folders.let_modules_load_folders()
    if launcher.is_launched():
        _private.before_each_fit(foreign.check_strategy)
    for name, row in _TABLE.items():
        text = row.description or (plans.published()[name].__doc__ or "").partition("\n")[0]
        if name not in StrategyRegistry:
            StrategyRegistry.register(name, row.cls, description=text, **row.preset)
        if row.notebook and f"{name}_notebook" not in StrategyRegistry:
            forked = {"start_method": "fork", **row.preset}
            StrategyRegistry.register(f"{name}_notebook", row.cls, description=f"{text} (notebooks)", **forked)
