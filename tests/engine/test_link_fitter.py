"""Rounds and bits that follow the link, on the virtual clock and on real ranks."""

import copy
import random

import pytest
import torch

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.comm import lockstep
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.forecast.closed_form import closed_form, settled
from lightning_dopt.engine.lane_runner import LaneRunner
from lightning_dopt.outer.newton_schulz import make_isotropic
from lightning_dopt.sync.ladder import RUNGS, IntervalTimes, Ladder, Rung, codec_of, excess
from tests.support.fitted_links import FAST, SHAPES, SLOW, STEP, TARGETS, backward, sgd, simulation, start
from tests.support.fitted_links import plain_signs as plain_signs


def weights(run):
    return torch.stack([run.stacked(name) for name in SHAPES], 1)


def rungs(run):
    return {engine.fitter.rung for engine in run.engines}


def set_link(run, link):
    for world in run.worlds:
        world.clock.link = link


def by_hand(n, momentum, sends, overlap=None):
    """The method with one list for each thing; ``sends`` has the step and the bits of each interval."""
    x, error = torch.zeros(n, 4, 32, 32), torch.zeros(n, 4, 32, 32)
    anchor, velocity = torch.zeros(4, 32, 32), torch.zeros(4, 32, 32)
    order, flight = [0, 2, 1, 3], None  # the halves of two fragments
    for step in range(1, max(sends) + 1):
        x -= 0.02 * (x - TARGETS[:n])
        if flight is not None and (step in sends if overlap is None else step - overlap in sends):
            k, mean, sent, ramp = flight
            velocity[k] = ramp * momentum * velocity[k] + mean
            anchor[k] -= 0.7 * (mean + ramp * momentum * velocity[k])
            x[:, k] += anchor[k] - sent
        if step not in sends:
            continue
        interval = sorted(sends).index(step)
        k, codec, ramp = order[interval % 4], codec_of(sends[step]), min(1, (interval // 4 + 1) / 16)
        changes, level = anchor[k] - x[:, k], anchor[k] - x[:, k]
        make_isotropic(list(level))
        row_norms = changes.square().sum(2, keepdim=True).mean(1, keepdim=True).sqrt()
        gains = (0.2 / row_norms).clamp(1.0, (1 - 0.3 * ramp) / (1 - 0.7 * ramp))
        distances = (interval // 4 + 1) * changes.abs().amax(2, keepdim=True).mean(1, keepdim=True)
        changes = changes.lerp(level, torch.maximum(1 - 1.2 / gains, distances / 0.04).clamp(max=0.5 + ramp / 2))
        changes *= gains * (1 - 0.7 * ramp) / 0.7
        error[:, k] = codec.decay * error[:, k] + changes
        messages = torch.stack([codec.codec.roundtrip(own) for own in error[:, k]])
        error[:, k] -= messages
        flight = k, messages.mean(0), x[:, k].clone(), ramp
    return x


def assert_near(ours, theirs):
    """A last bit may change a code of the codec now and then."""
    assert (ours - theirs).norm() < 2e-3 * theirs.norm()


@pytest.mark.slow
def test_on_a_fast_link_it_equals_the_method_by_hand():
    run = simulation(FAST).run(24)
    assert rungs(run) == {Rung(2, 4)}
    assert_near(weights(run), by_hand(2, 0.7, dict.fromkeys(range(2, 25, 2), 4)))
    assert torch.equal(weights(run), weights(simulation().run(24)))


@pytest.mark.slow
def test_after_the_first_message_it_takes_what_a_slow_link_carries():
    run = simulation(SLOW).run(28)
    assert rungs(run) == {Rung(3, 1)}
    assert_near(weights(run), by_hand(2, 0.7, {2: 4} | dict.fromkeys(range(4, 29, 3), 1)))
    waited = run.worlds[0].clock.stall_s
    assert run.run(100).worlds[0].clock.stall_s == waited == pytest.approx(544 * 8 / 2000 + 0.01 - 2 * STEP)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("link", "rung"),
    [
        (FAST, Rung(4, 4, True)),
        (dopt.Link(mbit=0.008), Rung(4, 4)),
        (dopt.Link(mbit=0.004), Rung(4, 1, True)),
        (dopt.Link(mbit=0.0018), Rung(4, 1)),
    ],
)
def test_a_slow_device_applies_a_fragment_as_early_as_the_link_allows(link, rung, monkeypatch):
    def slowly(lane, step):
        lane.channel.world.clock.now += 0.05
        yield from apply(lane, step)

    apply, samples, observe = LaneRunner.apply, [], Ladder.observe
    monkeypatch.setattr(LaneRunner, "apply", slowly)
    monkeypatch.setattr(Ladder, "observe", lambda *given, **named: (samples.append(given[1]), observe(*given, **named)))
    run = simulation(link).run(200)
    assert rungs(run) == {rung} == {settled(plans.slow_link(), 2, SHAPES, link, STEP, 0.05)}
    assert samples[-1][1:] == pytest.approx((STEP, 0.05))
    waited = run.worlds[0].clock.stall_s
    assert run.run(100).worlds[0].clock.stall_s == waited


def test_an_early_apply_equals_the_method_by_hand():
    run = simulation()
    for engine in run.engines:
        engine.fitter.restart(0, RUNGS.index(Rung(4, 4, True)))
    assert_near(weights(run.run(40)), by_hand(2, 0.7, dict.fromkeys(range(4, 41, 4), 4), overlap=2))


def test_short_rounds_equal_the_method_by_hand():
    # The method by hand has the learning rate of rounds that are not shorter than round_steps.
    run = simulation(outer=dopt.outer.BoundedNesterov(round_steps=4))
    for engine in run.engines:
        engine.fitter.load_state_dict(engine.fitter.state_dict() | {"short": {"is_on": True}})
        engine.fitter.short.observe = lambda *_: None
    assert_near(weights(run.run(14)), by_hand(2, 0.7, dict.fromkeys(range(2, 15), 4)))


def test_a_site_counts_as_one_replica_and_its_message_has_the_whole_turn():
    run = simulation(n=4, optimizer=torch.optim.Adam, within=2)
    lane = run.engines[0].runners[0].lanes[0]
    for steps in (2, 1):  # of three hops, that inside the site is over at once, and the slow one is not waited for
        run.run(steps)
        assert [flight.done for flight in lane.flights] == [1]
    assert not run.run(1).engines[0].runners[0].lanes[0].flights
    assert torch.equal(weights(run)[0], weights(run)[1])
    assert lane.optimizer.param_groups[0]["momentum"] == pytest.approx(0.7 / 16)


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 3])
def test_it_follows_a_link_that_falls_and_returns(n):
    run, seen = simulation(FAST, n), []
    for link in (FAST, SLOW, FAST):
        set_link(run, link)
        for _ in range(150):
            (rung,) = rungs(run.run(1))
            seen += [rung] if [rung] != seen[-1:] else []
    assert seen[0] == seen[-1] == RUNGS[0]
    assert 3 <= len(seen) <= 5
    assert run.worlds[0].clock.now < 1.15 * 450 * STEP
    anchors = [[lane.anchor for runner in engine.runners for lane in runner.lanes] for engine in run.engines]
    assert all(torch.equal(a, b) for other in anchors[1:] for a, b in zip(anchors[0], other, strict=True))


