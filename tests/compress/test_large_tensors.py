"""The ways that only large tensors take give what the plain ways give."""

from __future__ import annotations

import math

import pytest
import torch

from lightning_dopt import Simulation, plans
from lightning_dopt.combine import MeanOfSenders
from lightning_dopt.compress import BlockTopK, DCTTopK, DenseBelow, TopK, transform
from lightning_dopt.compress._codes import pack_positions, unpack_positions
from lightning_dopt.compress.packing import Packing
from lightning_dopt.compress.sparse import _without_smallest, largest
from lightning_dopt.outer import isotropic


@pytest.mark.parametrize("ratio", [0.0625, 0.25, 0.4])
@pytest.mark.parametrize("kind", ["normal", "ties", "mostly zeros", "nan"])
def test_many_of_the_largest(kind, ratio):
    x = torch.randn(100_000)
    x = {"ties": x.round(), "mostly zeros": x * (torch.rand_like(x) < 0.1)}.get(kind, x)
    x[::1001] = torch.nan if kind == "nan" else 0.0
    k = TopK(ratio).kept(x.shape)
    index = largest(x, k)
    assert len(index.unique()) == k
    torch.testing.assert_close(x[index].abs().sort().values, x.abs().sort().values[-k:], rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("bound", [-1.0, 3.5, 99.0])
def test_any_bound_drops_the_smallest(bound):
    magnitudes = torch.tensor([5.0, 0, 7, 3, 6, 1, 8])
    assert sorted(_without_smallest(torch.arange(7), magnitudes, 4, bound).tolist()) == [0, 2, 4, 6]


@pytest.mark.parametrize("bits", [12, 16, 24, 32])
def test_positions_are_little_endian(bits):
    index = torch.tensor([0, 1, 2**bits - 1, 0x01020304 % 2**bits])
    packed = pack_positions(index, bits)
    assert torch.equal(unpack_positions(packed, 4, bits), index)
    assert bits == 12 or bytes(packed.tolist()) == b"".join(i.to_bytes(bits // 8, "little") for i in index.tolist())


@pytest.mark.parametrize(("shape", "stacked"), [((256, 192), False), ((301, 131), False), ((3, 128, 128), True)])
def test_the_inverse_of_single_coefficients_is_the_whole_transform(shape, stacked, monkeypatch):
    codec = DCTTopK(16 / 4096).stacked() if stacked else DCTTopK(16 / 4096)
    common = torch.randn(shape)
    messages = [(0.5, codec.encode(common + 0.5 * torch.randn(shape))) for _ in range(2)]  # some coefficients in both

    def results():
        one, mean = torch.ones(shape), torch.ones(shape)
        codec.decode_add(messages[0][1], one, -2.0)
        codec.add_combined(MeanOfSenders(), messages, mean, 1.0, 0)
        return one, mean

    assert codec._few(common, 2)
    single = results()
    monkeypatch.setattr(transform, "_LARGE", 10**9)
    torch.testing.assert_close(single, results(), rtol=0, atol=1e-5)


@pytest.mark.parametrize(("shape", "rank"), [((200, 64), 64), ((64, 200), 64), ((96, 96), 5), ((96, 96), 0)])
@pytest.mark.parametrize("scale", [1e-25, 1.0, 1e25])
def test_equal_singular_values_by_eigenvectors(shape, rank, scale):
    u, v = (torch.linalg.qr(torch.randn(side, rank, dtype=torch.float64)).Q for side in shape)
    values = torch.logspace(0, -2, rank, dtype=torch.float64)
    found = isotropic.with_equal_singular_values(((u * values) @ v.T * scale).float()).double() / scale
    torch.testing.assert_close(found, u @ v.T * values.sum() / max(1, rank), rtol=0, atol=2e-6)


@pytest.mark.parametrize(("block", "k"), [(4096, 32), (4096, 128), (256, 1), (4092, 32)])
def test_blocks_of_a_large_vector_send_their_largest_elements(block, k):
    x = torch.randn(40_000 // block + 1, block)
    x[0, :: block // 8] = torch.arange(10.0, 30.0)[: len(x[0, :: block // 8])]  # all of one group
    x[1, 5] = torch.nan
    sent = BlockTopK(k / block, block).roundtrip(x)
    best = x.abs().topk(k, dim=1).indices
    expected = torch.zeros_like(x).scatter(1, best, x.gather(1, best))
    torch.testing.assert_close(sent, expected, rtol=0, atol=0, equal_nan=True)


@pytest.mark.parametrize("nonzero", [0.05, 0.1, 0.3])
def test_top_k_of_a_large_vector_that_is_mostly_zero(nonzero):
    x = torch.zeros(400_000)
    x[torch.randperm(len(x))[: round(nonzero * len(x))]] = torch.randperm(round(nonzero * len(x))) + 1.0
    assert torch.equal(TopK(0.1).roundtrip(x), x * (x >= x.topk(40_000).values[-1]))


def test_a_large_scattered_piece_is_decoded_in_place_to_the_same_sum():
    shapes = [(600, 1000), (7,), (3, 5), (300_000,), (500, 1000), (11,)]
    packing = Packing(DenseBelow(TopK(0.01), 0).parts(shapes), shapes)
    size = sum(map(math.prod, shapes))
    messages = [(weight, packing.encode(torch.randn(size), 0, 0)) for weight in (0.25, 0.75)]
    expected = torch.zeros(size)
    for weight, message in messages:
        packing.decode_add(message, expected, weight, 0)
    assert packing._in_front is not None
    assert torch.equal(packing.decode_sum(messages, torch.full((size,), torch.nan), 0), expected)


@pytest.mark.slow
@pytest.mark.parametrize("nesterov", [False, True])
def test_dgc_in_tiles_and_in_the_memory_of_the_gradients_follows_its_equations(nesterov):
    shapes = {"a": (600, 1000), "bias": (70_001,), "b": (500, 1000)}
    generator = torch.Generator().manual_seed(0)
    gradients = [{name: torch.randn(shape, generator=generator) for name, shape in shapes.items()} for _ in range(3)]

    def backward(rank, replica, step):
        for name, p in replica.items():
            p.grad = gradients[step - 1][name].clone()

    start = {name: torch.zeros(shape) for name, shape in shapes.items()}
    plan = plans.dgc(0.01, nesterov=nesterov, warmup=())
    run = Simulation(plan, 1, lambda _: start, backward, lambda ps: torch.optim.SGD(ps, lr=1.0)).run(3)

    def vector(tensors):
        return torch.cat([tensors[name].detach().flatten() for name in ("a", "b", "bias")])

    u, v, x = torch.zeros(3, 1_170_001)
    for g in map(vector, gradients):
        u = (u + g) * 0.9 if nesterov else u * 0.9 + g
        v = v + u + g if nesterov else v + u
        chosen = v[:1_100_000].abs().topk(11_000).indices
        sent = torch.zeros_like(v)
        sent[chosen], sent[1_100_000:] = v[chosen], v[1_100_000:]
        u[chosen] = 0.0
        v, x = v - sent, x - sent
    assert torch.equal(vector(run.replicas[0]), x)
