"""Strategies train without anything that NCCL would refuse or wait for in vain."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
import torch.distributed as dist
from nccl_rules import Message, Rules, match
from test_trainer_bilevel import Two, loaders
from torch import nn
from trainer_tools import Regressor, adam, on_ranks, regression, trainer
from versions import SHARDS

import lightning_dopt as dopt
from lightning_dopt import plans

pytestmark = pytest.mark.trainer
STRATEGIES: dict[str, Callable[[], Any]] = {
    "compressed ddp": dopt.CompressedDDPStrategy,
    "top-k": lambda: dopt.CompressedDDPStrategy(dopt.ErrorFeedback(dopt.TopK(0.1))),
    "powersgd": lambda: dopt.CompressedDDPStrategy(dopt.ErrorFeedback(dopt.LowRank(1))),
    "gossip": dopt.GossipStrategy,
    "random pairs": lambda: dopt.GossipStrategy(dopt.RandomPairs()),
    "choco": lambda: dopt.ReplicaStrategy(plan=plans.choco_sgd()),
    "gradient tracking": lambda: dopt.ReplicaStrategy(plan=plans.gradient_tracking()),
    "relay": lambda: dopt.ReplicaStrategy(plan=plans.relay_sgd()),
    "diloco": lambda: dopt.DiLoCoStrategy(2),
    "streaming": lambda: dopt.ReplicaStrategy(plan=plans.streaming_diloco(4, 2, 1)),
    "clipped": lambda: dopt.ReplicaStrategy(plan=dopt.Plan([dopt.Sync(combine=dopt.Clipped())])),
    "async gossip": dopt.AsyncGossipStrategy,
    "async local": dopt.AsyncLocalStrategy,
    "sharded": lambda: dopt.ShardedStrategy(),
    "pipeline": lambda: dopt.PipelineStrategy(network="net", num_microbatches=2),
}


@pytest.mark.parametrize("name", [pytest.param(n, marks=SHARDS if n == "sharded" else ()) for n in STRATEGIES])
def test_it_trains(name: str, tmp_path: Any) -> None:
    ranks = 2 if name == "pipeline" else 3

    def job(rank: int) -> tuple[dict[int, list[Message]], dict[int, list[Message]]]:
        rules = Rules()
        with rules.applied():
            module = Regressor(lambda: nn.Sequential(nn.Linear(4, 4), nn.Linear(4, 1)), optimizer=adam)
            module.example_input_array = torch.zeros(4, 4, device="cpu")
            made = trainer(
                STRATEGIES[name](), ranks, max_epochs=2, default_root_dir=tmp_path, enable_checkpointing=True
            )
            made.fit(module, regression(), regression(8))
        return dict(rules.sent), dict(rules.received)

    match(on_ranks(job, ranks))


def test_bilevel_strategies_train(tmp_path: Any) -> None:
    def job(rank: int) -> tuple[dict[int, list[Message]], dict[int, list[Message]]]:
        rules = Rules()
        with rules.applied():
            for strategy in (dopt.SparkleStrategy(), dopt.DSOBAStrategy()):
                trainer(strategy, 3, max_epochs=1, default_root_dir=tmp_path).fit(Two(), loaders())
        return dict(rules.sent), dict(rules.received)

    match(on_ranks(job, 3))


def test_the_rules_are_noticed() -> None:
    def job(rank: int) -> list[str]:
        said = []
        with Rules().applied():
            for tensor in (
                torch.zeros(1),
                torch.zeros(1, dtype=torch.int16, device="cpu"),
                torch.zeros(1, device="cpu"),
            ):
                try:
                    dist.all_reduce(tensor)
                    said.append("")
                except AssertionError as error:
                    said.append(str(error))
        return said

    assert on_ranks(job, 1) == [["a tensor in the memory of the host", "NCCL has no torch.int16", ""]]
