"""M machines of G ranks equal M single ranks with G times the batch, and send what those would."""

import copy
from unittest import mock

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import Plan, Simulation, Sync, plans
from lightning_dopt.comm import lockstep
from lightning_dopt.engine.codec_ladder import CODECS, CodecLadder
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.shared_factors import SharedFactorsChannel
from lightning_dopt.engine.two_levels import TwoLevelChannel
from lightning_dopt.topology import Hierarchical, OnePeerExponential, Ring
from tests.support.device_plans import PARTS, accepted, plan_of, world_size
from tests.support.published_plans import MADE
from tests.support.whole_messages import whole_gossip, whole_gradients

DEVICES, STEPS = 2, 7
SHAPES = {"body.weight": (48, 40), "body.bias": (48,), "head.weight": (16, 48)}
MODEL = 4 * (48 * 40 + 48 + 16 * 48)
REFUSED = {"nothing": "sends nothing"}
QUICK = ["gossip", "gradient_tracking", "local_sgd", "compressed_ddp", "powersgd", "distributed_lion"]
NAMES = [*PARTS, *(name for name in MADE if name not in PARTS)]


def drawn(shape, seed):
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed))


def simulation(plan, n, batches=1, per_machine=1, **options):
    """Each of ``n`` ranks takes the mean gradient of so many consecutive batches."""

    def init(rank):
        return {name: 0.1 * drawn(shape, 0) for name, shape in SHAPES.items()}

    def backward(rank, weights, step):
        for p in weights.values():
            own = range(rank * batches, (rank + 1) * batches)
            p.grad = sum(p.detach() + drawn(p.shape, 100 * step + batch) for batch in own) / batches

    made = Simulation(plan, n, init, backward, accepted(plan), **options)
    for world in made.worlds:
        world.per_machine = per_machine
    return made


def weights(run):
    return torch.cat([run.stacked(name).flatten(1) for name in SHAPES], dim=1)


def leaving(run, ranks):
    return sum(world.ledger.crossing for world in run.worlds[:ranks])


def has_gradients_in_shares(run):
    engine = run.engines[0]
    channels = [lane.channel for runners in engine.gradients for each in runners for lane in each.runner.lanes]
    return engine.plan.has_one_sender and any(
        isinstance(each, TwoLevelChannel | SharedFactorsChannel) for each in channels
    )


def machines_for(plan):
    try:
        plan.check(4)
    except ValueError:
        return world_size(plan)
    return 4


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name not in QUICK)) for name in NAMES])
def test_machines_equal_single_ranks_with_their_batches(name):
    plan = plan_of(name)
    if name in REFUSED:
        with pytest.raises(ValueError, match=f"within=2: .*{REFUSED[name]}.*; use within=1"):
            plan.across_machines(DEVICES)
        return
    count = machines_for(plan)
    across = plan.across_machines(DEVICES)
    assert across.between_replicas() == plan
    single = simulation(plan, count, batches=DEVICES).run(STEPS).finish()
    machines = simulation(across, count * DEVICES, per_machine=DEVICES).run(STEPS).finish()
    assert torch.equal(weights(machines)[::DEVICES], weights(machines)[1::DEVICES])
    if has_gradients_in_shares(machines):
        # test_shares_of_whole_blocks_change_no_bit covers the shares.
        assert leaving(machines, DEVICES) <= 1.1 * leaving(single, 1)
        with whole_gradients():
            machines = simulation(across, count * DEVICES, per_machine=DEVICES).run(STEPS).finish()
    # The devices of a machine divide the codec of fast_gossip, which changes the last bits.
    is_divided = name == "fast_gossip"
    if across.has_one_sender and not is_divided:
        assert torch.equal(weights(machines)[::DEVICES], weights(single))
        assert machines.worlds[0].ledger.crossing == leaving(single, 1)
        return
    # In shares, a lossy codec has other blocks.
    way = (weights(single) - weights(simulation(plan, count))).norm()
    is_exact = is_divided or all(sync.codec.exact for sync in plan)
    assert (weights(machines)[::DEVICES] - weights(single)).norm() <= (1e-5 if is_exact else 0.5) * way
    assert leaving(machines, DEVICES) <= 1.25 * leaving(single, 1)


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize("codec", [dopt.Identity(), dopt.Int8(8), dopt.Int4(8), dopt.Sign(8)], ids=repr)
def test_shares_of_whole_blocks_change_no_bit(codec, count):
    plan = plans.compressed_ddp(codec)
    single = simulation(plan, count, batches=DEVICES).run(STEPS)
    machines = simulation(plan.across_machines(DEVICES), count * DEVICES, per_machine=DEVICES).run(STEPS)
    for device in range(DEVICES):
        assert torch.equal(weights(machines)[device::DEVICES], weights(single))
        assert DEVICES * machines.worlds[device].ledger.crossing == leaving(single, 1)
    share, whole = (run.engines[0].channels("gradients")[0].tensors() for run in (machines, single))
    assert [DEVICES * len(each) for each in share.values()] == [len(each) for each in whole.values()]


