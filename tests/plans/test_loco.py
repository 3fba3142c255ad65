"""SparseLoCo, MuLoCo and IsoLoCo: each against DiLoCo where it must equal it, and against its own equations."""

from __future__ import annotations

import copy
from typing import Any

import pytest
import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt import Identity, Plan, ReplicaStrategy, Simulation, plans
from lightning_dopt.optim import Combined
from tests.support.inside import anchor_of, first_lane
from tests.support.problems import SHAPES, mosaic_simulation, sgd
from tests.support.trainer_tools import Regressor, Trace, on_ranks, regression, trainer

needs_muon = pytest.mark.skipif(not hasattr(torch.optim, "Muon"), reason="torch.optim.Muon came with torch 2.9")
RATE, EVERY = 0.1, 3


def gradient(rank: int, step: int, name: str, shape: torch.Size) -> Tensor:
    """A gradient that does not depend on the weights, so that all changes are known beforehand."""
    seed = 1000 * rank + 10 * step + len(name)
    return torch.randn(shape, generator=torch.Generator().manual_seed(seed), dtype=torch.float64)


def known_changes(plan: Plan, shapes: dict[str, tuple[int, ...]], optimizer: Any = None, n: int = 2) -> Simulation:
    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        for name, p in parameters.items():
            p.grad = gradient(rank, step, name, p.shape)

    def start(rank: int) -> dict[str, Tensor]:
        return {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}

    return Simulation(plan, n, start, backward, optimizer or sgd(RATE))


def mean_change(round_: int, name: str, shape: tuple[int, ...], n: int = 2) -> Tensor:
    """``anchor - live`` after a round of SGD, averaged over the ranks."""
    steps = range(EVERY * round_ + 1, EVERY * (round_ + 1) + 1)
    return RATE / n * sum(gradient(rank, step, name, torch.Size(shape)) for rank in range(n) for step in steps)


# ---------------------------------------------------------------------- SparseLoCo


def test_sparseloco_that_sends_everything_is_diloco_without_momentum() -> None:
    whole = plans.sparseloco(EVERY, ratio=1.0, outer_lr=0.8, codec=Identity())
    dense = plans.diloco(EVERY, 0.8, 0.0, nesterov=False)
    a, b = (mosaic_simulation(plan, 2).run(4 * EVERY).finish() for plan in (whole, dense))
    for name in SHAPES:
        assert torch.equal(a.stacked(name), b.stacked(name))


@pytest.mark.parametrize(
    "plan",
    [plans.sparseloco(EVERY, 0.1, decay=1.0, block=64), plans.muloco(EVERY, outer_lr=1.0, outer_momentum=0.0)],
    ids=["sparseloco", "muloco"],
)
def test_what_was_applied_and_what_is_remembered_are_all_changes(plan: Plan) -> None:
    shape, rounds = (17, 13), 5
    simulation = known_changes(plan, {"w": shape}).run(rounds * EVERY)
    applied = -anchor_of(simulation.engines[0]).view(shape)
    memories = [first_lane(engine).channel.state.memory["residual"] for engine in simulation.engines]
    remembered = torch.stack(memories).mean(0).view(shape)
    assert float(remembered.norm()) > 1e-3
    changes = torch.stack([mean_change(k, "w", shape) for k in range(rounds)]).sum(0)
    torch.testing.assert_close(applied + remembered, changes, rtol=0, atol=1e-12)


