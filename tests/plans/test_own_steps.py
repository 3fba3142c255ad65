"""Methods that take the steps themselves, by the numbers of their definitions and against optimizers on one rank."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
import torch
from torch import Tensor

from lightning_dopt import (
    BF16,
    ErrorFeedback,
    Gradients,
    Identity,
    Mixing,
    Nesterov,
    Plan,
    Sign,
    Simulation,
    Sync,
    plans,
)
from lightning_dopt.combine import MeanOfSenders
from lightning_dopt.compress import DCTTopK
from lightning_dopt.corrections import FrozenAdam, LionMomentum
from lightning_dopt.optim import RandomScaling
from tests.support.inside import gradient_lanes

Optimizer = Callable[[list[Tensor]], torch.optim.Optimizer]


def p(shape: tuple[int, ...], dtype: torch.dtype = torch.float64) -> Callable[[int, dict[str, Tensor], int], None]:
    """Rank ``i`` has ``sum_j a_ij (x_j - c_ij)^2 / 2``, ``a_ij = 1 + (i + j) mod 3``, ``c_ij = 2 sin(1 + 2 i + 3 j)``."""
    j = torch.arange(torch.Size(shape).numel()).view(shape)

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        a, c = 1 + (rank + j) % 3, 2 * torch.sin(1.0 + 2 * rank + 3 * j.double())
        parameters["x"].grad = (a * (parameters["x"].detach() - c)).to(dtype)

    return backward


def run(plan: Plan, n: int, shape: tuple[int, ...], steps: int, optimizer: Optimizer) -> Simulation:
    start = torch.zeros(shape, dtype=torch.float64)
    return Simulation(plan, n, lambda _: {"x": start}, p(shape), optimizer).run(steps)


def decayed(ps: list[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(ps, lr=0.1, weight_decay=0.1)


def near(simulation: Simulation, *expected: float) -> None:
    """All ranks are there, up to the digits given."""
    for x in simulation.stacked():
        torch.testing.assert_close(x.reshape(-1)[: len(expected)], torch.tensor(expected).double(), rtol=0, atol=1e-6)


def test_lion_by_numbers() -> None:
    near(run(plans.distributed_lion(), 3, (4,), 7, decayed), 0.283327, -0.679347, 0.679347, -0.679347)
    near(run(plans.distributed_lion("mean"), 3, (4,), 7, decayed), 0.226449, -0.226449, 0.226449, -0.226449)
    near(run(plans.distributed_lion(), 2, (4,), 7, decayed), 0.382337, -0.679347, 0.679347, -0.679347)


@pytest.mark.parametrize("n", [1, 3, 4])
@pytest.mark.parametrize("combine", ["vote", "mean"])
def test_equal_gradients_are_plain_lion(n: int, combine: str) -> None:
    """To the last bit, with a learning rate that changes."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        p((5, 3), torch.float32)(0, parameters, step)

    x, m = torch.zeros(5, 3), torch.zeros(5, 3)
    simulation = Simulation(
        plans.distributed_lion(combine),
        n,
        lambda _: {"x": x},
        backward,
        lambda ps: torch.optim.SGD(ps, weight_decay=0.2),  # type: ignore[arg-type]
    )
    for step in range(6):
        lr = 0.1 / (1 + step)
        for optimizer in simulation.optimizers:
            optimizer.param_groups[0]["lr"] = lr
        simulation.run(1)
        replica = {"x": x}
        backward(0, replica, step)
        g = replica["x"].grad
        assert g is not None
        x = (x * (1 - lr * 0.2)).add(torch.sign(0.9 * m + 0.1 * g), alpha=-lr)
        m = 0.99 * m + 0.01 * g
        assert all(torch.equal(found, x) for found in simulation.stacked())


