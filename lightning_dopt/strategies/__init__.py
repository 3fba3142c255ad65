"""Lightning strategies."""

from __future__ import annotations

import sys
from typing import Any

from lightning_dopt.lightning import PACKAGE, StrategyRegistry
from lightning_dopt.sharded import ShardCodecs, qsdp, zeropp
from lightning_dopt.strategies import named
from lightning_dopt.strategies.asynchronous.gossip import AsyncGossipStrategy
from lightning_dopt.strategies.asynchronous.local import AsyncLocalStrategy
from lightning_dopt.strategies.bilevel import BilevelStrategy, DSOBAStrategy, SparkleStrategy
from lightning_dopt.strategies.bilevel_module import BilevelModule
from lightning_dopt.strategies.elastic import ElasticStrategy
from lightning_dopt.strategies.elastic.diloco import ElasticDiLoCoStrategy
from lightning_dopt.strategies.named import (
    CompressedDDPStrategy,
    DeMoStrategy,
    DiLoCoStrategy,
    DionStrategy,
    DistributedLionStrategy,
    EfficientAdamStrategy,
    GossipStrategy,
    LocalSGDStrategy,
    LoFiStrategy,
    OneBitAdamStrategy,
)
from lightning_dopt.strategies.pipeline import PipelineStrategy
from lightning_dopt.strategies.planned import PlannedStrategy
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sharded import ShardedStrategy
from lightning_dopt.strategies.slow_link import SlowLinkStrategy
from lightning_dopt.strategies.zeroth_order import ZerothOrderStrategy

__all__ = [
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
    "PlannedStrategy",
    "ReplicaStrategy",
    "ShardedStrategy",
    "SlowLinkStrategy",
    "SparkleStrategy",
    "ZerothOrderStrategy",
    "register",
]


def _codecs(codecs: ShardCodecs) -> dict[str, Any]:
    return {"weights": codecs.weights, "gradients": codecs.gradients}


NAMES: dict[str, type[ReplicaStrategy]] = {"slow_link": SlowLinkStrategy, **named.NAMES}
"""The strategies that follow a plan, by their names in ``Trainer(strategy=...)``."""

WITHOUT_PLAN = {
    "planned": "measures links and steps, and trains with the method that fits them",
    "async_gossip": "pairs of ranks average in the background while each trains at its own speed",
    "a2cid2": "async_gossip with momentum, for rings and other badly connected topologies (A2CiD2)",
    "dadao": "async_gossip for convex losses with weight decay: exact on non-IID data (DADAO)",
    "dsoba": "bilevel: gossip for lower, auxiliary and upper variables of a BilevelModule (D-SOBA)",
    "sparkle": "bilevel: a separate correction for each variable, exact diffusion by default (SPARKLE)",
    "async_local": "local steps at every rank's own speed, pushed to a hub that answers at once",
    "elastic_diloco": "DiLoCo with workers that may fail, leave and join during the run; started by dopt workers",
    "zeroth_order": "fine-tuning with forward passes only: a byte for each rank and step, in the memory of inference",
    "pipeline": "one model in stages over the ranks; its arguments choose schedule, cuts and compression",
    "sharded": "FSDP2 with counted messages; its arguments compress them",
    "qsdp": "FSDP2 with unbiased 8-bit weights and gradients",
    "zeropp": "FSDP2 with int8 weights and int4 gradients in blocks, and fewer messages between machines (ZeRO++)",
    "flexdemo": "FSDP2 within each machine, and DeMo between them: compressed momentum of each rank's shards",
}
"""Descriptions of the other strategies, by their names in ``Trainer(strategy=...)``."""


_WITHOUT = {
    "planned": PlannedStrategy,
    "async_gossip": AsyncGossipStrategy,
    "a2cid2": AsyncGossipStrategy,
    "dadao": AsyncGossipStrategy,
    "pipeline": PipelineStrategy,
    "async_local": AsyncLocalStrategy,
    "dsoba": DSOBAStrategy,
    "sparkle": SparkleStrategy,
    "zeroth_order": ZerothOrderStrategy,
}
_PRESET: dict[str, dict[str, Any]] = {"a2cid2": {"momentum": "acid"}, "dadao": {"momentum": "dadao"}}
"""Arguments that a name sets."""
_SHARDED: dict[str, dict[str, Any]] = {
    "sharded": {},
    "qsdp": _codecs(qsdp()),
    "zeropp": _codecs(zeropp()) | {"hops": "auto", "after_forward": "auto"},
    "flexdemo": {"between": "demo"},
}
"""The same for the names of :class:`ShardedStrategy`."""


class _WrongPackage:
    """Raises an error if one of this package's names is used with the Lightning package that it is not based on."""

    def __init__(self, **_: Any) -> None:
        raise ValueError(
            f"lightning_dopt builds on {PACKAGE!r}, and this Trainer is of the other Lightning package: import lightning_dopt "
            "after the one that you use, or set DOPT_LIGHTNING=lightning or DOPT_LIGHTNING=pytorch_lightning"
        )


def _register_errors() -> None:
    """Let Trainers of the other Lightning package, if it is imported, raise a helpful error."""
    other = sys.modules.get(
        "pytorch_lightning.strategies" if PACKAGE == "lightning" else "lightning.pytorch.strategies"
    )
    if other is None:
        return
    for name in (*NAMES, *WITHOUT_PLAN):
        if name not in other.StrategyRegistry:
            other.StrategyRegistry.register(name, _WrongPackage, description="see lightning_dopt")


def register() -> None:
    """Register the names for ``Trainer(strategy=...)``, most of them also with the suffix ``_notebook``."""
    _register_errors()
    for name, cls in (NAMES | _WITHOUT).items():
        preset = _PRESET.get(name, {})
        text = WITHOUT_PLAN[name] if preset else (cls.__doc__ or "").splitlines()[0]
        if name not in StrategyRegistry:
            StrategyRegistry.register(name, cls, description=text, **preset)
        if f"{name}_notebook" not in StrategyRegistry:
            notebook = {"start_method": "fork", **preset}
            StrategyRegistry.register(f"{name}_notebook", cls, description=f"{text} (notebooks)", **notebook)
    if "elastic_diloco" not in StrategyRegistry:
        StrategyRegistry.register("elastic_diloco", ElasticDiLoCoStrategy, description=WITHOUT_PLAN["elastic_diloco"])
    for name, options in _SHARDED.items():
        if name not in StrategyRegistry:
            StrategyRegistry.register(name, ShardedStrategy, description=WITHOUT_PLAN[name], **options)
