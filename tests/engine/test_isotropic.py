"""Changes with levelled singular values."""

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode

import lightning_dopt as dopt
from lightning_dopt.outer.isotropic import with_equal_singular_values
from lightning_dopt.outer.newton_schulz import COEFFICIENTS, ITERATIONS, make_each_isotropic, make_isotropic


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


@pytest.mark.parametrize("shape", [(255, 300), (300, 260), (386, 400), (400, 386), (256, 30, 3, 3), (4200, 257)])
@pytest.mark.parametrize("stacked", [False, True])
def test_so_does_each_block_of_a_wide_matrix(shape, stacked):
    tensors = torch.randn(2, *shape) * torch.logspace(0, -1, shape[-1])
    shares = torch.tensor([1.0, 0.25])
    side = min(shape[0], tensors[0, 0].numel())
    expected = []
    for tensor, share in zip(tensors, shares, strict=True):
        dim = int(side < shape[0])
        blocks = tensor.flatten(1).tensor_split(side // 128, dim)
        expected.append(tensor.lerp(torch.cat(list(map(by_decomposition, blocks)), dim).view(shape), share))
    if stacked:
        make_each_isotropic(tensors, shares)
    else:
        make_isotropic(tensors.unbind(), shares.unbind())
    torch.testing.assert_close(tensors, torch.stack(expected), atol=2e-3, rtol=1e-3)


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


def operations_for_each_weight(width):
    with FlopCounterMode(display=False) as counter:
        make_isotropic([matrix := torch.empty(4 * width, width, device="meta")])
    return counter.get_total_flops() / matrix.numel()


def test_a_weight_of_a_wider_model_costs_no_more():
    assert 0 < operations_for_each_weight(4096) <= operations_for_each_weight(768) <= operations_for_each_weight(128)


def test_a_7b_model_needs_at_most_2_percent_of_a_round_by_count():
    training = 6 * 4096 * 16  # 16 steps of 4,096 tokens
    float32_is_slower = 12
    assert float32_is_slower * operations_for_each_weight(4096) <= 0.02 * training