@pytest.mark.parametrize("n", [2, 4, 5])
def test_zeros_and_ties_do_not_move(n: int) -> None:
    """With an odd number of ranks a zero moves to and fro."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = torch.tensor([0.0, (-1.0) ** rank if rank < 4 else 0.0, 1.0])

    simulation = Simulation(
        plans.distributed_lion(), n, lambda _: {"x": torch.ones(3)}, backward, lambda ps: torch.optim.SGD(ps, lr=0.125)
    ).run(4)
    assert simulation.stacked().tolist() == [[1.0, 1.0, 0.5]] * n
    moved = simulation.run(1).stacked()[0] - torch.tensor([1.0, 1.0, 0.375])
    assert moved.abs().tolist() == [0.125 * (n % 2)] * 2 + [0.0]


@pytest.mark.slow
def test_a_vote_takes_one_bit_there_and_ties_take_their_place_back() -> None:
    """With 8 ranks a chunk travels as bits, and its result as five digits to a byte: 1/25 of an all-reduce."""

    def sent(n: int, combine: str = "vote") -> int:
        return run(plans.distributed_lion(combine), n, (40_960,), 1, decayed).bytes[0]

    assert sent(2) == 40_960 // 8 + 40
    assert sent(8) == 7 * (5120 // 8 + 8) + 7 * (5120 // 5 + 8)
    assert sent(8, "mean") == 7 * (40_960 // 8 + 40)


def test_random_signs_have_the_mean_of_the_momentum() -> None:
    gradient = torch.tensor([1.0, -0.5, 0.0])

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = gradient.repeat(4000, 1)

    plan = plans.distributed_lion("mean", beta1=0.0, spread=2.0)
    start = torch.zeros(4000, 3)
    run = Simulation(plan, 2, lambda _: {"x": start}, backward, lambda ps: torch.optim.SGD(ps, lr=1.0)).run(1)
    torch.testing.assert_close(run.stacked()[0].mean(0), -gradient / 2.0, rtol=0, atol=0.05)


# ---------------------------------------------------------------------- DeMo


def test_demo_by_numbers() -> None:
    """One chunk of 4 x 4, two coefficients of it; momenta with the learning rate inside."""
    simulation = run(plans.demo(2, 4, 0.9), 2, (4, 4), 6, lambda ps: torch.optim.SGD(ps, lr=0.1))
    near(simulation, *(0.4, -0.4, 0.6, -0.4), *(0.2, -0.4, 0.4, -0.4), *(0.2, -0.4, 0.2, -0.2), *(0.6, 0, -0.4, -0.2))
    momenta = [
        lane.channel.state.memory["residual"] for engine in simulation.engines for lane in gradient_lanes(engine)
    ]
    assert [float(m.norm()) for m in momenta] == pytest.approx([1.266832, 1.964865], abs=1e-6)


@pytest.mark.parametrize("n", [1, 3])
def test_demo_with_all_coefficients_steps_by_the_sign_of_the_gradient(n: int) -> None:
    """Nothing is left in the momentum then. Sides of 5 and 3 do not fit the chunks."""
    simulation = run(plans.demo(16, 4), n, (5, 3), 9, lambda ps: torch.optim.SGD(ps, lr=0.125))
    x = torch.zeros(5, 3, dtype=torch.float64)
    for _ in range(9):
        gradients = []
        for rank in range(n):
            replica = {"x": x}
            p((5, 3))(rank, replica, 0)
            gradients.append(replica["x"].grad)
        x = x - 0.125 * torch.sign(sum(gradients))  # type: ignore[arg-type]
    assert all(torch.equal(found, x) for found in simulation.stacked())


def test_a_coefficient_counts_for_the_ranks_that_sent_it() -> None:
    """In the basis of the codec: here ranks send different frequencies, which are then as large as they were."""
    waves = [torch.cos(torch.pi / 8 * k * (torch.arange(8) + 0.5)) for k in (1, 3, 3)]

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = waves[rank].clone()

    start = torch.zeros(8)
    for combine, expected in ((MeanOfSenders(), waves[0] + waves[1]), (Mixing(), waves[0] / 3 + waves[1] * 2 / 3)):
        plan = Plan([Sync(what="gradients", codec=ErrorFeedback(DCTTopK(0.1, 8)), combine=combine)])
        moved = Simulation(plan, 3, lambda _: {"x": start}, backward, lambda ps: torch.optim.SGD(ps, lr=1.0)).run(1)
        torch.testing.assert_close(moved.stacked(), -expected.expand(3, 8), rtol=0, atol=1e-6)


def test_demo_takes_less_than_six_bytes_for_a_value() -> None:
    """32 of each chunk of 64 x 64, and of each 64 elements of a vector."""

    def sent(**options: object) -> int:
        def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
            for x in parameters.values():
                x.grad = torch.ones_like(x)

        shapes = {"matrix": torch.zeros(128, 192), "vector": torch.zeros(128)}
        return Simulation(plans.demo(**options), 2, lambda _: shapes, backward, decayed).run(1).bytes[0]  # type: ignore[arg-type]

    assert sent() == 6 * 32 * 5.5 + 2 * 32 * 5
    assert sent(codec=BF16()) == 6 * 32 * 3.5 + 2 * 32 * 3


# ---------------------------------------------------------------------- 1-bit Adam


class FeedbackOfMean(Mixing):
    """The second leg of the authors' transport, on each rank: halves of the mean in one bit, with error feedback."""

    linear = False

    def state(self, start: Tensor, *_: object) -> dict[str, Tensor]:
        return {"error": torch.zeros_like(start)}

    def communicate(self, wire: Any, value: Tensor, state: dict[str, Tensor]) -> Any:
        mixed = (yield from wire.mix(value)).add_(state["error"])
        sent = torch.cat([Sign(scale="rms").roundtrip(half) for half in mixed.chunk(2)])
        state["error"].copy_(mixed - sent)
        return sent


