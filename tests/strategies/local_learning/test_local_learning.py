"""Networks in blocks that learn on their own, without a Trainer."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.autograd.graph import saved_tensors_hooks
from torch.nn import functional

from lightning_dopt import Int8
from lightning_dopt.strategies.local_learning import AugLocal, DirectFeedback, ForwardGradient, LocalBlocks
from lightning_dopt.strategies.local_learning.rules import chosen_layers, head_depths
from lightning_dopt.strategies.pipeline.runtime import Direct, SimulatedPipeline, check, cut, make_program

Y = torch.arange(8) % 3


def mlp(layers: int = 6, width: int = 10) -> nn.Sequential:
    torch.manual_seed(0)
    hidden = [module for _ in range(layers) for module in (nn.Linear(width, width), nn.Tanh())]
    return nn.Sequential(*hidden, nn.Linear(width, 3))


def loss(output: Tensor) -> Tensor:
    return functional.cross_entropy(output, Y)


def gradients(model: nn.Module) -> list[Tensor]:
    return [p.grad.clone() for p in model.parameters() if p.grad is not None]


@pytest.mark.parametrize(
    ("depth", "layer", "chosen"),
    [(2, 0, [8, 15]), (2, 5, [10, 15]), (2, 12, [14, 15]), (3, 5, [8, 12, 15]), (5, 12, [13, 14, 15]), (1, 15, [])],
)
def test_layers_of_a_head(depth: int, layer: int, chosen: list[int]) -> None:
    """The published selection for sixteen layers."""
    assert chosen_layers(layer, 16, depth) == chosen


def test_heads_of_later_blocks_are_shallower() -> None:
    assert head_depths(12, 3, 0.5) == [3] * 6 + [2] * 6
    assert head_depths(10, 5, 0.5) == [5, 5, 5, 4, 4, 4, 4, 3, 3, 3]
    assert head_depths(1, 3, 0.5) == [3]


def test_one_block_is_backpropagation() -> None:
    model, x = mlp(), torch.randn(8, 10)
    loss(model(x)).backward()
    expected = gradients(model)
    model.zero_grad()
    LocalBlocks(model, 1, x).loss(x, loss).backward()
    assert all(torch.equal(a, b) for a, b in zip(gradients(model), expected, strict=True))


def test_each_block_learns_from_its_own_loss() -> None:
    """Its gradient is that of the loss behind its head alone, and no other weight changes it."""
    model, x = mlp(), torch.randn(8, 10)
    blocks = LocalBlocks(model, ["4", "8"], x)
    blocks.loss(x, loss).backward()
    found = gradients(model)
    given = x
    for block, head in zip(blocks.blocks, [*blocks.heads, nn.Identity()], strict=True):
        for p in block.parameters():
            p.grad = None
        loss(head(block(given))).backward()
        given = block(given).detach()
    assert all(torch.equal(a, b) for a, b in zip(gradients(model), found, strict=True))
    model.zero_grad()
    with torch.no_grad():
        for p in [*blocks.blocks[1].parameters(), *blocks.blocks[2].parameters(), *blocks.heads[1].parameters()]:
            p.mul_(-3)
    blocks.loss(x, loss).backward()
    first = len(list(blocks.blocks[0].parameters()))
    assert all(torch.equal(a, b) for a, b in zip(gradients(model)[:first], found[:first], strict=True))
    assert not torch.equal(gradients(model)[first], found[first])


def peak(work: Callable[[], Any]) -> int:
    """The most bytes of tensors that are kept for backward passes at one time."""
    now = most = 0

    class Kept:
        def __init__(self, tensor: Tensor) -> None:
            nonlocal now, most
            self.tensor = tensor
            now += tensor.nbytes
            most = max(most, now)

        def __del__(self) -> None:
            nonlocal now
            now -= self.tensor.nbytes

    with saved_tensors_hooks(Kept, lambda kept: kept.tensor):
        work()
    return most


def test_memory_falls_with_the_number_of_blocks() -> None:
    model, x = mlp(16, 8), torch.randn(512, 8)
    target = torch.arange(512) % 3

    def step(cuts: int) -> int:
        blocks = LocalBlocks(model, cuts, x, AugLocal(depth=1))
        return peak(lambda: blocks.loss(x, lambda y: functional.cross_entropy(y, target)).backward())

    peaks = [step(cuts) for cuts in (1, 2, 4, 8)]
    assert peaks == sorted(peaks, reverse=True)
    assert peaks[2] < 0.5 * peaks[0]


class Residual(nn.Module):
    def __init__(self, width: int, after: int) -> None:
        super().__init__()
        self.one, self.norm = nn.Conv2d(width, after, 3, 2, 1), nn.BatchNorm2d(after)
        self.two, self.act = nn.Conv2d(after, after, 3, 1, 1), nn.ReLU(inplace=True)

    def forward(self, x: Tensor) -> Tensor:
        x = self.act(self.norm(self.one(self.act(x))))
        return x + self.two(x)


class Pictures(nn.Module):
    """Its forward is traced; the blocks change width and size, and their input in place."""

    def __init__(self) -> None:
        super().__init__()
        self.stem = nn.Conv2d(1, 4, 3, padding=1)
        self.layers = nn.Sequential(Residual(4, 6), Residual(6, 8), Residual(8, 12))
        self.head = nn.Linear(12, 3)

    def forward(self, x: Tensor) -> Tensor:
        return self.head(self.layers(self.stem(x)).mean((2, 3)))


@pytest.mark.slow
def test_images_and_layers_that_write_into_their_input() -> None:
    torch.manual_seed(0)
    model, x = Pictures(), torch.randn(8, 1, 16, 16)
    plain = copy.deepcopy(model)
    blocks = LocalBlocks(model, ["layers.1", "layers.2"], x[:2], AugLocal(depth=1))
    assert len(blocks.heads[0].parts) == 3  # adapter, last layer, output layer
    value = blocks.loss(x, loss)
    assert torch.equal(value, loss(plain(x)))  # the heads have changed no activation
    value.backward()
    assert len(gradients(model)) == len(list(model.parameters()))
    optimizer = torch.optim.Adam([*model.parameters(), *blocks.heads.parameters()], lr=0.01)
    for _ in range(30):
        optimizer.zero_grad()
        blocks.loss(x, loss).backward()
        optimizer.step()
    assert loss(model(x)) < 0.5 * value


def test_refusals() -> None:
    x = torch.randn(2, 10)
    with pytest.raises(ValueError, match=r"LocalBlocks\(cuts=9\): the network has only 7 layers"):
        LocalBlocks(mlp(), 9, x)
    with pytest.raises(ValueError, match=r"AugLocal\(depth=0\)"):
        AugLocal(depth=0)
    with pytest.raises(ValueError, match="LocalBlocks"):
        LocalBlocks(mlp(), 2, x, "backpropagation")
    with pytest.raises(ValueError, match=r"LocalBlocks\(rule=ForwardGradient\(\)\): needs later blocks"):
        LocalBlocks(mlp(), 2, x, "forward_gradient").stages()


def test_pipeline_of_blocks() -> None:
    """Three ranks have the gradients of one process, and send activations only."""
    model, x = mlp(), torch.randn(8, 10)
    blocks = LocalBlocks(model, ["4", "8"], x)
    blocks.loss(x, loss).backward()
    expected = gradients(model)
    for microbatches, link in ((1, None), (4, None), (4, Direct(Int8()))):
        for p in [*model.parameters(), *blocks.heads.parameters()]:
            p.grad = None
        pipeline = SimulatedPipeline(
            blocks.stages(),
            make_program("local", 3, microbatches),
            lambda output, part: functional.cross_entropy(output, part[1]),
            activation_link=link,
        )
        pipeline.step((x, Y))
        for a, b in zip(gradients(model), expected, strict=True):
            assert torch.allclose(a, b, atol=1e-6 if link is None else 1e-2)
        assert not any("gradients" in ledger.entries for ledger in pipeline.ledgers)
        if link is None:
            sent = [ledger.entries["activations"].bytes for ledger in pipeline.ledgers[:2]]
            assert sent == [8 * 10 * 4] * 2


def test_ranks_wait_for_the_first_micro_batch_only() -> None:
    report = check(make_program("local", 4, 8))
    assert report.bubble == pytest.approx(3 / (3 * 8 + 3))
    assert report.peak == (1, 1, 1, 1)
    assert report.messages == 3 * 8
    with pytest.raises(ValueError, match="stage 0: has no auxiliary head"):
        SimulatedPipeline(cut(mlp(), 2), make_program("local", 2, 1), lambda y, part: loss(y)).step(
            (torch.randn(8, 10), Y)
        )


def test_direct_feedback() -> None:
    """The first layer gets the projected error through its own Tanh, the last one its true gradient."""
    model, x = mlp(2), torch.randn(8, 10)
    blocks = LocalBlocks(model, ["2", "4"], x, DirectFeedback(seed=3))
    blocks.loss(x, loss).backward()
    found = gradients(model)
    output = model(x)
    error = (functional.softmax(output, 1) - functional.one_hot(Y, 3)) / 8
    matrix = torch.rand(10, 3, generator=torch.Generator().manual_seed(3)) * 2 - 1
    hidden = torch.tanh(model[0](x))
    expected = (error @ matrix.T / 10**0.5 * (1 - hidden**2)).T @ x
    assert torch.allclose(found[0], expected, atol=1e-6)
    model.zero_grad()
    loss(model(x)).backward()
    assert torch.equal(found[-1], gradients(model)[-1])


@pytest.mark.slow
def test_true_gradients_align_with_the_feedback() -> None:
    model, x = mlp(4, 32), torch.randn(256, 32)
    target = (x @ torch.randn(32, 3)).argmax(1)
    blocks = LocalBlocks(model, ["2", "4", "6"], x, "directfeedback")
    optimizer = torch.optim.Adam(model.parameters(), lr=3e-3)

    def step() -> Tensor:
        optimizer.zero_grad()
        value = blocks.loss(x, lambda output: functional.cross_entropy(output, target))
        value.backward()
        return value

    first = step()
    for _ in range(100):
        step()
        optimizer.step()
    assert step() < 0.5 * first
    fed = torch.cat([g.flatten() for g in gradients(model)[:2]])
    model.zero_grad()
    functional.cross_entropy(model(x), target).backward()
    assert functional.cosine_similarity(fed, torch.cat([g.flatten() for g in gradients(model)[:2]]), 0) > 0.1


def test_feedback_for_each_position() -> None:
    model, x = mlp(2), torch.randn(4, 5, 10)
    blocks = LocalBlocks(model, ["2"], x, DirectFeedback())
    blocks.loss(x, lambda y: functional.cross_entropy(y.flatten(0, 1), torch.arange(20) % 3)).backward()
    assert [tuple(matrix.shape) for matrix in blocks.constants.values()] == [(10, 3)]


def test_forward_gradient_with_a_perfect_guess_is_backpropagation() -> None:
    """Heads begin as copies of all later layers."""
    model, x = mlp(), torch.randn(8, 10)
    loss(model(x)).backward()
    expected = gradients(model)
    model.zero_grad()
    LocalBlocks(model, ["4", "8"], x, ForwardGradient(depth=6, shrink=0)).loss(x, loss).backward()
    for a, b in zip(gradients(model), expected, strict=True):
        assert torch.allclose(a, b, atol=1e-6)


def test_forward_gradient_is_a_projection() -> None:
    """Along an arbitrary guess, for each sample, against the true gradient by backpropagation; with dropout."""
    model, x = nn.Sequential(*mlp(4)[:-1], nn.Dropout(0.3), nn.Linear(10, 3)), torch.randn(8, 10)
    blocks = LocalBlocks(model, ["4"], x, ForwardGradient(depth=1))
    torch.manual_seed(5)
    blocks.loss(x, loss).backward()
    found = gradients(model)
    model.zero_grad()
    torch.manual_seed(5)
    y = blocks.blocks[0](x)
    given = y.detach().requires_grad_()
    (guess,) = torch.autograd.grad(loss(blocks.heads[0](given)), given)
    (true,) = torch.autograd.grad(loss(blocks.blocks[1](given)), given)
    y.backward(guess * (guess * true).sum(1, keepdim=True) / guess.square().sum(1, keepdim=True))
    for a, b in zip(gradients(model), found, strict=False):
        assert torch.allclose(a, b, atol=1e-6)