@pytest.mark.slow
@pytest.mark.parametrize(("n", "within"), [(2, 1), (3, 1), (4, 2)])
def test_a_resumed_run_goes_on_from_its_rung(n, within):
    link = dopt.Link(mbit=0.001, ms=5)
    first = simulation(link, n, within=within).run(23)
    lockstep([engine.wait_pending() for engine in first.engines])
    resumed = simulation(link, n, within=within)
    for rank in range(n):
        for name, parameter in resumed.replicas[rank].items():
            parameter.data.copy_(first.replicas[rank][name])
        resumed.engines[rank].load_state_dict(copy.deepcopy(first.engines[rank].state_dict()))
    assert rungs(resumed) == rungs(first) != {RUNGS[0]}
    assert torch.equal(weights(resumed.run(30).finish()), weights(first.run(30).finish()))


@pytest.mark.slow
@pytest.mark.parametrize(("n", "within"), [(2, 1), (4, 2)])
def test_an_earlier_run_that_adapted_with_the_8_of_its_call_continues_with_fixed_rounds(n, within):
    link = dopt.Link(mbit=0.001, ms=5)
    first, resumed = simulation(link, n, within=within).run(23), simulation(link, n, within=within, sync_every=8)
    lockstep([engine.wait_pending() for engine in first.engines])
    with pytest.warns(UserWarning, match="begin again"):  # noqa: PT031
        for engine, stored in zip(resumed.engines, first.engines, strict=True):
            engine.load_state_dict(stored.state_dict() | {"format": 5})
    assert (resumed.run(30).engines[0].step, resumed.engines[0].fitter) == (53, None)
    with pytest.raises(ValueError, match="fit_link"):
        resumed.engines[0].load_state_dict(first.engines[0].state_dict())


@pytest.mark.slow
def test_another_number_of_ranks_keeps_the_rung():
    first, other = simulation(SLOW).run(23), simulation(n=3)
    for engine in other.engines:
        engine.load_schedules(first.engines[0].schedules())
    assert rungs(other.run(20)) == rungs(first)
    assert other.engines[0].fitter.fragments_sent == 6


@pytest.mark.slow
@pytest.mark.parametrize("link", [FAST, SLOW, dopt.Link(mbit=1, ms=200)], ids=["fast", "slow", "far"])
def test_forecasts_know_the_ladder(link):
    run, plan = simulation(link).run(200).finish(), plans.slow_link()
    told = forecast(plan, 2, SHAPES, 200, link, STEP)
    assert (told.bytes, {told.rung}) == (run.bytes, rungs(run))
    assert told.seconds == pytest.approx(run.worlds[0].clock.now)
    assert abs(RUNGS.index(settled(plan, 2, SHAPES, link, STEP)) - RUNGS.index(told.rung)) <= 2
    assert closed_form(plan, 2, SHAPES, link, STEP).seconds_per_step <= 1.04 * STEP


