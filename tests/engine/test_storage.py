"""State in bfloat16 or divided inside sites, and the bytes that a method holds: counted, not timed."""

from __future__ import annotations

import pytest
import torch

from benchmarks.engine.scale.allocations import Allocations
from lightning_dopt import EF21, ErrorFeedback, Gradients, Int8, LowRank, Plan, Sync, TopK, plans
from lightning_dopt.engine import exchange, outer_step, storage
from lightning_dopt.engine.forecast import forecast
from tests.support.outer_storage import SHAPES, outer_bytes, resumed, simulation, weights


@pytest.fixture(autouse=True)
def small_parts(monkeypatch):
    for module in (storage, outer_step, exchange):
        monkeypatch.setattr(module, "PART", 256)


@pytest.mark.slow
@pytest.mark.parametrize(
    "plan", [plans.diloco(2, within=2, codec=Int8()), plans.slow_link(4, within=2)], ids=["diloco", "slow_link"]
)
def test_a_divided_outer_state_gives_the_same_weights_in_half_the_memory(plan):
    whole, divided = simulation(plan).run(9).finish(), simulation(plan.with_options(shard_outer=True)).run(8)
    assert torch.equal(weights(resumed(plan.with_options(shard_outer=True), divided, 1)), weights(whole))
    assert outer_bytes(divided.engines[0]) + outer_bytes(divided.engines[1]) == outer_bytes(whole.engines[0])
    assert outer_bytes(divided.engines[0]) <= outer_bytes(whole.engines[0]) / 2 + 4


NARROW = [
    plans.diloco(2, codec=Int8()),
    plans.slow_link(4),
    plans.compressed_ddp(TopK(0.3)),
    plans.powersgd(2),
    plans.streaming_diloco(4, 1, 1, codec=ErrorFeedback(LowRank(2))),
]


@pytest.mark.slow
@pytest.mark.parametrize("plan", NARROW)
def test_bfloat16_state_is_the_float32_state_rounded_after_each_round(plan):
    narrow, rounded = simulation(plan.with_options(state_dtype="bfloat16")).run(4), simulation(plan)
    for _ in range(9):
        rounded.run(1)
        for lane in (lane for e in rounded.engines for runner in e.all_runners for lane in runner.lanes):
            states = lane.optimizer.state.values() if lane.optimizer is not None else []
            pending = lane.flights and lane.channel.sums  # its own message has not left the residual yet
            for tensor in [
                *(s["momentum_buffer"] for s in states),
                *(() if pending else lane.channel.state.memory.values()),
            ]:
                tensor.copy_(tensor.bfloat16())
    lane = narrow.engines[0].all_runners[0].lanes[0]
    assert lane.channel.state.memory["residual"].dtype == torch.bfloat16
    assert lane.optimizer is None or all(
        t.dtype == torch.bfloat16 for s in lane.optimizer.state.values() for t in s.values()
    )
    again = resumed(plan.with_options(state_dtype="bfloat16"), narrow, 5)
    assert torch.equal(weights(again), weights(rounded.finish()))
    assert not torch.equal(weights(again), weights(simulation(plan).run(9).finish()))


def test_options_without_an_effect_are_refused_and_checks_keep_them():
    with pytest.raises(ValueError, match=r"^Plan\(state_dtype='bfloat16'\): this plan has no ErrorFeedback"):
        plans.compressed_ddp(EF21(Int8())).with_options(state_dtype="bfloat16")
    with pytest.raises(ValueError, match=r"^Plan\(shard_outer=True\): needs sites"):
        plans.diloco().with_options(shard_outer=True)
    assert plans.diloco().with_options(state_dtype="bfloat16").guarded().state_dtype == "bfloat16"


class Reads(ErrorFeedback):
    def received(self, mixed, own, signal, state):
        return mixed.zero_().add_(signal)


def test_a_custom_memory_gets_its_signal_as_it_was():
    plan = Plan([Sync(what="gradients", codec=Reads(Int8()))])
    assert torch.equal(weights(simulation(plan).run(2)), weights(simulation(Plan()).run(2)))