def test_a_short_last_share_is_padded():
    plan = plans.compressed_ddp(dopt.Int8(1))
    machines = simulation(plan.across_machines(5), 10).run(STEPS)
    torch.testing.assert_close(weights(machines)[::5], weights(simulation(plan, 2, batches=5).run(STEPS)))


@pytest.mark.parametrize("count", [2, 3])
@pytest.mark.parametrize(
    ("codec", "transport"), [(dopt.LowRank(8, 1.0, bits=4), "auto"), (dopt.LowRank(8, 1.0), "two_phase")], ids=str
)
def test_unlike_devices_keep_one_replica(codec, transport, count, monkeypatch):
    """Each decomposition has other last bits. Rounding to four bits would enlarge that from step to step."""
    qr = torch.linalg.qr
    draws = torch.Generator().manual_seed(0)

    def unlike_qr(matrices):
        q, r = qr(matrices)
        return torch.return_types.linalg_qr((q * (1 + 1e-6 * torch.randn(q.shape, generator=draws)), r))

    monkeypatch.setattr(torch.linalg, "qr", unlike_qr)
    plan = Plan([Sync(what="gradients", codec=dopt.ErrorFeedback(codec), transport=transport)])
    run = simulation(plan.across_machines(DEVICES), count * DEVICES).run(24)
    found = weights(run)
    assert (found - found[0]).norm(dim=1).max() <= (1e-5 if codec.rounds_sums else 0.0) * found[0].norm()


@pytest.mark.parametrize("devices", [2, 3, 7])
@pytest.mark.parametrize("rank", [2, 16])
def test_devices_that_divide_low_ranks_equal_one_device(devices, rank):
    """The shares begin within rows. At the higher rank, the head is sent whole."""
    plan = plans.compressed_ddp(dopt.LowRank(rank, 1.0, bits=4))
    single = simulation(plan, 3, batches=devices).run(3)
    machines = simulation(plan.across_machines(devices), 3 * devices, per_machine=devices).run(3)
    way = (weights(single) - weights(simulation(plan, 3))).norm()
    assert (weights(machines) - weights(single)[0]).norm(dim=1).max() <= 1e-4 * way
    assert leaving(machines, devices) == leaving(single, 1)
    kept = [engine.channels("gradients")[0].tensors()["memory.residual"] for engine in machines.engines[:devices]]
    whole = single.engines[0].channels("gradients")[0].tensors()["memory.residual"]
    torch.testing.assert_close(torch.cat(kept)[: len(whole)], whole, rtol=0, atol=1e-4)