def moved_to(plan: Plan, before: Simulation, optimizer: Optimizer) -> Simulation:
    """The same ranks with another plan, as if resumed with their optimizers."""
    after = Simulation(plan, len(before.replicas), lambda rank: before.replicas[rank], before.backward, optimizer)
    for new, old in zip(after.optimizers, before.optimizers, strict=True):
        new.load_state_dict(old.state_dict())
    return after


def adam(ps: list[Tensor]) -> torch.optim.Optimizer:
    return torch.optim.AdamW(ps, lr=0.01, weight_decay=0.0)


def test_one_bit_adam_by_numbers() -> None:
    """The definition has no bias corrections: the learning rate undoes those of torch."""

    def run_on(simulation: Simulation, steps: range, variance: int | None = None) -> Simulation:
        for t in steps:
            for optimizer in simulation.optimizers:
                optimizer.param_groups[0]["lr"] = 0.01 * (1 - 0.9**t) / (1 - 0.999 ** (variance or t)) ** 0.5
            simulation.run(1)
        return simulation

    start = torch.zeros(8, dtype=torch.float64)
    dense = run_on(Simulation(Plan([Sync(what="gradients")]), 2, lambda _: {"x": start}, p((8,)), adam), range(1, 5))
    near(dense, 0.177212, -0.177418, 0.177572, -0.177513, 0.177535, -0.177287, 0.177583, -0.177522)
    sync = Sync(what="gradients", codec=ErrorFeedback(Sign(scale="rms")), combine=FeedbackOfMean())
    frozen = run_on(moved_to(Plan([sync], [FrozenAdam(0)]), dense, adam), range(5, 6), 4)
    near(frozen, 0.299806, -0.235073, 0.233736, -0.260702, 0.225643, -0.262126, 0.250923, -0.226683)
    run_on(frozen, range(6, 11), 4)
    near(frozen, 0.460314, -0.610033, 0.598998, -0.801727, 0.548375, -0.831258, 0.742918, -0.556470)


@pytest.mark.parametrize("dense_steps", [1, 4, 99])
def test_uncompressed_it_is_adam_until_the_variance_is_frozen(dense_steps: int) -> None:
    simulation = run(plans.one_bit_adam(dense_steps, codec=Identity()), 3, (5,), 9, decayed)
    x, m, v = (torch.zeros(5, dtype=torch.float64) for _ in range(3))
    for t in range(1, 10):
        gradients = []
        for rank in range(3):
            replica = {"x": x}
            p((5,))(rank, replica, 0)
            gradients.append(replica["x"].grad)
        g = sum(gradients) / 3  # type: ignore[operator, arg-type]
        m = 0.9 * m + 0.1 * g
        v = 0.999 * v + 0.001 * g.square() if t <= dense_steps else v
        root = (v / (1 - 0.999 ** min(t, dense_steps))).sqrt() + 1e-8
        x = x * (1 - 0.1 * 0.1) - 0.1 * m / (1 - 0.9**t) / root
    near(simulation, *x.tolist())