class Keeps(ErrorFeedback):
    """Its result is its own state, which it expects to find unchanged."""

    keys = ("residual", "last", "copy")

    def received(self, mixed, own, signal, state):
        assert torch.equal(state["last"], state["copy"])
        state["copy"].copy_(mixed)
        return state["last"].copy_(mixed)


def test_the_outer_step_is_formed_in_the_result_unless_a_custom_memory_owns_that(monkeypatch):
    step, scratch = torch.optim.SGD.step, []

    def counted_step(optimizer):
        with Allocations() as counted:
            step(optimizer)
        if optimizer.defaults["nesterov"]:
            scratch.append(counted.peak["cpu"])

    monkeypatch.setattr(torch.optim.SGD, "step", counted_step)
    found, last = [], []
    for memory in (ErrorFeedback, Keeps):
        found.append(weights(simulation(plans.diloco(2, codec=memory(Int8())), 2).run(6)))
        last.append(scratch[-1])
    assert torch.equal(*found)
    assert last[1] - last[0] >= 4 * 40 * 30


def gradients(codec):
    return Plan([Sync(what=Gradients(bucket_mb=0.1), codec=codec)])


@pytest.mark.slow
@pytest.mark.parametrize(
    ("plan", "held"),
    [
        (gradients(ErrorFeedback(Int8())), 2),  # the residual, and buckets beside the gradients as under DDP
        (gradients(ErrorFeedback(LowRank(2))), 2),
        (plans.diloco(2, codec=Int8()), 3),  # residual, anchor and momentum
        (plans.diloco(2, codec=Int8()).with_options(state_dtype="bfloat16"), 2),
        (plans.sparseloco(2), 2),
    ],
)
def test_between_steps_a_method_holds_only_the_state_of_its_equations(plan, held):
    shapes = {f"w{k}": (128, 128) for k in range(8)}
    copy = 4 * 8 * 128 * 128
    alive = []
    for each in (Plan(), plan):
        with Allocations() as counted:
            run = simulation(each, 2, shapes).run(4)
            alive.append(counted.now["cpu"] / copy / 2)
        del run
    assert alive[1] - alive[0] == pytest.approx(held, abs=0.1)


def test_the_phases_of_a_codec_do_not_hold_a_memory_each_at_the_start():
    peaks = []
    for warmup in ((), (0.25, 0.0625, 0.015625, 0.004)):
        with Allocations() as counted:
            simulation(plans.dgc(warmup=warmup), 1, {"w": (128, 128)})
        peaks.append(counted.peak["cpu"] / (4 * 128 * 128))
    assert peaks[1] == pytest.approx(peaks[0], abs=0.1)


@pytest.mark.parametrize("steps", [4, 6])
def test_a_last_round_is_the_round_that_would_have_been_due(steps):
    plan = plans.diloco(4, codec=Int8())
    closed = simulation(plan.with_options(last_round=True)).run(steps).finish()
    by_hand = simulation(plan).run(steps)
    if steps % 4:
        by_hand._all(lambda engine: engine._rounds.run(engine.runners[0], steps), by_hand.alive)
    assert torch.equal(weights(closed), weights(by_hand))
    assert closed.bytes == by_hand.bytes
    assert closed.distance() == 0


@pytest.mark.slow
@pytest.mark.parametrize("steps", [8, 9, 10, 11])
def test_after_a_last_round_replicas_are_equal_and_the_forecast_has_no_mean(steps):
    plan = plans.slow_link(4, overlap=3).with_options(last_round=True)
    run, told = simulation(plan).run(steps).finish(), forecast(plan, 4, SHAPES, steps)
    assert (run.bytes, 0) == (told.bytes, told.mean_bytes)
    assert len(weights(run).view(4, -1).unique(dim=0)) == 1
    assert [runner.rounds for runner in run.engines[0].runners] == [-(-steps // 4), -(-(steps - 2) // 4)]
    with pytest.raises(ValueError, match=r"^Plan\(last_round=True\): needs rounds"):
        plans.gossip().with_options(last_round=True)
