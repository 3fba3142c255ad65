"""Options that give the authors' form of a method, against their updates written out."""

from __future__ import annotations

import warnings

import pytest
import torch

from lightning_dopt import Identity, Sign, Simulation, plans
from tests.support.inside import gradient_lanes

RANKS = 2


def noise(shape, *seed):
    return torch.randn(shape, dtype=torch.float64, generator=torch.Generator().manual_seed(hash(seed) % 2**31))


def simulated(plan, shapes, gradient, optimizer, n=RANKS):
    def backward(rank, parameters, step):
        for name, x in parameters.items():
            x.grad = gradient(rank, name, step - 1)

    start = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
    return Simulation(plan, n, lambda _: start, backward, optimizer)


def sgd(parameters):
    return torch.optim.SGD(parameters, lr=0.1)


# ---------------------------------------------------------------------- Dion


def dion(shape, transpose, steps=6, rank=2):
    plan = plans.dion(rank, dense="", scale="spectral", transpose=transpose)
    simulation = simulated(plan, {"w": shape}, lambda rank, _, step: noise(shape, rank, step), sgd)
    for engine in simulation.engines:
        gradient_lanes(engine)[0].channel.state.codec["0.q"] = noise((min(shape) if transpose else shape[1], rank), 9)
    return simulation.run(steps).stacked("w")[0]


@pytest.mark.parametrize(("shape", "rank"), [((5, 12), 2), ((12, 5), 2), ((6, 6), 2), ((8, 20), 6)])
def test_dion_orthonormalizes_the_longer_factor(shape, rank):
    wide = shape[0] < shape[1]
    x, momentum = (torch.zeros(shape, dtype=torch.float64) for _ in range(2))
    q = noise((min(shape), rank), 9)
    for step in range(6):
        momentum += sum(noise(shape, rank, step) for rank in range(RANKS)) / RANKS
        tall = momentum.T if wide else momentum
        p = torch.linalg.qr(tall @ q).Q
        r = tall.T @ p
        tall -= 0.05 * p @ r.T
        q = r / r.norm(dim=0)
        x -= 0.1 * (shape[0] / shape[1]) ** 0.5 * (q @ p.T if wide else p @ q.T)
    torch.testing.assert_close(dion(shape, True, rank=rank), x)
    assert torch.allclose(dion(shape, False, rank=rank), x) != wide


def test_the_transpose_does_not_change_the_length_of_a_step():
    one, other = (dion((5, 12), transpose, steps=1) for transpose in (False, True))
    assert float(one.norm()) == pytest.approx(float(other.norm()))


# ---------------------------------------------------------------------- 1-bit Adam

SHAPES = {"large": (70, 64), "small": (5,)}
DENSE = 3


def gradient(rank, name, step):
    return (1 + 0.5 * noise(SHAPES[name], rank, step)) * (0.01 if name == "small" else 1.0)


def adam(parameters, **options):
    return torch.optim.AdamW(parameters, lr=0.01, weight_decay=0.1, **options)


@pytest.mark.parametrize("options", [{}, {"foreach": True}, {"fused": True}], ids=repr)
def test_one_bit_adam_without_bias_correction_and_with_a_scale_for_each_tensor(options):
    plan = plans.one_bit_adam(DENSE, bias_correction=False, scale="rms")
    simulation = simulated(plan, SHAPES, gradient, lambda ps: adam(ps, **options)).run(8)
    for name, shape in SHAPES.items():
        x, m, v, *errors = (torch.zeros(shape, dtype=torch.float64) for _ in range(3 + RANKS))
        for step in range(8):
            gradients = [gradient(rank, name, step) for rank in range(RANKS)]
            if step < DENSE:
                mean = sum(gradients) / RANKS
                m, v = 0.9 * m + 0.1 * mean, 0.999 * v + 0.001 * mean**2
            else:
                wanted = [0.9 * m + 0.1 * g + error for g, error in zip(gradients, errors, strict=True)]
                sent = [each.square().mean().sqrt() * each.sign() for each in wanted]
                errors = [a - b for a, b in zip(wanted, sent, strict=True)]
                m = sum(sent) / RANKS
            x = x - 0.01 * (m / (v.sqrt() + 1e-8) + 0.1 * x)
        torch.testing.assert_close(simulation.stacked(name)[0], x, rtol=1e-5, atol=1e-7)


@pytest.mark.slow
def test_the_factor_between_the_learning_rates():
    """With the frozen variance, once the correction of the momentum has faded."""

    def last_step(bias_correction):
        plan = plans.one_bit_adam(10, codec=Identity(), bias_correction=bias_correction)
        optimizer = lambda ps: torch.optim.Adam(ps, lr=0.01, betas=(0.5, 0.999))  # noqa: E731
        simulation = simulated(plan, {"small": (5,)}, gradient, optimizer).run(20)
        before = simulation.stacked("small")[0].clone()
        return simulation.run(1).stacked("small")[0] - before

    torch.testing.assert_close(last_step(False) * (1 - 0.999**10) ** 0.5, last_step(True), rtol=1e-4, atol=0)


@pytest.mark.parametrize("size", [1e-30, 1.0, 1e30])
def test_the_root_mean_square_keeps_the_norm_of_each_block(size):
    x = noise((21,), 1).float() * size
    there = Sign(8, scale="rms").roundtrip(x)
    for block, sent in zip(x.double().split(8), there.double().split(8), strict=True):
        torch.testing.assert_close(sent, block.sign() * block.square().mean().sqrt(), rtol=1e-6, atol=0)


def test_elements_that_are_never_trained_are_counted_once():
    def late_row(rank, name, step):
        g = gradient(rank, name, step)
        if name == "large" and step < DENSE:
            g[7] = 0.0
        return g

    def said(gradient):
        with warnings.catch_warnings(record=True) as found:
            warnings.simplefilter("always")
            simulated(plans.one_bit_adam(DENSE), SHAPES, gradient, adam).run(6)
        return [str(each.message) for each in found]

    (text,) = said(late_row)
    assert text.startswith("1-bit Adam will never train 64 elements, 64 of them among the 4,480 of 'large': ")
    assert said(gradient) == []


def test_a_scale_and_a_codec_exclude_each_other():
    with pytest.raises(ValueError, match=r"one_bit_adam\(scale='rms'\): sets the codec"):
        plans.one_bit_adam(scale="rms", codec=Sign())


# ---------------------------------------------------------------------- SparseLoCo


@pytest.mark.parametrize("mean", ["ranks", "senders"])
def test_sparseloco_divides_by_ranks_or_by_senders(mean):
    n = 4
    plan = plans.sparseloco(1, 0.25, 0.9, 0.8, block=16, codec=Identity(), mean=mean)
    simulation = simulated(plan, {"w": (16,)}, lambda rank, _, step: noise((16,), rank, step), sgd, n).run(5)
    x, errors = torch.zeros(16, dtype=torch.float64), torch.zeros(n, 16, dtype=torch.float64)
    for step in range(5):
        errors = 0.9 * errors + 0.1 * torch.stack([noise((16,), rank, step) for rank in range(n)])
        chosen = torch.zeros_like(errors).scatter_(1, errors.abs().topk(4).indices, 1.0)
        sent = errors * chosen
        errors -= sent
        x -= 0.8 * sent.sum(0) / (n if mean == "ranks" else chosen.sum(0).clamp(min=1))
    torch.testing.assert_close(simulation.stacked("w"), x.expand(n, 16), rtol=0, atol=1e-6)