@pytest.mark.slow
def test_frozen_adam_steps_each_tensor_as_if_it_were_alone() -> None:
    """Neighbors in a message have other betas, began later, or never had a gradient."""
    shapes = {"a": (2, 3), "b": (5,), "never": (3,), "late": (2, 2), "c": (), "quick": (3,)}

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        for name, x in parameters.items():
            if name != "never" and (name != "late" or step > 1):
                p(shapes[name])(rank, {"x": x}, step)

    def trained(*names: str) -> Simulation:
        def optimizer(ps: list[Tensor]) -> torch.optim.Optimizer:
            betas = [(0.5, 0.9) if name == "quick" else (0.9, 0.999) for name in names]
            return torch.optim.Adam([{"params": [x], "betas": b} for x, b in zip(ps, betas, strict=True)], lr=0.1)

        start = {name: torch.zeros(shapes[name], dtype=torch.float64) for name in names}
        return Simulation(plans.one_bit_adam(3, codec=Identity()), 2, lambda _: start, backward, optimizer).run(7)

    together = trained(*shapes)
    assert not together.stacked("never").any()
    for name in ("b", "late", "c", "quick"):
        torch.testing.assert_close(together.stacked(name), trained(name, "never", "a").stacked(name))


def test_elements_without_a_variance_do_not_move() -> None:
    """One bit cannot say zero, and would be divided by eps."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = torch.tensor([1.0, 0.0, -2.0, 1e-9]) * (1 + rank)

    simulation = Simulation(plans.one_bit_adam(2), 2, lambda _: {"x": torch.ones(4)}, backward, adam).run(12)
    falls, stays, rises, tiny = (simulation.stacked()[0] - 1.0).tolist()
    assert falls < -0.05 < 0.05 < rises
    assert stays == 0.0
    assert abs(tiny) < 12 * 0.01 * 3.17


@pytest.mark.slow
def test_the_variance_freezes_by_itself() -> None:
    """It is compared every 1 / (1 - 0.9) = 10 steps, and not while the learning rate grows."""

    def quick(ps: list[Tensor]) -> torch.optim.Optimizer:
        return torch.optim.AdamW(ps, lr=0.01, betas=(0.9, 0.9), weight_decay=0.0)

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = torch.full((4096,), 2.0 if step < 15 else 1.0)

    def sent(growing: int = 1) -> int:
        start = torch.zeros(4096)
        simulation = Simulation(plans.one_bit_adam(1000, 0.9), 2, lambda _: {"x": start}, backward, quick)
        for step in range(60):
            for optimizer in simulation.optimizers:
                optimizer.param_groups[0]["lr"] = 0.01 * min(1.0, (1 + step) / growing)
            simulation.run(1)
        return simulation.bytes[0]

    dense, one_bit = 4 * 4096, 4096 // 8 + 4
    assert sent() == 50 * dense + 10 * one_bit
    assert sent(growing=60) == 60 * dense


# ---------------------------------------------------------------------- Dion


def test_dion_by_numbers() -> None:
    """Both from the same first factor; the step is that of Dion on mean gradients."""
    shape, first = (4, 3), torch.tensor([[1.0, 0.0], [0.0, 1.0], [1.0, 1.0]]).double()
    plan = plans.dion(2, dense="", scale="spectral")

    def from_there(n: int, backward: Any) -> Simulation:
        start = torch.zeros(shape, dtype=torch.float64)
        simulation = Simulation(plan, n, lambda _: {"x": start}, backward, lambda ps: torch.optim.SGD(ps, lr=0.1))
        for engine in simulation.engines:
            gradient_lanes(engine)[0].channel.state.codec["0.q"] = first.clone()
        return simulation.run(5)

    def mean(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        total = torch.zeros(shape, dtype=torch.float64)
        for other in range(2):
            p(shape)(other, parameters, step)
            total += parameters["x"].grad / 2  # type: ignore[operator]
        parameters["x"].grad = total

    simulation = from_there(2, p(shape))
    near(simulation, 0.017757, -0.161813, 0.403652)
    torch.testing.assert_close(simulation.stacked()[0], from_there(1, mean).stacked()[0], rtol=0, atol=1e-14)


@pytest.mark.slow
def test_dion_of_full_rank_is_orthogonal_and_leaves_the_rest_to_the_optimizer() -> None:
    """Its steps have singular values near 1 after some iterations; vectors and embeddings get the step of AdamW."""
    target = {
        name: torch.randn(s, generator=torch.Generator().manual_seed(k)) for k, (name, s) in enumerate(SHAPES.items())
    }

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        for name, x in parameters.items():
            x.grad = target[name] * (1 + rank)

    def simulate(plan: Plan, steps: int) -> dict[str, Tensor]:
        start = {name: torch.zeros(shape) for name, shape in SHAPES.items()}
        run = Simulation(plan, 2, lambda _: start, backward, lambda ps: torch.optim.AdamW(ps, lr=1.0, weight_decay=0.0))
        return {name: x.detach() for name, x in run.run(steps).replicas[0].items()}

    before, after = (simulate(plans.dion(6, scale="spectral"), steps) for steps in (60, 61))
    step = after["block.weight"] - before["block.weight"]
    torch.testing.assert_close(torch.linalg.svdvals(step), torch.full((6,), (8 / 6) ** 0.5), rtol=0.02, atol=0)
    adam = simulate(Plan([Sync(what="gradients")]), 61)
    for name in ("block.bias", "embedding.weight"):
        torch.testing.assert_close(after[name], adam[name])


SHAPES = {"block.weight": (8, 6), "block.bias": (8,), "embedding.weight": (9, 8)}


def test_names_are_chosen_by_several_patterns_or_by_none_of_them() -> None:
    names = dict.fromkeys(["wte.weight", "block.0.weight", "lm_head.weight"], 1)
    assert Gradients("wte.*|*head.*").select(names) == ["wte.weight", "lm_head.weight"]
    assert Gradients("!wte.*|*head.*").select(names) == ["block.0.weight"]
    with pytest.raises(ValueError, match="selects none of the 1 trainable"):
        run(Plan([Sync(what=Gradients("x")), Sync(what=Gradients("y"))]), 2, (2,), 1, decayed)
    run(Plan([Sync(what=Gradients("x")), Sync(what=Gradients("y", optional=True))]), 2, (2,), 1, decayed)


# ---------------------------------------------------------------------- steps of random length


@pytest.mark.slow
def test_random_scaling_is_equal_on_all_ranks_and_after_a_resume() -> None:
    """Each step is that of SGD with momentum, times a number with the mean 1."""

    def scaled(ps: list[Tensor]) -> torch.optim.Optimizer:
        return RandomScaling(torch.optim.SGD(ps, lr=0.01, momentum=0.5), seed=3)

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["x"].grad = torch.ones(1, dtype=torch.float64)

    start, mean = torch.zeros(1, dtype=torch.float64), Plan([Sync(what="gradients")])
    whole = Simulation(mean, 2, lambda _: {"x": start}, backward, scaled)
    path = torch.cat([start, *(whole.run(1).stacked()[0] for _ in range(300))])
    factors = path.diff()[20:] / -0.02
    assert torch.equal(*whole.stacked())
    assert float(factors.mean()) == pytest.approx(1.0, abs=0.3)
    assert float(factors.std()) == pytest.approx(1.0, abs=0.4)
    first = Simulation(mean, 2, lambda _: {"x": start}, backward, scaled).run(7)
    assert torch.equal(moved_to(mean, first, scaled).run(4).stacked()[0], path[11:12])


# ---------------------------------------------------------------------- together with other parts


def test_momentum_on_top_is_refused() -> None:
    with pytest.raises(
        ValueError, match=r"^Sync\(outer=Nesterov\(\)\): LionMomentum has momentum of its own; use no outer"
    ):
        Plan([Sync(what="gradients"), Sync(outer=Nesterov())], [LionMomentum()])
    with pytest.raises(ValueError, match=r"^LionMomentum: .* needs Sync\(what='gradients'\)$"):
        Plan([Sync()], [LionMomentum()])


@pytest.mark.parametrize(
    "plan", [plans.distributed_lion(), plans.demo(), plans.one_bit_adam(2)], ids=["lion", "demo", "adam"]
)
def test_what_the_loss_does_not_use_is_left_alone(plan: Plan) -> None:
    """As with DDP, where such parameters do not decay either."""

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        parameters["used"].grad = torch.ones(3)
        parameters["rare"].grad = torch.ones(3) if rank == 0 else None

    start = {name: torch.ones(3) for name in ("used", "unused", "rare")}
    simulation = Simulation(plan, 2, lambda _: start, backward, decayed).run(5)
    assert torch.equal(simulation.stacked("unused"), torch.ones(2, 3))
    assert float(simulation.stacked("used").max()) < 0.8
    assert torch.equal(*simulation.stacked("rare"))
