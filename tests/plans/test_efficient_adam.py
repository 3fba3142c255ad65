"""Efficient-Adam and its compressor, DRIVE, against their definitions."""

from __future__ import annotations

import math

import numpy
import pytest
import torch
from scipy.linalg import hadamard
from torch import Tensor

from lightning_dopt import Identity, Plan, Simulation, Sync, plans
from lightning_dopt.compress import DRIVE


@pytest.mark.parametrize(("d", "block"), [(96, 32), (150, 64), (2048, 1024)])
def test_drive_by_matrices(d: int, block: int) -> None:
    x = torch.randn(d) ** 3
    payload = DRIVE(block).encode(x, 7)
    flips = 2.0 * numpy.unpackbits(payload[-block // 8 :].numpy(), bitorder="little") - 1.0
    rotation = torch.tensor(hadamard(block) * flips / math.sqrt(block))
    expected = []
    for part in torch.cat([x, torch.zeros(-d % block)]).double().split(block):
        rotated = rotation @ part
        expected.append(part.square().sum() / rotated.abs().sum() * rotation.T @ rotated.sign())
    torch.testing.assert_close(DRIVE(block).decode(payload, (d,)), torch.cat(expected)[:d].float())


@pytest.mark.parametrize("size", [1e-30, 1.0, 1e30])
def test_the_error_of_drive_is_orthogonal_and_averages_out(size: float) -> None:
    x = torch.randn(4096).double() + 1.0
    errors = torch.stack([DRIVE().roundtrip(x * size, seed) / size - x for seed in range(50)]) / x.norm()
    assert float((errors @ x / x.norm()).abs().max()) < 1e-5
    assert float(errors.square().sum(1).mean()) == pytest.approx(math.pi / 2 - 1, rel=0.02)
    assert float(errors.mean(0).square().sum()) == pytest.approx((math.pi / 2 - 1) / 50, rel=0.1)


def test_autocast_does_not_change_drive() -> None:
    """With manual optimization messages are packed within ``training_step``."""
    x = torch.randn(3000)
    with torch.autocast("cpu"):
        inside = DRIVE().roundtrip(x, 1)
    assert torch.equal(inside, DRIVE().roundtrip(x, 1))


@pytest.mark.parametrize("block", [4, 1000, 2**17])
def test_blocks_are_powers_of_two(block: int) -> None:
    with pytest.raises(ValueError, match=rf"^DRIVE\(block={block}\): must be"):
        DRIVE(block)


@pytest.mark.parametrize("two_phase", [False, True])
def test_ranks_of_drive_have_independent_noise(two_phase: bool) -> None:
    """With equal gradients too, and in every step again: there is no error feedback."""
    gradient, steps, omega = torch.randn(2**15), 5, math.pi / 2 - 1

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = gradient.clone()

    plan = plans.drive(two_phase=two_phase)
    run = Simulation(plan, 4, lambda _: {"x": gradient}, backward, lambda ps: torch.optim.SGD(ps, lr=1 / steps))
    noise = (1 + omega / 4) * (1 + omega * two_phase) - 1
    assert float(run.run(steps).stacked().square().mean()) == pytest.approx(noise / steps, rel=0.05)


def train(plan: Plan, n: int, d: int, steps: int, used: int | None = None) -> Simulation:
    """Adam with gradients that do not depend on the weights; only the first ``used`` elements have one."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        noise = torch.randn(d, generator=torch.Generator().manual_seed(100 * step + rank))
        parameters["x"].grad = (1.0 + noise) * (torch.arange(d) < (used or d))

    start = {"x": torch.zeros(d)}
    return Simulation(plan, n, lambda _: start, backward, lambda ps: torch.optim.Adam(ps, lr=0.01)).run(steps)


def test_uncompressed_it_is_the_mean_of_the_steps_of_adam() -> None:
    alone = train(Plan([]), 3, 10, 9).stacked().mean(0)
    for x in train(plans.efficient_adam(Identity()), 3, 10, 9).stacked():
        torch.testing.assert_close(x, alone)


@pytest.mark.slow
@pytest.mark.parametrize(("n", "used"), [(2, 4096), (4, 3500), (2, 2)])
def test_errors_do_not_accumulate(n: int, used: int) -> None:
    """After 100 steps of 0.01, weights are about one step from those without compression, also those without gradients."""
    first, *others = train(plans.efficient_adam(), n, 4096, 100, used).stacked()
    assert all(torch.equal(first, other) for other in others)
    error = first - train(Plan([]), n, 4096, 100, used).stacked().mean(0)
    assert float(error.norm()) < 0.015 * math.sqrt(used)


@pytest.mark.slow
@pytest.mark.parametrize("n", [2, 8])
def test_a_thirtieth_of_the_bytes(n: int) -> None:
    dense, packed = (train(plan, n, 2**19, 1).bytes[0] for plan in (Plan([Sync()]), plans.efficient_adam()))
    assert 30 < dense / packed < 32