@pytest.mark.parametrize("rung", [Rung(2, 4), Rung(4, 4, True), Rung(6, 1)])
def test_the_options_of_a_rung_pin_it(rung):
    run = simulation(FAST, **rung.options).run(8 * rung.interval)
    assert run.engines[0].fitter is None
    assert run.engines[0].runners[0].sync.apply.delay == rung.overlap
    assert run.bytes[0] == 5 * {4: 544, 1: 136}[rung.bits]


@pytest.mark.slow
def test_masked_elements_stay_on_any_link():
    mask = torch.rand(32, 32) < 0.5

    def masked_backward(rank, parameters, step):
        sum(
            (p - target).square().sum() for p, target in zip(parameters.values(), TARGETS[rank], strict=True)
        ).backward()
        parameters["layer.0.weight"].grad *= mask

    def begin(rank):
        return {name: torch.ones(shape) for name, shape in SHAPES.items()}

    run = dopt.Simulation(
        plans.slow_link(), 2, begin, masked_backward, lambda ps: torch.optim.SGD(ps, 0.01), SLOW, STEP
    )
    assert (run.run(80).stacked("layer.0.weight")[:, ~mask] == 1).all()
    assert rungs(run) == {Rung(12, 4)}
    assert run.engines[0].masked == {"layer.0.weight"}


# ---------------------------------------------------------------------- the rule


def moves(samples):
    ladder, seen = Ladder(), [RUNGS[0]]
    for sample in samples:
        ladder.observe(sample)
        seen += [ladder.rung] if ladder.rung != seen[-1] else []
    return seen[1:]


QUIET = IntervalTimes(0.001, 0.1, 0.0)


def test_one_late_message_moves_nothing():
    assert not moves([QUIET] * 10 + [IntervalTimes(5.0, 0.1, 0.0)] + [QUIET] * 10)


def test_one_validation_is_not_taken_for_long_steps():
    slow = IntervalTimes(0.5, 0.1, 0.0)
    assert moves([slow] * 5 + [IntervalTimes(0.5, 30.0, 0.0)] + [slow] * 5) == [Rung(6, 1)]


def test_a_slow_device_lengthens_rounds_up_to_a_limit():
    assert moves([IntervalTimes(0.001, 0.1, 0.012)] * 500) == [Rung(3, 4, True)]
    assert moves([IntervalTimes(0.001, 0.1, 0.5)] * 500) == [Rung(4, 4, True)]


def test_toy_models_stay_on_the_first_rung():
    assert not moves([IntervalTimes(0.0005, 0.0005, 0.001)] * 10_000)


@pytest.mark.parametrize("travel", [0.02, 0.05, 0.1, 0.3, 1.0])
def test_a_noisy_link_causes_no_flapping(travel):
    draw = random.Random(0)
    seen = moves(IntervalTimes(travel * draw.lognormvariate(0, 0.2), 0.1, 0.0) for _ in range(2000))
    assert len(seen) <= 20
    assert all(excess(rung, IntervalTimes(travel, 0.1, 0.0)) < 0.01 for rung in seen[-1:])


def test_a_link_that_favors_short_messages_causes_no_flapping():
    ladder, seen = Ladder(), set()
    for interval in range(200):
        seconds = 0.13 * ladder.rung.bits - 0.06  # the first 60 ms of a message pass at once
        ladder.observe(IntervalTimes(seconds / ladder.rung.bits, 0.1, 0.014))
        seen |= {ladder.rung} if interval > 20 else set()
    assert seen == {Rung(4, 1, True)}


def test_other_plans_are_refused():
    with pytest.raises(ValueError, match=r"^Plan\(fit_link=True\)"):
        plans.diloco().with_options(fit_link=True)


# ---------------------------------------------------------------------- real ranks


def _real(world):
    parameters = {name: tensor.requires_grad_() for name, tensor in start(world.rank).items()}
    optimizer, samples = sgd(parameters.values()), []
    engine = dopt.Engine(plans.slow_link(), parameters, world, optimizers=[optimizer])
    engine.fitter.ladder.observe = lambda sample, *_, **__: samples.append(sample)
    for step in range(14):
        backward(world.rank, parameters, step)
        optimizer.step()
        engine.run(engine.after_step())
    engine.run(engine.wait_pending())
    engine.close()
    return torch.stack([p.detach() for p in parameters.values()]), samples


@pytest.mark.parametrize("n", [2, 3])
def test_real_ranks_see_the_same_samples_and_equal_simulated_ones(ranks, n):
    found = ranks(_real, n)
    assert_near(torch.stack([own for own, _ in found]), weights(simulation(n=n).run(14)))
    samples = found[0][1]
    assert all(other == samples for _, other in found)
    assert len(samples) == 5
    assert all(sample.travel > 0 and sample.step > 0 for sample in samples)