def test_sparseloco_sends_an_element_once_its_decayed_sum_is_the_largest() -> None:
    """Changes of 2 and 0.9 in each round, one of both is sent: 0.9 + 0.9 (0.9 + 0.9 0.9) = 2.439 in the third."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = torch.tensor([2.0, 0.9], dtype=torch.float64)

    plan = plans.sparseloco(1, 0.5, decay=0.9, outer_lr=0.5, codec=Identity())
    start = torch.zeros(2, dtype=torch.float64)
    simulation = Simulation(plan, 2, lambda rank: {"x": start}, backward, sgd(1.0)).run(3)
    expected = torch.tensor([-2.0, -0.5 * 2.439], dtype=torch.float64)
    torch.testing.assert_close(simulation.stacked(), expected.expand(2, 2), rtol=0, atol=1e-6)


# ---------------------------------------------------------------------- MuLoCo


@needs_muon
def test_muloco_is_nesterov_momentum_on_the_mean_change_of_muon() -> None:
    """Muon alone, on gradients that do not depend on the weights, makes the same changes without any communication."""

    def muon(parameters: list[Tensor]) -> Optimizer:
        return torch.optim.Muon(parameters, lr=0.02, weight_decay=0.0)

    shape, rate, momentum = (6, 4), 0.9, 0.8
    plan = plans.muloco(EVERY, rate, momentum, codec=Identity())
    found = known_changes(plan, {"w": shape}, muon).run(3 * EVERY).stacked("w")
    alone = known_changes(Plan(), {"w": shape}, muon)
    anchor, velocity = torch.zeros(shape, dtype=torch.float64), torch.zeros(shape, dtype=torch.float64)
    for _ in range(3):
        before = alone.stacked("w").mean(0)
        change = before - alone.run(EVERY).stacked("w").mean(0)
        velocity = momentum * velocity + change
        anchor = anchor - rate * (change + momentum * velocity)
    torch.testing.assert_close(found, anchor.expand(2, *shape), rtol=0, atol=1e-12)


def test_combined_optimizers_step_as_each_alone_also_after_loading() -> None:
    def made(combined: bool) -> tuple[list[Tensor], list[Optimizer]]:
        x = [torch.ones(3, requires_grad=True), torch.ones(2, requires_grad=True)]
        each: list[Optimizer] = [torch.optim.SGD(x[:1], lr=0.1, momentum=0.9), torch.optim.AdamW(x[1:], lr=0.2)]
        return x, [Combined(*each)] if combined else each

    def train(x: list[Tensor], optimizers: list[Optimizer], steps: int) -> None:
        for _ in range(steps):
            for p in x:
                p.grad = p.detach().square()
            for optimizer in optimizers:
                optimizer.step()
                for group in optimizer.param_groups:
                    group["lr"] *= 0.9

    (x, apart), (y, one), (z, loaded) = made(False), made(True), made(True)
    train(x, apart, 4)
    train(y, one, 2)
    for p, q in zip(z, y, strict=True):
        p.data.copy_(q.data)
    loaded[0].load_state_dict(copy.deepcopy(one[0].state_dict()))
    train(y, one, 2)
    train(z, loaded, 2)
    for a, b, c in zip(x, y, z, strict=True):
        assert torch.equal(a, b)
        assert torch.equal(a, c)
    with pytest.raises(ValueError, match="at least one optimizer"):
        Combined()
    with pytest.raises(ValueError, match="more than one parameter group"):
        Combined(torch.optim.SGD(x, lr=0.1), torch.optim.SGD(x, lr=0.1))


# ---------------------------------------------------------------------- IsoLoCo


def test_isoloco_is_diloco_where_there_is_one_singular_value() -> None:
    """Vectors, matrices of one column, and changes of rank one."""
    column, row = torch.randn(5, 1, dtype=torch.float64), torch.randn(1, 4, dtype=torch.float64)

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        for name, p in parameters.items():
            p.grad = gradient(rank, step, name, p.shape)
        parameters["product"].grad = gradient(rank, step, "", torch.Size(())) * column @ row

    def run(plan: Plan) -> Simulation:
        shapes = {"vector": (5,), "one column": (6, 1), "product": (5, 4)}
        start = {name: torch.zeros(shape, dtype=torch.float64) for name, shape in shapes.items()}
        return Simulation(plan, 2, lambda rank: start, backward, sgd(RATE)).run(4 * EVERY)

    a, b = run(plans.isoloco(EVERY, 0.7, 0.9)), run(plans.diloco(EVERY, 0.7, 0.9))
    for name in a.replicas[0]:
        torch.testing.assert_close(a.stacked(name), b.stacked(name), rtol=0, atol=1e-12)


def test_isoloco_moves_equally_far_along_all_singular_vectors() -> None:
    """``mean(S) U V^T`` of each round's mean change ``D`` drives the momentum; ``U V^T = D (D^T D)^(-1/2)``."""
    shape, rate, momentum = (7, 4), 0.6, 0.5
    evened = []
    for k in range(2):
        change = mean_change(k, "w", shape)
        squares, vectors = torch.linalg.eigh(change.T @ change)
        values = squares.sqrt()
        evened.append(values.mean() * change @ vectors @ torch.diag(1 / values) @ vectors.T)
        assert float(values.max() / values.min()) > 1.5
    first = -rate * (1 + momentum) * evened[0]
    second = first - rate * (evened[1] + momentum * (momentum * evened[0] + evened[1]))
    simulation = known_changes(plans.isoloco(EVERY, rate, momentum), {"w": shape}).run(EVERY)
    moved = simulation.stacked("w")[0]
    torch.testing.assert_close(moved, first, rtol=0, atol=1e-12)
    values = torch.linalg.svdvals(moved)
    torch.testing.assert_close(values, values.mean().expand(4), rtol=1e-12, atol=0)
    torch.testing.assert_close(simulation.run(EVERY).stacked("w")[1], second, rtol=0, atol=1e-12)


# ---------------------------------------------------------------------- a Trainer


def muon_and_adamw(parameters: list[nn.Parameter]) -> Optimizer:
    matrices = [p for p in parameters if p.dim() == 2]
    others = [p for p in parameters if p.dim() != 2]
    return Combined(torch.optim.Muon(matrices, lr=0.02), torch.optim.AdamW(others, lr=0.01))


@needs_muon
@pytest.mark.slow
def test_they_train_on_two_ranks_with_muon() -> None:
    data = regression()
    batch = data.dataset.tensors  # type: ignore[attr-defined]

    def job(rank: int) -> list[tuple[float, float, dict[int, Tensor]]]:
        found = []
        for plan in (plans.sparseloco(4, 0.2), plans.muloco(4), plans.isoloco(4, 0.9)):
            module, trace = Regressor(optimizer=muon_and_adamw, decay=0.99), Trace()
            before = float(module.loss(batch))
            trainer(ReplicaStrategy(plan=plan), max_epochs=8, callbacks=[trace]).fit(module, data)
            found.append((before, float(module.loss(batch)), trace.rows))
        return found

    for (before, after, rows), (_, _, others) in zip(*on_ranks(job), strict=True):
        assert after < 0.5 * before
        assert [step for step in rows if torch.equal(rows[step], others[step])] == list(range(4, 33, 4))
