"""Factors plus a diagonal equal their matrix, which has full rank."""

import pytest
import torch
from torch import nn
from torch.testing import assert_close

from lightning_dopt.lowrank import Diagonal, diagonal

SHAPES = [(8, 8), (8, 20), (20, 8), (24, 8), (7, 5)]


def layer_of(inputs, outputs):
    torch.manual_seed(0)
    return Diagonal().layer(nn.Linear(inputs, outputs, dtype=torch.float64), 2, "", False)


def sparse_part(layer):
    zeros = torch.zeros(layer.out_features * layer.in_features, dtype=torch.float64)
    return zeros.index_put((layer.support,), layer.values).view(layer.out_features, -1)


@pytest.mark.parametrize("thin_from", [1, 256])
@pytest.mark.parametrize("shape", SHAPES)
def test_outputs_and_gradients_are_those_of_the_matrix(shape, thin_from, monkeypatch):
    monkeypatch.setattr(diagonal, "THIN_FROM", thin_from)
    layer = layer_of(*shape)
    x = torch.randn(2, 3, shape[0], dtype=torch.float64, requires_grad=True)
    matrix = layer.b @ layer.a + sparse_part(layer)
    outputs = layer(x), x @ matrix.T + layer.bias
    assert_close(*outputs)
    assert_close(layer.weight, matrix)
    assert_close(*(torch.autograd.grad(y.sin().sum(), [x, *layer.parameters()]) for y in outputs))


@pytest.mark.parametrize("shape", SHAPES)
def test_the_start_and_the_cost(shape):
    layer = layer_of(*shape)
    sparse = sparse_part(layer)
    assert len(layer.support.unique()) == len(layer.support)
    assert sparse.any(0).all()
    assert_close(sparse.norm(dim=1), torch.full((shape[1],), 0.5, dtype=torch.float64))
    assert torch.linalg.matrix_rank(layer.weight) == min(shape)
    assert torch.linalg.svdvals(layer.a).tolist() == pytest.approx([0.7, 0.7])
    assert torch.linalg.svdvals(layer.b).tolist() == pytest.approx([0.1, 0.1])
    assert Diagonal().cost(nn.Linear(*shape), 2, False) == sum(weight.numel() for weight in layer.parameters())


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_a_layer_from_the_meta_device(dtype):
    layer = Diagonal().layer(nn.Linear(20, 8, device="meta", dtype=dtype), 2, "", False)
    assert layer.a.is_meta
    layer.to_empty(device="cpu").reset_parameters()
    assert torch.linalg.matrix_rank(layer.weight.float()) == 8
