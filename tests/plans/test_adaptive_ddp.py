"""The rounded sums, the codec and the ladder of ``adaptive_ddp``, each against something simpler."""

import copy
import random

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

import lightning_dopt as dopt
from lightning_dopt import plans
from lightning_dopt.compress import DenseBelow, LowRank
from lightning_dopt.compress.base import Room
from lightning_dopt.compress.rounded_sum import rounded_sum
from lightning_dopt.engine.codec_fitter import CodecFitter
from lightning_dopt.engine.codec_ladder import CODECS, FOUR_BITS, CodecLadder, StepTimes
from lightning_dopt.engine.forecast import forecast
from lightning_dopt.engine.simulate import Simulation
from lightning_dopt.engine.transfers import Transfers
from lightning_dopt.outer import BoundedNesterov

SHAPES = {"a": (40, 24), "b": (40, 24), "conv": (16, 4, 3, 3), "bias": (7,), "scalar": ()}
ROUNDED = plans.compressed_ddp(LowRank(3, bits=4))
SLOW = {"link": dopt.Link(mbit=0.01), "step_seconds": 1.0}


def drawn(seed):
    generator = torch.Generator().manual_seed(seed)
    return {name: torch.randn(shape, generator=generator) for name, shape in SHAPES.items()}


def noise(rank, weights, step):
    for name, gradient in drawn(1000 * rank + step).items():
        weights[name].grad = (gradient + drawn(rank)[name]).to(weights[name].dtype)


def simulation(plan, n=4, backward=noise, dtype=torch.float32, optimizer=torch.optim.SGD, **options):
    def zeros(rank):
        return {name: torch.zeros(shape, dtype=dtype) for name, shape in SHAPES.items()}

    return Simulation(plan, n, zeros, backward, lambda weights: optimizer(weights, 1.0), **options)


def weights_of(run):
    return torch.cat([run.stacked(name).reshape(len(run.engines), -1) for name in SHAPES], 1)


def residuals_of(run):
    return torch.stack([engine.channels("gradients")[0].state.memory["residual"] for engine in run.engines])


def test_with_lossless_sums_it_is_powersgd(monkeypatch):
    exact = Transfers.sum
    monkeypatch.setattr(Transfers, "sum", lambda self, part, rounded: exact(self, part.clone()))
    ours, powersgd = (simulation(plan).run(12) for plan in (ROUNDED, plans.compressed_ddp(LowRank(3))))
    torch.testing.assert_close(weights_of(ours), weights_of(powersgd), rtol=0, atol=2e-3)
    # Only their mean is equal: the residuals of the ranks stay closer together.
    assert residuals_of(ours).std(0).norm() < 0.95 * residuals_of(powersgd).std(0).norm()


@pytest.mark.parametrize("n", [1, 2, 3, 5])
def test_nothing_is_lost_and_replicas_stay_equal(n):
    run, ddp = (simulation(plan, n).run(8) for plan in (ROUNDED, plans.compressed_ddp(dopt.Identity())))
    weights = weights_of(run)
    assert (weights == weights[0]).all()
    torch.testing.assert_close(weights[0] - residuals_of(run).mean(0), weights_of(ddp)[0], rtol=0, atol=1e-4)
    assert run.bytes == forecast(ROUNDED, n, SHAPES, 8).bytes


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_small_zero_and_missing_gradients_beside_large_ones(dtype):
    def uneven(rank, weights, step):
        for name, size in {"a": 1e4, "b": 1e-6, "conv": 0.0, "bias": 1e-9}.items():
            weights[name].grad = torch.full_like(weights[name], size)

    run = simulation(ROUNDED, backward=uneven, dtype=dtype).run(4)
    for name, size in {"a": 1e4, "b": 1e-6, "conv": 0.0, "bias": 1e-9, "scalar": 0.0}.items():
        found = run.stacked(name).float()
        torch.testing.assert_close(found, torch.full_like(found, -4 * size), rtol=0.1, atol=0)