def test_whole_residuals_of_low_ranks_are_divided_when_they_are_loaded():
    """So 0.8.0 stored them under ``adaptive_ddp``."""
    plan = plans.compressed_ddp(dopt.LowRank(2, 1.0, bits=4)).across_machines(5)
    with whole_gradients():
        whole = simulation(plan, 10).run(3)
    stored = whole.engines[0].channels("gradients")[0].tensors()
    resumed = simulation(plan, 10)
    for engine in resumed.engines[:5]:
        engine.load_state_dict(whole.engines[0].state_dict() | {"format": 8, "resolved": None})
    divided = [engine.channels("gradients")[0] for engine in resumed.engines[:5]]
    kept = torch.cat([channel.tensors()["memory.residual"] for channel in divided])
    assert kept[: MODEL // 4].equal(stored["memory.residual"])
    assert not kept[MODEL // 4 :].any()


def resume(resumed, whole, **entries):
    lockstep([engine.wait_pending() for engine in whole.engines])
    for rank, replica in enumerate(resumed.replicas):
        for name, weight in replica.items():
            weight.data.copy_(whole.replicas[rank][name])
        resumed.optimizers[rank].load_state_dict(copy.deepcopy(whole.optimizers[rank].state_dict()))
        resumed.engines[rank].load_state_dict(copy.deepcopy(whole.engines[rank].state_dict()) | entries)


def test_a_resumed_run_keeps_the_shares_of_its_gradients():
    plan = plans.compressed_ddp().across_machines(2)
    whole, resumed = simulation(plan, 6).run(3), simulation(plan, 6)
    resume(resumed, whole)
    assert has_gradients_in_shares(resumed)
    assert torch.equal(weights(resumed.run(3)), weights(whole.run(3)))


def on_rungs(run, rungs):
    """Take four steps on each rung."""
    for rung in rungs:
        with mock.patch.object(CodecLadder, "expected", return_value=rung):
            run.run(4)
    return run


LADDER = {"link": dopt.Link(mbit=1.0), "step_seconds": 1.0}
LOW = len(CODECS) - 4


@pytest.mark.parametrize(("devices", "options"), [(2, {}), (5, {}), (2, {"offload": True})], ids=str)
def test_devices_divide_all_rungs_and_lose_no_residual_on_the_way(devices, options):
    def run(plan):
        def backward(rank, tensors, step):
            for p in tensors.values():
                p.grad = drawn(p.shape, 100 * step + rank)

        def zeros(rank):
            return {name: torch.zeros(shape) for name, shape in SHAPES.items()}

        across = plan.across_machines(devices)
        return Simulation(across, 2 * devices, zeros, backward, lambda p: torch.optim.SGD(p, 1.0), **LADDER, **options)

    adaptive, exact = run(plans.adaptive_ddp()), run(plans.compressed_ddp(dopt.Identity()))
    for rung in (1, LOW, LOW + 1, 0, LOW):
        found, expected = weights(on_rungs(adaptive, [rung])), weights(exact.run(4))
        kept = [engine.channels("gradients")[0].tensors()["memory.residual"] for engine in adaptive.engines]
        assert len(kept[0]) == -(-MODEL // 4 // devices)
        by_machine = torch.cat(kept).view(2, -1)[:, : MODEL // 4]
        assert (found == found[0]).all()
        torch.testing.assert_close(found[0] - by_machine.mean(0), expected[0], rtol=0, atol=1e-4)


@pytest.mark.parametrize("saved", [1, LOW])
def test_a_resumed_ladder_keeps_its_shares(saved):
    plan = plans.adaptive_ddp().across_machines(2)
    whole = on_rungs(simulation(plan, 6, **LADDER), [saved])
    resumed = simulation(plan, 6, **LADDER)
    resume(resumed, whole)
    assert torch.equal(*(weights(on_rungs(run, [0, LOW, LOW])) for run in (resumed, whole)))


def test_the_forecast_follows_a_ladder_to_low_ranks():
    plan = plans.adaptive_ddp().across_machines(2)
    slow = {"link": dopt.Link(mbit=0.001), "step_seconds": 1.0}
    expected = forecast(plan, 4, SHAPES, 10, **slow)
    run = simulation(plan, 4, **slow).run(10)
    assert isinstance(expected.codec, dopt.LowRank)
    assert run.bytes == expected.bytes


@pytest.mark.parametrize("options", [{}, {"order": "awc"}, {"rounds": 2}, {"correction": "gradient_tracking"}], ids=str)
def test_a_sparse_hierarchy_keeps_its_matrix_and_sends_each_message_once(options):
    plan = plans.gossip(Hierarchical(2, OnePeerExponential()), **options)
    once = simulation(plan, 8, per_machine=2).run(STEPS)
    with whole_gossip():
        copies = simulation(plan, 8, per_machine=2).run(STEPS)
    torch.testing.assert_close(weights(once), weights(copies), rtol=0, atol=1e-5)
    messages = 2 if {"rounds", "correction"} & set(options) else 1
    assert leaving(once, 2) == STEPS * messages * MODEL
    assert leaving(copies, 2) == 4 * leaving(once, 2)


def test_a_resumed_run_keeps_its_levels():
    plan = plans.gossip(Hierarchical(2, Ring()), dopt.Int8())
    whole, resumed = simulation(plan, 8).run(3), simulation(plan, 8)
    resume(resumed, whole)
    assert torch.equal(weights(resumed.run(3)), weights(whole.run(3)))


@pytest.mark.parametrize(
    ("plan", "undivided"),
    [
        (plans.compressed_ddp().across_machines(2), whole_gradients),
        (plans.gossip(Hierarchical(2, Ring()), dopt.Int8()), whole_gossip),
    ],
)
def test_an_earlier_run_with_whole_messages_divides_them_and_says_that_their_memory_begins_again(plan, undivided):
    with undivided():
        earlier = simulation(plan, 8).run(3)
    resumed, control = simulation(plan, 8), simulation(plan, 8)
    with pytest.warns(UserWarning, match="error feedback begins again") as said:
        resume(resumed, earlier, format=8)
    assert len(said) == 1
    for rank, engine in enumerate(control.engines):
        engine.begin_at(3)
        for name, parameter in control.replicas[rank].items():
            parameter.data.copy_(earlier.replicas[rank][name])
        control.optimizers[rank].load_state_dict(copy.deepcopy(earlier.optimizers[rank].state_dict()))
    assert torch.equal(weights(resumed.run(3)), weights(control.run(3)))


@pytest.mark.parametrize("within", [1, 2])
@pytest.mark.parametrize("name", [*QUICK, "diloco", "choco_sgd"])
def test_a_forecast_counts_the_same_bytes_between_machines(name, within):
    plan = plan_of(name).across_machines(within)
    run = simulation(plan, 8, per_machine=2).run(4).finish()
    cost = forecast(plan, 8, SHAPES, 4, devices=2)
    assert cost.machine_bytes == leaving(run, 2) > 0
    assert cost.bytes == [world.ledger.bytes for world in run.worlds]


def test_ranks_of_a_machine_share_its_link_in_a_forecast():
    one_model_a_second = dopt.Link(8e-6 * MODEL)

    def seconds(plan):
        return forecast(plan, 8, SHAPES, 3, one_model_a_second, 1.0, devices=4).seconds / 3

    assert seconds(plans.gossip()) == pytest.approx(1 + (1 + 2 + 4) / 3)
    assert seconds(plans.gossip().across_machines(4)) == pytest.approx(2)
    assert seconds(plans.gossip(order="awc").across_machines(4)) == pytest.approx(1)


def test_the_rule_of_slow_link_acts_between_machines_with_a_codec_of_matrices():
    options = {"sync_every": 2, "codec": dopt.LowRank(2)}
    machines = simulation(plans.slow_link(within=2, **options), 8).run(STEPS)
    single = simulation(plans.slow_link(**options), 4, batches=2).run(STEPS)
    assert torch.equal(weights(machines)[::2], weights(single))


@pytest.mark.parametrize(
    ("make", "words"),
    [
        (lambda: plans.gossip(Hierarchical(2, Ring())).across_machines(2), "groups the ranks already"),
        (lambda: plans.diloco(within=2).across_machines(4), "groups the ranks already"),
        (lambda: plans.fedce(errors="plus").across_machines(2), "errors on its own data"),
        (lambda: plans.gossip().across_machines(3).check(4), "must divide the world size 4"),
        (lambda: plans.gossip(Hierarchical(2, Ring(), one_sender=True)), "use within="),
        (lambda: dopt.GossipStrategy(Ring(), within=2, on_lost_peer="continue"), "needs all ranks in every step"),
        (lambda: dopt.CompressedDDPStrategy(within=2, leave_out=1), "needs all ranks in every step"),
        (lambda: dopt.GossipStrategy(within="node"), "must be 'auto' or"),
    ],
)
def test_refusals(make, words):
    with pytest.raises(ValueError, match=words):
        make()
