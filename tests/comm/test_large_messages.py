"""Large messages go from rank to rank instead of through gloo's all-gather: with equal results and bytes, in less memory."""

from __future__ import annotations

import pytest
import torch

from benchmarks.engine.scale.allocations import Allocations
from lightning_dopt import Engine, ErrorFeedback, Int8, Plan, Sync, TopK, plans
from lightning_dopt.comm import process_group
from lightning_dopt.engine.flight import BufferPool
from lightning_dopt.flat.slots import Field, Lane

LENGTH = 2**20 + 5


def message(rank, turn):
    return torch.randint(256, (LENGTH,), dtype=torch.uint8, generator=torch.Generator().manual_seed(10 * turn + rank))


def two_at_once(world):
    lane = Lane(torch.zeros(1), [Field("w", 0, torch.Size([1]))])
    payloads = [message(world.rank, turn) for turn in range(2)]
    with Allocations() as counted:
        pending = [world.gather_messages(payload, "direct", BufferPool(lane).boxes) for payload in payloads]
        got = [each.wait() for each in reversed(pending)]
    for turn, rows in zip((1, 0), got, strict=True):
        assert torch.equal(torch.stack(rows), torch.stack([message(j, turn) for j in range(world.size)]))
    direct = world.ledger.bytes
    for payload in payloads:
        world.all_gather(payload, "gathered").wait()
    assert world.ledger.bytes == 2 * direct
    return round(counted.peak["cpu"] / (2 * LENGTH), 2)


@pytest.mark.parametrize("size", [2, 3])
def test_a_rank_holds_one_message_of_each_other_rank(ranks, size):
    assert ranks(two_at_once, size) == [size - 1] * size


def gathering(plan):
    for sync in plan:
        sync.transport = "all_gather"
    return plan


PLANS = {
    "gradients": lambda: gathering(plans.compressed_ddp(Int8())),
    "exact": lambda: Plan([Sync(transport="all_gather")]),
    "checksums": lambda: gathering(plans.diloco(2, codec=Int8())).guarded(),
    "in flight": lambda: gathering(plans.slow_link(2, codec=ErrorFeedback(TopK(0.2)), overlap=1)),
    "eager": lambda: gathering(plans.eager_diloco(2, codec=Int8())),
}


def train(world, plan):
    weights = {name: torch.zeros(30, 20, requires_grad=True) for name in "ab"}
    optimizer, generator = torch.optim.SGD(weights.values(), lr=0.1), torch.Generator().manual_seed(world.rank)
    engine, before = Engine(plan, weights, world), world.ledger.bytes
    for _ in range(7):
        engine.run(engine.before_step())
        for weight in weights.values():
            weight.grad = weight.detach() - torch.randn(30, 20, generator=generator)
        engine.run(engine.on_gradients())
        optimizer.step()
        engine.run(engine.after_step())
    engine.run(engine.finish())
    return torch.cat([weight.detach().flatten() for weight in weights.values()]).tolist(), world.ledger.bytes - before


def both_ways(world, name):
    gathered = train(world, PLANS[name]())
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(process_group, "_LARGE", 1)
        patch.delattr(process_group, "_all_gather")
        return gathered, train(world, PLANS[name]())


@pytest.mark.parametrize("name", PLANS)
def test_plans_give_the_weights_and_the_bytes_of_an_all_gather(ranks, name):
    for gathered, direct in ranks(both_ways, 3, name):
        assert direct == gathered
        assert any(direct[0])
