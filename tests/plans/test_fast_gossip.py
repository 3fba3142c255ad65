"""Each part of ``fast_gossip`` equals something simpler, and the whole survives a resume and a death."""

import copy
from functools import partial

import pytest
import torch
from lightning.pytorch.strategies import StrategyRegistry

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep
from lightning_dopt.comm.simulated import SimulatedWorld
from lightning_dopt.engine import build, outer_step, replica_step, rounded
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.simulate import Simulation
from lightning_dopt.migrations.engines import _with_own_progress
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.privacy.audit.neighbor import Neighbor
from lightning_dopt.topology import RoundRobin

SHAPES = {"a": (16, 24), "b": (24, 16), "c": (8, 48), "d": (384,)}
fast_gossip = partial(dopt.GossipStrategy, codec="rounded", outer_step=True)


def drawn(seed):
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


def noise(rank, weights, step):
    """These gradients do not depend on the weights, so mixing cannot change a replica's progress."""
    for name, gradient in drawn(1000 * rank + step).items():
        weights[name].grad = gradient + 0.3


def adam(weights):
    return torch.optim.Adam(weights, 0.003)


def simulation(plan, n=4, init=lambda rank: drawn(0), backward=noise, **options):
    return Simulation(plan, n, init, backward, adam, **options)


def weights_of(run):
    return torch.cat([run.stacked(name).flatten(1) for name in SHAPES], 1)


@pytest.mark.parametrize("order", ["atc", "awc"])
@pytest.mark.parametrize(("n", "sync_every"), [(2, 1), (4, 4), (5, 1)])
def test_exchanges_keep_the_mean_and_bring_replicas_together(n, sync_every, order):
    run = simulation(plans.fast_gossip(order=order, sync_every=sync_every), n, drawn, lambda *_: None)
    mean, distance = weights_of(run).mean(0), run.distance()
    run.run(24)
    torch.testing.assert_close(weights_of(run).mean(0), mean, rtol=0, atol=2e-6)
    assert run.distance() < 0.01 * distance


def test_with_a_lossless_codec_the_rounding_rule_is_gossip():
    rounded, plain = (simulation(plans.gossip(codec=c)).run(9) for c in (dopt.compress.Rounded(dopt.Identity()), None))
    torch.testing.assert_close(weights_of(rounded), weights_of(plain))


@pytest.mark.parametrize("order", ["atc", "cta", "awc"])
@pytest.mark.parametrize(("n", "topology"), [(2, None), (5, None), (4, "ring"), (3, "complete")])
def test_adding_the_messages_in_tiles_equals_mixing_whole_vectors(n, topology, order, monkeypatch):
    monkeypatch.setattr(rounded, "DEVICE_TILE", 512)
    plan = plans.gossip(topology, "rounded", order=order)
    found = simulation(plan, n, drawn).run(2)
    assert isinstance(found.engines[0].runners[0].lanes[0].channel, rounded.RoundedChannel)
    monkeypatch.setattr(build, "only_adds", lambda *_: False)
    expected = simulation(plan, n, drawn).run(2)
    torch.testing.assert_close(weights_of(found), weights_of(expected), rtol=0, atol=1e-6)
    assert found.bytes == expected.bytes


def test_equal_weights_of_16_bits_stay_as_they_are():
    run = simulation(
        plans.fast_gossip("ring"), 4, lambda _: {k: v.bfloat16() for k, v in drawn(0).items()}, lambda *_: None
    )
    before = weights_of(run).clone()
    assert torch.equal(weights_of(run.run(4)), before)


@pytest.mark.parametrize("order", ["atc", "awc"])
def test_an_audit_sees_the_messages_and_changes_nothing(order):
    followed, plain = (simulation(plans.fast_gossip(order=order)).run(1) for _ in range(2))
    neighbor = Neighbor(followed.engines[0])
    assert neighbor.attach()
    torch.testing.assert_close(weights_of(followed.run(2)), weights_of(plain.run(2)), rtol=0, atol=1e-6)
    assert all(tap.complete for tap in neighbor._taps)


