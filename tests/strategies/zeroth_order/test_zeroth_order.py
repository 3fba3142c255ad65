"""Training with forward passes only: closed forms on a quadratic, exact moves, and the log of updates."""

from __future__ import annotations

import copy
import math
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from lightning_dopt._utils.random import key
from lightning_dopt.comm import SimulatedWorld, lockstep
from lightning_dopt.strategies.zeroth_order.runtime import UpdateLog, ZerothOrder
from lightning_dopt.strategies.zeroth_order.runtime.byte import decode, encode
from lightning_dopt.strategies.zeroth_order.runtime.directions import Weights, signs


@pytest.mark.parametrize(
    ("value", "code", "decoded"),
    [
        (0.37, 88, 0.367879),
        (-0.37, 216, -0.367879),
        (1.0, 96, 1.0),
        (0.001, 41, 0.001033),
        (40.0, 126, 42.521),
        (500.0, 127, 48.183),
        (1e-9, 1, 7e-6),
        (0.0, 0, 0.0),
        (math.inf, 128, 0.0),
        (math.nan, 128, 0.0),
    ],
)
def test_golden_bytes(value: float, code: int, decoded: float) -> None:
    assert int(encode(torch.tensor([value]))) == code
    assert decode(code) == pytest.approx(decoded, rel=2e-2 if decoded == 7e-6 else 1e-3)


def test_largest_error_of_a_byte() -> None:
    values = torch.logspace(-5, 1.6, 20_000, dtype=torch.float64)
    ratio = torch.tensor([decode(code) for code in encode(values).tolist()]).double() / values
    assert float((ratio - 1).abs().max()) == pytest.approx(0.0645, abs=2e-4)
    assert float(ratio.mean()) == pytest.approx(1.0006, abs=3e-4)


@pytest.mark.slow
def test_signs_are_those_of_splitmix64() -> None:
    """The same integers in plain Python."""
    mask, found = (1 << 64) - 1, []
    for word in range(3, 5):
        x = (word * 0x9E3779B97F4A7C15 + 12345) & mask
        x = ((x ^ (x >> 30)) * 0xBF58476D1CE4E5B9) & mask
        x = ((x ^ (x >> 27)) * 0x94D049BB133111EB) & mask
        x ^= x >> 31
        found += [2 * (x >> bit & 1) - 1 for bit in range(64)]
    assert signs(12345, 192, 100, torch.float32, torch.device("cpu")).tolist() == found[:100]
    many = torch.stack([signs(seed, 0, 640, torch.float32, torch.device("cpu")) for seed in range(2000)])
    assert float((many.T @ many / 2000 - torch.eye(640)).abs().max()) < 0.13  # 5.8 sigma


@pytest.mark.parametrize("dtype", [torch.float32, torch.float64, torch.bfloat16, torch.float16])
def test_moved_weights_return_exactly(dtype: torch.dtype) -> None:
    random = torch.Generator().manual_seed(0)
    scales = torch.logspace(-9, 1, 70_000)
    start = [(torch.randn(70_000, generator=random) * scales).to(dtype), torch.zeros(3, 5, dtype=dtype)]
    start.append((0.1 * torch.randn(2, 3, 4, 4, generator=random)).to(dtype, memory_format=torch.channels_last))
    weights = Weights([t.clone() for t in start], 1e-3)
    weights.settle()
    settled = [t.clone() for t in weights.tensors]
    for before, now in zip(start, settled, strict=True):
        assert float((now.double() - before.double()).abs().max()) <= 10 * torch.finfo(dtype).eps
    for seed in range(20):
        with weights.moved(seed, 1 - 2 * (seed % 2)):
            if dtype.itemsize > 2:
                steps = (weights.tensors[1] - settled[1]).abs().unique().tolist()
                assert steps == [2.0**-10]
    assert all(torch.equal(a, b) for a, b in zip(weights.tensors, settled, strict=True))
    weights.settle()
    assert all(torch.equal(a, b) for a, b in zip(weights.tensors, settled, strict=True))


class Bowl(nn.Module):
    """``|x|^2 / 2``."""

    def __init__(self, start: Tensor) -> None:
        super().__init__()
        self.x = nn.Parameter(start.clone())

    def loss(self) -> float:
        return float(self.x.detach().double().square().sum() / 2)


def bowls(ranks: int, d: int = 20, **options: Any) -> list[tuple[Bowl, ZerothOrder]]:
    """Simulated ranks with equal starts."""
    start = torch.randn(d, generator=torch.Generator().manual_seed(1))
    found = []
    for world in SimulatedWorld.create(ranks):
        module, engine = Bowl(start), ZerothOrder(world, **options)
        engine.updates.begin(module)
        engine.train({"x": module.x}, [0])
        found.append((module, engine))
    return found


def step(ranks: list[tuple[Bowl, ZerothOrder]], lr: float = 0.02, decay: float = 0.0) -> None:
    for module, engine in ranks:
        engine.measure(module.loss)
    lockstep([engine.step(((lr, decay),)) for _, engine in ranks])


def test_the_estimate_is_the_directional_derivative() -> None:
    [(module, engine)] = bowls(1, samples=3)
    engine.measure(module.loss)
    x = module.x.detach()
    for sample, slope in enumerate(engine.slopes):
        z = signs(key(engine.settings.direction(0, 0, sample), 0), 0, 20, x.dtype, x.device)
        assert slope == pytest.approx(float(x @ z), rel=1e-4)


