"""The table: one row for every strategy, callback and fine-tuning recipe, and for options that take another path on a device.

``make gpu`` runs it on GPUs, and the tests on a pretended one, see ``life.py``.

A row trains a tiny model on 1 to 4 ranks, through validation, checkpoints, SIGTERM, a resume, ``validate``, ``test`` and
``predict``. The result is compared with a run on the CPU. The weights may differ by this share of the distance that training
has moved them:

* 0.0001 on the mock GPU. By chance, a rounding error can push a value to the next level of a quantizer. So a row that misses
  this limit, but stays within 0.05, is tried again with up to two other seeds, each with a warning, and must meet the limit
  with one of them.
* 0.05 on a real GPU; this limit is an estimate. A resumed run must also be within 0.0001 of an uninterrupted run on that GPU.
  Rows with dropout get only this second comparison.
* 0.01 for ``async_gossip`` and ``a2cid2``, and 0.5 for ``dadao`` and ``async_local``, since the speed of the ranks changes
  their results.
* 0.9 for stochastic codecs on a real GPU.

The mock has NCCL's streams. Tests on up to three servers look for races between streams, and for ranks that launch operations
in opposite orders. The tests on the mock GPU need torch 2.14 and a C++ compiler.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any

import lightning as L  # noqa: N812

import lightning_dopt as dopt
from benchmarks.gpu import tasks
from benchmarks.gpu.models import Classifier, TwoLevels, rectified, sgd
from benchmarks.gpu.ranks import Place
from lightning_dopt import callbacks, plans
from lightning_dopt.lowrank import Grass
from lightning_dopt.strategies.pipeline.runtime import Clapping

_BYTES = ("comm/",)
"""For strategies that count other bytes in a resumed run."""


@dataclass(frozen=True)
class Row:
    """One way to train.

    Attributes:
        strategy: A registered name, or a class.
        options: Options of the strategy.
        callbacks: Makes the callbacks, given a folder.
        module: Makes the module.
        recipe: Makes a recipe's module and data instead.
        ranks: Their number.
        steps: Optimizer steps, in two epochs.
        dropout: Whether the module draws from the device's global generator, so that only the device can repeat the run.
        seeded: Whether codecs or noise draw from a seeded generator of the device. A real GPU gives other numbers than the CPU.
        by_timing: How far the speed of the ranks can move the result, as a share of the way that training took.
        alone: Whether ranks stop alone after SIGTERM, so that the run resumes from the checkpoint before.
        ignored: Beginnings of the names of metrics that are not compared.
        restarts: Whether the run to compare with is stopped and resumed, too: on the CPU already, that changes the result.
        poisson: Whether batches are drawn by a ``PoissonSampler``.
        nodes: The machines that the ranks stand for.
    """

    strategy: str | type
    options: Mapping[str, Any] = field(default_factory=dict)
    callbacks: Callable[[str], list[L.Callback]] = lambda folder: []
    module: Callable[[], Classifier] = Classifier
    recipe: Callable[[Place], tasks.Task] | None = None
    ranks: int = 2
    steps: int = 10
    dropout: bool = False
    seeded: bool = False
    by_timing: float = 0.0
    alone: bool = False
    ignored: tuple[str, ...] = ()
    restarts: bool = False
    poisson: bool = False
    nodes: int = 1


def _plan(plan: dopt.Plan, **more: Any) -> Row:
    return Row(dopt.ReplicaStrategy, {"plan": plan}, **more)


def _pipeline(options: Mapping[str, Any], **more: Any) -> Row:
    return Row("pipeline", {"num_microbatches": 2, **options}, ignored=_BYTES, **more)


_plain = partial(Classifier, norm=False)
_sgd = partial(Classifier, sgd, norm=False)
_small_steps = partial(Classifier, partial(sgd, lr=0.002), norm=False)
"""Its gradients hardly change on the way, so the order in which ranks exchange hardly changes the mean of their weights."""
_ROUNDS = {"sync_every": 2}
_VIRTUAL_CLOCK = {"link": dopt.Link(100.0, 10.0), "link_step_seconds": 0.01}
"""For strategies that choose by the times that they see."""
_SLOW_LINK = {"link": dopt.Link(mbit=0.01), "link_step_seconds": 0.1}
_SITE = {"plan": plans.diloco(2, outer_momentum=0.5, codec=dopt.ErrorFeedback(dopt.Int8())), "name": "a"}
_GLOO = {"process_group_backend": "gloo"}
_NODES = {"node_size": 2}
_MLP = {"layers": {"model.layers.0.0": "colwise", "model.layers.1.0": "rowwise"}, "tiles": 2}
_LINK = Clapping("FU", 0.5, dopt.Int8())

STRATEGIES: dict[str, Row] = {
    "local_sgd": Row("local_sgd", _ROUNDS),
    "diloco": Row("diloco", _ROUNDS | {"codec": dopt.ErrorFeedback(dopt.Int8())}),
    "slow_link": Row("slow_link", _ROUNDS | {"codec": dopt.Identity()}, seeded=True),
    "pooled": Row("pooled", _ROUNDS | {"codec": dopt.Identity(), "lr": 0.01}, module=_plain),
    "gossip": Row("gossip"),
    "fast_gossip": Row("fast_gossip"),
    "adaptive_ddp": Row("adaptive_ddp", _SLOW_LINK, seeded=True),
    "weighted_gossip": Row("weighted_gossip"),
    "compressed_ddp": Row("compressed_ddp"),
    "lo_fi": Row("lo_fi"),
    "efficient_adam": Row("efficient_adam", seeded=True),
    "distributed_lion": Row("distributed_lion"),
    "demo": Row("demo", {"k": 4, "chunk": 16}),
    "one_bit_adam": Row("one_bit_adam", {"dense_steps": 2}),
    "dion": Row("dion", {"rank": 2}),
    "async_gossip": Row("async_gossip", module=_small_steps, by_timing=0.01, alone=True),
    "a2cid2": Row("a2cid2", module=_small_steps, by_timing=0.01, alone=True),
    "dadao": Row("dadao", module=_small_steps, by_timing=0.5, alone=True),
    "async_local": Row("async_local", {"local_steps": 2}, module=_small_steps, ranks=3, by_timing=0.5, alone=True),
    "dsoba": Row("dsoba", module=TwoLevels),
    "sparkle": Row("sparkle", module=TwoLevels),
    "elastic_diloco": Row("elastic_diloco", _ROUNDS, alone=True, restarts=True),
    "sites": Row("sites", _SITE, ignored=_BYTES),
    "zeroth_order": Row("zeroth_order", ignored=_BYTES, module=_sgd),
    "pipeline": _pipeline({}, module=_plain),
    "sequence_parallel": Row("sequence_parallel", {"codec": dopt.Int8()}, recipe=tasks.llm, ignored=_BYTES),
    "sharded": Row("sharded", module=_plain),
    "tensor_parallel": Row(
        "tensor_parallel", {"chunks": 2, "activations": dopt.Int8()}, recipe=tasks.llm, ignored=_BYTES
    ),
    "expert_parallel": Row(
        "expert_parallel", {"chunks": 2, "activations": dopt.Int8(block=16)}, recipe=partial(tasks.llm, experts=4)
    ),
    "qsdp": Row("qsdp", module=_plain, seeded=True),
    "zeropp": Row("zeropp", _NODES | {"hops": 2}, module=_plain, ranks=4),
    "flexdemo": Row("flexdemo", _NODES, module=_plain, ranks=4),
}
"""By the names in ``Trainer(strategy=...)``."""

CALLBACKS: dict[str, Row] = {
    "AdaptiveBatch": Row("diloco", _ROUNDS, lambda _: [callbacks.AdaptiveBatch(largest=1)]),
    "BackwardLens": Row("gossip", {}, lambda _: [callbacks.BackwardLens(3, "model.layers.?")], _plain),
    "ClientErrors": _plan(plans.fedce(2, errors="plus"), callbacks=lambda _: [callbacks.ClientErrors()]),
    "CommHealth": Row("gossip", {}, lambda _: [callbacks.CommHealth(window=2)]),
    "CommReport": Row("sharded", {}, lambda _: [callbacks.CommReport()], _plain),
    "DifferentialPrivacy": Row("compressed_ddp", {}, lambda _: [callbacks.DifferentialPrivacy(seed=1)], _plain),
    "Diff2": Row(
        "compressed_ddp",
        callbacks=lambda _: [callbacks.DifferentialPrivacy(seed=1, estimator=callbacks.Diff2(1e-4, restart_every=4))],
        poisson=True,
        module=_sgd,
    ),
    "FlowSharpness": Row("gossip", {}, lambda _: [callbacks.FlowSharpness(5, steps=2, tolerance=10.0)], _plain),
    "FreezeBatchNorm": Row("gossip", {}, lambda _: [callbacks.FreezeBatchNorm(4)]),
    "GradientReport": Row(
        "diloco", _ROUNDS, lambda _: [callbacks.GradientReport(4, curvature=True)], _plain, restarts=True
    ),
    "LeakageAudit": Row("gossip", {}, lambda _: [callbacks.LeakageAudit(3, iterations=2)], _plain, restarts=True),
    "LocalLearning": Row("local_sgd", _ROUNDS, lambda _: [callbacks.LocalLearning(cuts=2)]),
    "Lojasiewicz": Row("gossip", {}, lambda _: [callbacks.Lojasiewicz(2)], _plain),
    "LowRank": Row("compressed_ddp", {}, lambda _: [callbacks.LowRank(rank=2, init="random")]),
    "Mergeability": Row("local_sgd", _ROUNDS, lambda _: [callbacks.Mergeability()]),
    "Progress": Row("diloco", _ROUNDS, lambda _: [callbacks.Progress()]),
    "RunStatus": Row("diloco", _ROUNDS, lambda _: [callbacks.RunStatus()]),
    "RestartPoints": Row("diloco", _ROUNDS, lambda folder: [callbacks.RestartPoints(f"{folder}/points")]),
    "Teleport": Row("diloco", _ROUNDS, lambda _: [callbacks.Teleport(steps=1)], rectified),
}
"""By the names in ``lightning_dopt.callbacks``."""

OPTIONS: dict[str, Row] = {
    "gossip, two nodes of two": Row("gossip", {"order": "awc", "within": 2}, ranks=4, nodes=2),
    "compressed_ddp, two nodes of two": Row("compressed_ddp", {"within": 2}, ranks=4, nodes=2),
    "adaptive_ddp, two nodes of two": replace(
        STRATEGIES["adaptive_ddp"], options=_SLOW_LINK | {"within": 2}, ranks=4, nodes=2
    ),
    "tracking, two nodes of two": Row("gossip", {"correction": "gradient_tracking", "within": 2}, ranks=4, nodes=2),
    "local_sgd, two nodes of two": Row("local_sgd", _ROUNDS | {"within": 2}, ranks=4, nodes=2),
    "one rank": Row("diloco", _ROUNDS, ranks=1),
    "streaming DiLoCo": _plan(plans.streaming_diloco(4, 2, 1), steps=12, seeded=True),
    "slow_link with fitted rounds": Row("slow_link", _VIRTUAL_CLOCK, seeded=True),
    "eager DiLoCo": _plan(plans.eager_diloco(2)),
    "CO2": _plan(plans.co2(2)),
    "outer steps of gossip on the host": Row("fast_gossip", {"offload": True}),
    "anchors on the host": Row("diloco", _ROUNDS | {"offload": True}),
    "Grass": Row("compressed_ddp", {"codec": dopt.BF16()}, lambda _: [callbacks.LowRank(2, Grass(every=100))], _plain),
    "PowerSGD": Row("compressed_ddp", {"codec": dopt.ErrorFeedback(dopt.LowRank(1))}),
    "CHOCO-SGD between neighbors": _plan(plans.choco_sgd(topology=dopt.Ring()), module=_sgd, ranks=4),
    "drift as schedule": _plan(dopt.Plan([dopt.Sync(when=dopt.Drifted(0.02))])),
    "without lost ranks": Row("gossip", _GLOO | {"on_lost_peer": "continue", "topology": dopt.Ring()}),
    "a sharded site": Row("sites", _SITE | {"inside": "sharded"}, module=_plain, ignored=_BYTES),
    "split replicas": Row("tensor_parallel", _NODES | _MLP, module=partial(_plain, dropout=0.2), dropout=True, ranks=4),
    "two sites": Row("diloco", _ROUNDS | {"within": 2}, ranks=4),
    "sites over gloo": Row("diloco", _ROUNDS | _GLOO | {"within": 2}, ranks=4),
    "shards over gloo": Row("flexdemo", _NODES | _GLOO, module=_plain, ranks=4),
    "three degrees of sharding": Row("sharded", {"weight_degree": 1, "gradient_degree": 2}, module=_plain, ranks=4),
    "pipelines over gloo": _pipeline(_GLOO | {"pipeline_size": 2}, module=_plain, ranks=4),
    "pipeline with links": _pipeline({"activation_link": _LINK, "gradient_link": _LINK}, module=_plain),
    "pipeline with local losses": _pipeline({"schedule": "local"}, module=_plain),
    "replicas with dropout": Row("diloco", _ROUNDS, module=partial(Classifier, dropout=0.2), dropout=True),
    "pipeline with dropout": _pipeline({}, module=partial(_plain, dropout=0.2), dropout=True),
    "bilevel with dropout": Row("dsoba", module=partial(TwoLevels, 0.2), dropout=True),
    "parallel passes": Row("zeroth_order", ignored=_BYTES, options={"parallel_passes": True}, module=_sgd),
}

RECIPES: dict[str, Row] = {
    "vision/finetune": Row("slow_link", _ROUNDS, recipe=tasks.vision, seeded=True),
    # Its steps round differently on a device, and a last bit could change a code of four bits.
    "llm/finetune": Row("slow_link", {**_ROUNDS, "codec": dopt.Identity()}, recipe=tasks.llm, seeded=True),
    "llm/finetune with LoRA": Row("slow_link", _ROUNDS, recipe=partial(tasks.llm, lora=2), seeded=True),
}

TABLE = STRATEGIES | CALLBACKS | OPTIONS | RECIPES