def on_machines(plan, devices, replicas=3):
    def backward(rank, weights, step):
        noise(rank // devices, weights, step)

    return simulation(plan.across_machines(devices), replicas * devices, backward=backward)


@pytest.mark.parametrize("devices", [2, 8])
@pytest.mark.parametrize("plan", [plans.fast_gossip(order="awc"), plans.compressed_ddp("identity", outer_step=True)])
def test_devices_that_divide_the_work_in_parts_end_as_one_device(plan, devices, monkeypatch):
    alone = on_machines(plan, 1).run(9)
    monkeypatch.setattr(replica_step, "PART", 400)
    monkeypatch.setattr(outer_step, "PART", 100)
    divided = on_machines(plan, devices).run(9)
    torch.testing.assert_close(weights_of(divided), weights_of(alone).repeat_interleave(devices, 0), rtol=0, atol=1e-5)
    kept = [engine.replica_step.steps[0].anchor.numel() for engine in divided.engines]
    assert set(kept) == {384 * max(1, len(SHAPES) // devices)}


def test_a_replica_stays_whole_if_its_devices_round_differently():
    run = on_machines(plans.fast_gossip(order="awc"), 2)
    for group in run.optimizers[1].param_groups:
        group["lr"] *= 1.001
    for _ in range(9):
        weights = weights_of(run.run(1))
        assert torch.equal(weights[0], weights[1])


def test_the_forecast_counts_the_shares():
    plan = plans.fast_gossip(order="awc")
    told = forecast(plan.across_machines(2), 6, SHAPES, 8)
    assert told.bytes == on_machines(plan, 2).run(8).bytes
    assert told.memory["outer step"] == 8 * 2 * 384


def test_devices_take_their_part_of_a_state_in_which_each_has_all_tensors():
    plan = plans.fast_gossip()
    whole, resumed = (on_machines(plan, 2).run(6) for _ in range(2))
    undivided = on_machines(plan, 1).run(6)
    for rank, engine in enumerate(resumed.engines):
        engine.forget_weights(SHAPES)
        key = engine.replica_step.key
        stored = {key: copy.deepcopy(undivided.engines[rank // 2].replica_step.state_dict())}
        engine.replica_step.load_state_dict(_with_own_progress(stored, engine)[key])
    torch.testing.assert_close(weights_of(resumed.run(6)), weights_of(whole.run(6)), rtol=0, atol=1e-5)


def test_a_save_while_the_message_travels_leaves_the_weights_and_resumes_bit_for_bit():
    whole, resumed = (on_machines(plans.fast_gossip(order="awc"), 2).run(5) for _ in range(2))
    lockstep([engine.before_step() for engine in resumed.engines])
    lockstep([engine.wait_pending() for engine in resumed.engines])
    assert torch.equal(weights_of(resumed), weights_of(whole))
    for engine in resumed.engines:
        state = copy.deepcopy(engine.state_dict())
        engine.close()
        engine._assemble(engine.plan)
        engine.load_state_dict(state)
    assert torch.equal(weights_of(resumed.run(4)), weights_of(whole.run(4)))


@pytest.mark.parametrize("sync_every", [1, 4])
@pytest.mark.parametrize("order", ["atc", "cta", "awc"])
def test_the_mean_takes_the_outer_steps_of_slow_link(order, sync_every):
    """Both shape each replica's change, and the rest of the outer step is linear."""
    rounds = dopt.Sync(dopt.Every(4), outer=BoundedNesterov(control_variates=False), isotropic=True)
    expected = simulation(dopt.Plan([rounds])).run(40)
    found = simulation(plans.fast_gossip(order=order, sync_every=sync_every)).run(40)
    torch.testing.assert_close(weights_of(found).mean(0), weights_of(expected)[0], rtol=0, atol=2e-4)


def test_a_quarter_travels_in_each_step():
    run = simulation(plans.fast_gossip(sync_every=4)).run(4)
    before = run.bytes[0]
    assert [run.run(1).bytes[0] - before for _ in range(4)] == [k * (384 + 8) for k in (1, 2, 3, 4)]


def test_a_write_is_kept_and_not_amplified():
    def shifts(rank, weights, step):
        noise(rank, weights, step)
        if step == 6:
            weights["a"].data.add_(1.0)

    written, plain = (simulation(plans.fast_gossip(), backward=each).run(16) for each in (shifts, noise))
    torch.testing.assert_close(written.stacked("a").mean(0), plain.stacked("a").mean(0) + 1, rtol=0, atol=1e-4)


def test_a_table_gets_no_outer_step_and_no_state_for_one():
    def trained(plan, roles):
        weights = {name: value.requires_grad_() for name, value in drawn(0).items()}
        optimizer = adam(weights.values())
        engine = dopt.Engine(plan, weights, SimulatedWorld.create(1)[0], optimizers=[optimizer], roles=roles)
        for step in range(8):
            engine.run(engine.before_step())
            noise(0, weights, step)
            optimizer.step()
            engine.run(engine.after_step())
        return weights, engine.state_dict()

    (stepped, state), (plain, _) = (trained(plans.gossip(outer_step=each), {"a": "table"}) for each in (True, False))
    assert torch.equal(stepped["a"], plain["a"])
    assert not torch.allclose(stepped["b"], plain["b"], atol=1e-3)
    assert sum(lane["progress"].numel() for lane in state["outer_step"]) == sum(stepped[name].numel() for name in "bcd")


def test_a_save_between_two_outer_steps_resumes_bit_for_bit():
    whole = simulation(plans.fast_gossip()).run(14)
    resumed = simulation(plans.fast_gossip()).run(10)
    for engine in resumed.engines:
        state = copy.deepcopy(engine.state_dict())
        engine.close()
        engine._assemble(engine.plan)
        engine.load_state_dict(state)
    assert torch.equal(weights_of(resumed.run(4)), weights_of(whole))


def test_the_name_is_two_options_of_gossip():
    assert StrategyRegistry.get("fast_gossip").plan == fast_gossip().plan == plans.fast_gossip()
    with pytest.raises(ValueError, match="outer_step=True: needs gossip without a correction"):
        dopt.GossipStrategy(correction="gradient_tracking", outer_step=True)


@pytest.mark.parametrize("strategy", [dopt.GossipStrategy, fast_gossip])
@pytest.mark.parametrize("n", [3, 4, 5])
def test_one_option_lets_the_others_agree_without_any_rank(strategy, n):
    plan = strategy(on_lost_peer="continue").plan
    assert plan == strategy(patience=0.5).plan == strategy(RoundRobin()).plan
    for dead in range(1, n):
        run = simulation(plan, n, drawn, lambda *_: None, on_lost_peer="continue").kill(dead).run(16)
        assert run.distance() < 0.05 * simulation(plan, n, drawn).distance(), dead


@pytest.mark.slow
@pytest.mark.parametrize("sync_every", [1, 4])
@pytest.mark.parametrize("differs", [False, True])
def test_different_data_are_named_with_sgd_too(sync_every, differs, recwarn):
    def backward(rank, weights, step):
        noise(rank, weights, step)
        for name, bias in drawn(rank * differs).items():
            weights[name].grad += bias + weights[name].detach()

    plan = plans.fast_gossip(sync_every=sync_every)
    Simulation(plan, 4, lambda _: drawn(0), backward, lambda weights: torch.optim.SGD(weights, 0.02)).run(200)
    assert sum("different data" in str(each.message) for each in recwarn) == differs


@pytest.mark.slow
@pytest.mark.parametrize(("n", "sync_every"), [(2, 1), (3, 1), (4, 1), (4, 4)])
def test_replicas_that_differ_by_less_than_the_rounding_are_not_taken_for_different_data(n, sync_every, recwarn):
    def fading(rank, weights, step):
        if step < 8:
            noise(rank, weights, step)

    simulation(plans.fast_gossip(order="awc", sync_every=sync_every), n, backward=fading).run(240)
    assert not [each for each in recwarn if "different data" in str(each.message)]