@pytest.mark.parametrize("size", [4, 64])
def test_a_bucket_takes_few_operations(size):
    operations = []

    class Counts(TorchDispatchMode):
        def __torch_dispatch__(self, function, types, args=(), kwargs=None):
            if not function.is_view:
                operations.append(function)
            return function(*args, **kwargs or {})

    def swap(send, lengths, own):
        return send
        yield

    def drive(generator, answer=None):
        try:
            part = next(generator)
            while True:
                part = generator.send(answer(part))
        except StopIteration as stop:
            return stop.value

    shapes = [(2304, 768), (768, 768), (3072, 768), (768, 3072), (2304,), (3072,), *[(768,)] * 6]
    xs = [torch.empty(shape, device="meta") for shape in shapes]
    states = [{"q": torch.empty(shape[-1], 16, device="meta")} for shape in shapes]
    rounds = LowRank.rounds_many([LowRank(16, bits=4)] * len(xs), xs, states, 0, size, Room(xs, xs, -1.0))
    with Counts():
        drive(rounds, lambda part: drive(rounded_sum(part, size, 0, swap)))
    assert 0 < len(operations) <= 250


def test_other_uses_are_refused():
    codec = LowRank(2, bits=4)
    for plan in (plans.gossip(codec=codec), plans.compressed_ddp(DenseBelow(codec, 10))):
        with pytest.raises(ValueError, match="bits=4 needs CompressedDDPStrategy"):
            simulation(plan)
    with pytest.raises(ValueError, match="codec='adaptive': works only in compressed_ddp"):
        plans.diloco(codec="adaptive")


# ---------------------------------------------------------------------- the ladder

WIDE = [(768, 768)] * 8


def follow(ladder, link, measurements, hides=0.58, factoring=0.0, jitter=0.0, bursts=False):
    """Return the rung after each measurement, on a link on which the model takes so many steps."""
    rungs = []
    draws = random.Random(0)
    for _ in range(measurements):
        travel = 1.5 * link * ladder.nbytes[ladder.rung] / (4 * ladder.nbytes[0])
        step = 1 + max(travel - hides, travel / 5) + factoring * (ladder.rung > FOUR_BITS)
        if bursts and travel < 1:
            travel = 0.05
        ladder.observe(StepTimes(*(each * draws.uniform(1, 1 + jitter) for each in (step, travel))))
        rungs.append(ladder.rung)
    return rungs, step


@pytest.mark.parametrize("jitter", [0.0, 0.15])
@pytest.mark.parametrize("hides", [0.58, 0.0])
@pytest.mark.parametrize("link", [4, 16, 64])
def test_the_ladder_settles_soon_where_steps_hardly_wait(link, hides, jitter):
    rungs, step = follow(CodecLadder(WIDE), link, 200, hides, jitter=jitter)
    assert len(set(rungs[9:])) == 1
    assert 1.03 < step < 1.35


@pytest.mark.parametrize("bursts", [False, True])
def test_it_follows_a_link_down_and_up(bursts):
    ladder = CodecLadder(WIDE)
    assert set(follow(ladder, 0.1, 20)[0]) == {0}
    assert follow(ladder, 32, 12, bursts=bursts)[1] < 1.25
    assert follow(ladder, 0.1, 16, bursts=bursts)[0][-1] == 0


def test_factors_that_cost_more_time_than_they_save_are_not_kept():
    """Their encoding may be slow, or their further hops."""
    assert set(follow(CodecLadder(WIDE), 8, 100, factoring=1.5)[0][8:]) == {FOUR_BITS}


def test_a_lower_rank_is_tried_if_a_high_one_takes_too_long_to_find():
    """Four bits wait for most of a step. As on a CPU, the factors of rank 128 take longer than that."""
    ladder = CodecLadder(WIDE)
    for _ in range(20):
        travel = 1.2 * ladder.nbytes[ladder.rung] / ladder.nbytes[FOUR_BITS]
        factoring = getattr(CODECS[ladder.rung], "rank", 0) / 128
        ladder.observe(StepTimes(step := 1 + max(travel - 0.4, 0.0) + factoring, travel))
    assert step < 1.3


def test_latency_alone_keeps_eight_bits():
    assert forecast(plans.adaptive_ddp(), 4, SHAPES, 8, dopt.Link(ms=500), 1.0).codec == dopt.Int8()


