"""Factors plus a diagonal equal their matrix, which has full rank."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.testing import assert_close
from torch.utils.checkpoint import checkpoint, create_selective_checkpoint_contexts

from lightning_dopt.lowrank import Diagonal, diagonal
from tests.support.trainer_tools import on_ranks
from tests.support.versions import SHARDS

SHAPES = [(8, 8), (8, 20), (20, 8), (24, 8), (7, 5)]


def layer_of(inputs, outputs):
    torch.manual_seed(0)
    return Diagonal().layer(nn.Linear(inputs, outputs, dtype=torch.float64), 2, "", False)


def sparse_part(layer):
    zeros = torch.zeros(layer.out_features * layer.in_features, dtype=torch.float64)
    return zeros.index_put((layer.support,), layer.values).view(layer.out_features, -1)


@pytest.fixture
def fused(monkeypatch):
    monkeypatch.setattr(diagonal, "THIN_FROM", 1)
    monkeypatch.setattr(diagonal, "FUSED_FROM", 1)


def by_matrix(layer, x):
    return x @ (layer.b @ layer.a + sparse_part(layer)).T + layer.bias


def with_gradients(call, layer, x):
    y = call(x)
    return y, *torch.autograd.grad(y.sin().sum(), [x, *layer.parameters()])


@pytest.mark.parametrize("is_recovered", [False, True])
@pytest.mark.parametrize(("thin_from", "fused_from"), [(1, 1), (1, 256), (256, 1)])
@pytest.mark.parametrize("shape", SHAPES)
def test_outputs_and_gradients_are_those_of_the_matrix(shape, thin_from, fused_from, is_recovered, monkeypatch):
    monkeypatch.setattr(diagonal, "THIN_FROM", thin_from)
    monkeypatch.setattr(diagonal, "FUSED_FROM", fused_from)
    layer = layer_of(*shape)
    if is_recovered:  # the support of an edited matrix may leave inputs out
        places = torch.arange(len(layer.support))
        layer.support.copy_(places % shape[1] * shape[0] + places // shape[1])
    x = torch.randn(2, 3, shape[0], dtype=torch.float64, requires_grad=True)
    matrix = layer.b @ layer.a + sparse_part(layer)
    outputs = layer(x), x @ matrix.T + layer.bias
    assert_close(*outputs)
    assert_close(layer.weight, matrix)
    assert_close(*(torch.autograd.grad(y.sin().sum(), [x, *layer.parameters()]) for y in outputs))


@pytest.mark.parametrize("shape", [(8, 20), (20, 8)])
def test_derivatives_of_all_kinds(shape, fused):
    layer = layer_of(*shape)
    x = torch.randn(2, shape[0], dtype=torch.float64, requires_grad=True)

    def call(x, values):
        return torch.func.functional_call(layer, {"values": values}, x).tanh_()

    inputs = x, layer.values
    assert torch.autograd.gradcheck(call, inputs, check_forward_ad=True, check_batched_grad=True, fast_mode=True)
    assert torch.autograd.gradgradcheck(call, inputs, fast_mode=True)
    assert_close(torch.func.vmap(torch.func.jacrev(layer))(x), layer.weight.expand(2, -1, -1))
    ensemble = torch.func.vmap(call, (None, 0))(x, layer.values.expand(3, -1))
    assert_close(ensemble[2], call(*inputs))


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*torch.jit")
@pytest.mark.parametrize("way", ["compile", "script", "trace", "checkpoint"])
def test_compiled_and_recomputed_layers(way, fused):
    layer = layer_of(20, 8)
    x = torch.randn(2, 3, 20, dtype=torch.float64, requires_grad=True)
    keep_products = partial(create_selective_checkpoint_contexts, [torch.ops.aten.addmm.default])
    call = {
        "compile": lambda: torch.compile(layer, backend="aot_eager", fullgraph=True),
        "script": lambda: torch.jit.script(layer),
        "trace": lambda: torch.jit.trace(layer, torch.ones(4, 1, 20, dtype=torch.float64)),
        "checkpoint": lambda: partial(checkpoint, layer, use_reentrant=False, context_fn=keep_products),
    }[way]()
    assert_close(with_gradients(call, layer, x), with_gradients(partial(by_matrix, layer), layer, x))


def test_autocast(fused):
    layer = layer_of(20, 8).float()
    x = torch.randn(6, 20, requires_grad=True)
    y, *expected = with_gradients(layer, layer, x)
    found = with_gradients(torch.autocast("cpu", torch.bfloat16)(layer), layer, x)
    assert_close(found, (y.bfloat16(), *expected), atol=0.1, rtol=0.05)


@pytest.mark.slow
@SHARDS
@pytest.mark.parametrize("is_sharded", [False, True])
def test_distributed_tensors(is_sharded, fused):
    whole, layer = layer_of(20, 8), layer_of(20, 8)
    x = torch.randn(6, 20, dtype=torch.float64)
    whole(x).sin().sum().backward()

    def job(rank):
        from torch.distributed import fsdp, tensor

        mesh = torch.distributed.device_mesh.init_device_mesh("cpu", (2,))
        if is_sharded:
            y = fsdp.fully_shard(layer, mesh=mesh)(x)
        else:
            y = tensor.distribute_module(layer, mesh)(tensor.distribute_tensor(x, mesh, [tensor.Shard(0)]))
        y.sin().sum().backward()
        assert_close(
            [each.grad.full_tensor() for each in layer.parameters()], [each.grad for each in whole.parameters()]
        )

    on_ranks(job)


def test_the_selected_inputs_are_not_stored(fused):
    layer = layer_of(8, 20)
    saved = []
    with torch.autograd.graph.saved_tensors_hooks(lambda tensor: saved.append(tensor.shape), lambda _: None):
        layer(torch.randn(5, 8, dtype=torch.float64, requires_grad=True))
    assert {shape[1] for shape in saved if shape[0] == 5} == {8, layer.rank}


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