@pytest.mark.parametrize(("ranks", "samples"), [(1, 1), (2, 2)])
def test_progress_is_that_of_the_closed_form(ranks: int, samples: int) -> None:
    """With random signs and ``n`` directions ``E|x_next|^2 / |x|^2 = (1 - lr)^2 + lr^2 (d - 1) / n``, least at the ``lr`` here."""
    d, n, steps = 20, ranks * samples, 800 // ranks
    simulated, total = bowls(ranks, d, samples=samples), 0.0
    for _ in range(steps):
        before = simulated[0][0].loss()
        step(simulated, n / (n + d - 1))
        total += simulated[0][0].loss() / before
        for module, _ in simulated:
            module.x.data /= module.x.data.norm() / 4
    assert total / steps == pytest.approx((d - 1) / (n + d - 1), rel=0.02)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{}, {"shared": True, "samples": 2}, {"density": 0.5, "samples": 2}], ids=str)
def test_ranks_stay_equal_and_the_log_leads_to_the_same_weights(options: dict[str, Any]) -> None:
    simulated = bowls(3, 300_000, **options)
    start = copy.deepcopy(simulated[0][0])
    for k in range(5):
        step(simulated, 1e-5 * (k + 1), 0.1)
    module, engine = simulated[0]
    assert not torch.equal(module.x, start.x)
    assert all(torch.equal(other.x, module.x) for other, _ in simulated)
    samples = options.get("samples", 1)
    assert engine.updates.nbytes == 5 * 3 * samples
    assert engine.world.ledger.bytes == 5 * 2 * samples  # to each of the others
    engine.updates.finish(module)
    log = UpdateLog.from_state(engine.updates.state_dict())
    late = copy.deepcopy(start)
    log.replay(late)
    assert torch.equal(late.x, module.x)
    with pytest.raises(ValueError, match="other weights than the run began with"):
        log.replay(late)


def test_ranks_together_equal_one_process_with_their_directions() -> None:
    """In double precision, with a separate formula: ``x - lr mean(decode(encode(p)) z)``."""
    simulated = bowls(2, samples=2)
    x = simulated[0][0].x.detach().double()
    for k in range(10):
        moved = torch.zeros_like(x)
        for _, engine in simulated:
            for sample in range(2):
                seed = key(engine.settings.direction(k, engine.world.rank, sample), 0)
                z = signs(seed, 0, 20, x.dtype, x.device)
                moved += decode(int(encode(x @ z))) * z / 4
        x = x * (1 - 0.02 * 0.1) - 0.02 * moved
        step(simulated, decay=0.1)
        torch.testing.assert_close(simulated[1][0].x.detach().double(), x, rtol=1e-5, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize("options", [{"samples": 3}, {"samples": 2, "shared": True, "density": 0.5}], ids=str)
def test_parallel_passes_equal_half_as_many_ranks_bit_for_bit(options: dict[str, Any]) -> None:
    serial, parallel = bowls(2, **options), bowls(4, parallel_passes=True, **options)
    for _ in range(10):
        for ranks in (serial, parallel):
            for weight in (0.3, 0.7):  # two batches
                for module, engine in ranks:
                    engine.measure(module.loss, weight)
            called = lockstep([engine.step(((0.02, 0.1),), calls=engine.world.rank == 1) for _, engine in ranks])
            assert all(called)
    samples = options["samples"]
    for module, engine in parallel:
        assert torch.equal(module.x, serial[0][0].x)
        assert str(engine.updates.state_dict()) == str(serial[0][1].updates.state_dict())
        assert engine.world.ledger.entries["slopes"].bytes == 10 * 3 * 8 * (samples + 1)


def test_parallel_passes_need_pairs_with_equal_inputs() -> None:
    with pytest.raises(ValueError, match=r"parallel_passes=True\): needs an even number of ranks, there are 3"):
        bowls(3, parallel_passes=True)
    simulated = bowls(4, parallel_passes=True)
    for module, engine in simulated:
        engine.measure(module.loss, inputs=int(engine.world.rank == 3))
    with pytest.raises(ValueError, match="in step 1 ranks 2 and 3 have different batches"):
        lockstep([engine.step(((0.1, 0.0),)) for _, engine in simulated])


def test_a_loss_that_is_not_finite_ends_the_run_on_all_ranks() -> None:
    simulated = bowls(2)
    simulated[0][1].measure(simulated[0][0].loss)
    simulated[1][1].measure(lambda: math.nan)
    with pytest.raises(FloatingPointError, match=r"step 1: the loss of rank\(s\) 1 is not finite"):
        lockstep([engine.step(((0.1, 0.0),)) for _, engine in simulated])


def test_a_rank_that_calls_the_others_does_not_change_the_step() -> None:
    quiet, calling = bowls(2), bowls(2)
    step(quiet)
    for module, engine in calling:
        engine.measure(module.loss)
    called = lockstep([engine.step(((0.02, 0.0),), calls=engine.world.rank == 1) for _, engine in calling])
    assert called == [True, True]
    assert torch.equal(quiet[0][0].x, calling[0][0].x)
    assert torch.equal(quiet[0][0].x, calling[1][0].x)