def test_the_ladder_counts_the_buckets():
    """Eight bits travel for half a step, which backward hides only if they leave in parts."""
    ladder = CodecLadder(WIDE, 82)
    link = dopt.Link(mbit=16e-6 * ladder.nbytes[0])
    assert ladder.expected(link, 2, 1.0) == 0
    assert CodecLadder(WIDE, 1).expected(link, 2, 1.0) > 0
    # Now each of 20 launches also waits for a round trip.
    assert ladder.expected(dopt.Link(link.mbit, ms=12.5), 2, 1.0) > 0


# ---------------------------------------------------------------------- whole runs


def test_on_a_fast_link_it_is_compressed_ddp():
    ours, fixed = (simulation(plan).run(9) for plan in (plans.adaptive_ddp(), plans.compressed_ddp()))
    assert torch.equal(weights_of(ours), weights_of(fixed))


@pytest.mark.parametrize("saved", [2, 3, 6])
def test_a_run_takes_the_rung_of_its_forecast_and_resumes_on_it(saved):
    plan = plans.adaptive_ddp()
    whole, resumed = simulation(plan, **SLOW).run(10), simulation(plan, **SLOW).run(saved)
    expected = forecast(plan, 4, SHAPES, 10, **SLOW)
    assert isinstance(expected.codec, LowRank)
    assert whole.bytes == expected.bytes
    for engine in resumed.engines:
        engine.run(engine.wait_pending())
        state = copy.deepcopy(engine.state_dict())
        engine.close()
        engine._assemble(engine.plan)
        engine.load_state_dict(state)
    assert torch.equal(weights_of(resumed.run(10 - saved)), weights_of(whole))


def test_its_outer_step_is_that_of_slow_link_on_one_replica():
    rounds = dopt.Sync(dopt.Every(4), outer=BoundedNesterov(control_variates=False), isotropic=True)
    both = plans.compressed_ddp(dopt.Identity(), outer_step=True), dopt.Plan([rounds]).across_machines(4)
    ours, expected = (weights_of(simulation(plan, optimizer=torch.optim.Adam).run(24)) for plan in both)
    torch.testing.assert_close(ours, expected, rtol=0, atol=0.01)


@pytest.mark.parametrize(("seconds_per_byte", "compresses"), [(1e-2, True), (1e-7, False)])
def test_without_a_virtual_link_the_codec_follows_the_measured_times(seconds_per_byte, compresses, monkeypatch):
    def scripted(fitter):
        travel = seconds_per_byte * fitter.ladder.nbytes[fitter.ladder.rung]
        return StepTimes(1.0 + travel, travel)

    monkeypatch.setattr(CodecFitter, "_own_times", scripted)
    run = simulation(plans.adaptive_ddp(), 2).run(16)
    (codec,) = {engine.codec_fitter.codec for engine in run.engines}
    assert isinstance(codec, LowRank) == compresses


@pytest.mark.parametrize(("waits", "steps"), [((2.0, 2.0), 2), ((2.0, 0.0), 4)])
def test_a_slow_first_step_on_all_ranks_shortens_the_first_measurement(waits, steps, monkeypatch):
    monkeypatch.setattr(CodecFitter, "_own_times", lambda _: StepTimes(2.1, 2.0))
    run = simulation(plans.adaptive_ddp(), 2)
    for engine, seconds in zip(run.engines, waits, strict=True):
        engine.world.ledger.stalled("gradients", seconds)
    assert [engine.codec_fitter.codec for engine in run.run(steps - 1).engines] == [dopt.Int8()] * 2
    assert dopt.Int8() not in [engine.codec_fitter.codec for engine in run.run(1).engines]


def test_all_ranks_let_a_second_hop_wait_for_the_shortest_round_trip(monkeypatch):
    monkeypatch.setattr(CodecFitter, "_own_times", lambda _: StepTimes(1.0, 1e-3))
    run = simulation(plans.adaptive_ddp(), 2).run(2)
    for engine, seconds in zip(run.engines, (0.05, 0.08), strict=True):
        engine.codec_fitter._round_trip = seconds
    for engine in run.run(2).engines:
        weights = sum(weight.numel() for weight in engine.parameters.values())
        assert engine.gradients[0][-1].lag == pytest.approx(0.2 * weights)
