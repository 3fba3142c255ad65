"""Changes with levelled singular values."""

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

import lightning_dopt as dopt
from lightning_dopt.outer import newton_schulz
from lightning_dopt.outer.isotropic import with_equal_singular_values
from lightning_dopt.outer.newton_schulz import COEFFICIENTS, ITERATIONS, make_isotropic


def by_decomposition(tensor):
    u, s, vh = torch.linalg.svd(tensor.double().flatten(1), full_matrices=False)
    a, b, c = COEFFICIENTS
    p = s / s.pow(4).sum().pow(0.25)
    for _ in range(ITERATIONS):
        p = a * p + b * p**3 + c * p**5
    cosine = p @ s / (p.norm() * s.norm())
    size = s.norm() * cosine ** min(1, 4 / (p @ p))
    return ((u * (p * size / p.norm())) @ vh).view_as(tensor).to(tensor.dtype)


def levelled(tensor):
    copy = tensor.clone()
    make_isotropic([copy])
    return copy


@pytest.mark.slow
def test_a_batch_of_tensors_equals_the_polynomial_of_their_singular_values():
    tensors = [torch.randn(shape) for shape in [(40, 7), (7, 40), (7, 7), (8, 3, 3, 3), (2, 600_000), (90, 7)]]
    expected = [by_decomposition(tensor) for tensor in tensors]
    make_isotropic(tensors)
    for tensor, other in zip(tensors, expected, strict=True):
        torch.testing.assert_close(tensor, other, atol=2e-3, rtol=1e-3)


@pytest.mark.parametrize("shape", [(260, 300), (300, 260)])
def test_so_do_wide_matrices_of_whose_products_one_triangle_is_computed(shape):
    matrix = torch.randn(shape)
    torch.testing.assert_close(levelled(matrix), by_decomposition(matrix), atol=2e-3, rtol=1e-3)


def test_with_few_directions_it_is_near_the_mean_of_the_singular_values():
    u, v = (torch.linalg.qr(torch.randn(size, 3))[0] for size in (64, 16))
    matrix = (u * torch.logspace(0, -1.3, 3)) @ v.T
    exact = with_equal_singular_values(matrix)
    assert (levelled(matrix) - exact).norm() < 0.3 * exact.norm() < 0.5 * (matrix - exact).norm()
    assert levelled(matrix).norm() <= matrix.norm()


@pytest.mark.parametrize("scale", [1e-15, 1e15])
def test_the_scale_does_not_matter(scale):
    matrix = torch.randn(12, 5)
    torch.testing.assert_close(levelled(scale * matrix) / scale, levelled(matrix), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("shape", [(), (9,), (1, 9), (9, 1), (1, 3, 3), (0, 4)])
def test_vectors_stay(shape):
    tensor = torch.randn(shape)
    assert torch.equal(levelled(tensor), tensor)


def test_zeros_stay_and_a_matrix_of_rank_one_too():
    pruned = torch.randn(20, 6) * (torch.rand(20, 6) < 0.7)
    assert torch.equal(levelled(pruned) == 0, pruned == 0)
    assert not levelled(torch.zeros(5, 5)).any()
    outer = torch.outer(torch.randn(20), torch.randn(6))
    torch.testing.assert_close(levelled(outer), outer, atol=1e-3, rtol=1e-3)


def test_a_round_is_the_mean_of_the_levelled_changes():
    gradients = torch.randn(3, 6, 4)

    def backward(rank, parameters, step):
        parameters["w"].grad = gradients[rank].clone()

    plan = dopt.Plan([dopt.Sync(dopt.Every(2), isotropic=True)])
    run = dopt.Simulation(plan, 3, lambda _: {"w": torch.ones(6, 4)}, backward, lambda ps: torch.optim.SGD(ps, lr=0.1))
    expected = 1 - sum(by_decomposition(0.2 * gradient) for gradient in gradients) / 3
    torch.testing.assert_close(run.run(2).stacked("w"), expected.expand(3, 6, 4), atol=1e-4, rtol=1e-4)


def test_values_are_refused():
    with pytest.raises(ValueError, match=r"^Sync\(isotropic=True"):
        dopt.Sync(signal="value", isotropic=True)


@pytest.mark.parametrize("scale", [0.0, 1e-9, 1e5])
@pytest.mark.parametrize("decay", [0.0, 1.0, 8.0])
@pytest.mark.parametrize("shape", [(100, 100), (70, 700)])
def test_half_precision_gives_nearly_the_same_matrix(shape, decay, scale, monkeypatch):
    u, s, v = torch.linalg.svd(torch.randn(shape, generator=torch.Generator().manual_seed(0)), full_matrices=False)
    exact = scale * (u * s * torch.arange(1.0, len(s) + 1) ** -decay) @ v
    half = exact.clone()
    make_isotropic([exact])
    monkeypatch.setattr(newton_schulz, "uses_half", lambda matrix: True)
    make_isotropic([half])
    assert (half - exact).norm() <= 0.05 * exact.norm()
    assert scale == 0.0 or not torch.equal(half, exact)


@pytest.mark.slow
def test_on_an_accelerator_a_7b_model_needs_at_most_5_percent_of_a_round_by_count():
    layers = {(32000, 4096): 2, (4096, 4096): 4 * 32, (11008, 4096): 3 * 32}
    ours = training = 0
    for shape, count in layers.items():
        with FlopCounterMode(display=False) as counter:
            make_isotropic([matrix := torch.empty(shape, device="meta")])
        assert newton_schulz.uses_half(matrix)
        ours += count * counter.get_total_flops()
        training += count * 6 * matrix.numel() * 4096 * 16  # 16 steps of 4,096 tokens
    assert ours <= 0.05 * 2 * training  # training reaches half of the rate of large products
