"""GradientReport finds the rank, slope, conflict and curvature of planted gradients, and leaves training alone."""

from __future__ import annotations

import math
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from lightning_dopt import DiLoCoStrategy, GossipStrategy, LocalSGDStrategy, PipelineStrategy, ReplicaStrategy
from lightning_dopt.callbacks import GradientReport
from lightning_dopt.callbacks.gradient_advice import GradientFindings
from lightning_dopt.callbacks.gradient_measures import (
    CODECS,
    FLAT,
    GradientMeasure,
    SampledBlocks,
    lasting_difference,
    nbytes,
    negative_cosines,
)
from lightning_dopt.compress import LowRank
from lightning_dopt.contrib.measures import largest_curvature
from tests.support.trainer_tools import Regressor, flat, on_ranks, regression, sgd, trainer


class Planted(Regressor):
    """The gradient of each parameter is given, whatever the data, and the weights.

    Args:
        gradients: One for each parameter; missing ones are not in the loss.
        frozen: Shapes of parameters that are not trained.
    """

    def __init__(self, *gradients: Tensor | None, frozen: int = 0) -> None:
        super().__init__()
        shapes = [(2, 2) if g is None else g.shape for g in gradients]
        self.net = nn.ParameterList([nn.Parameter(torch.zeros(shape)) for shape in shapes])  # type: ignore[assignment]
        self.frozen = nn.ParameterList([nn.Parameter(torch.ones(3, 3), requires_grad=False) for _ in range(frozen)])
        self.gradients = gradients

    def loss(self, batch: Any) -> Tensor:
        pairs = zip(self.net, self.gradients, strict=True)
        return sum(((p * g).sum() for p, g in pairs if g is not None), torch.zeros(()))


def report(module: Any, strategy: Any = "auto", devices: int = 1, steps: int = 2, **options: Any) -> GradientFindings:
    """The findings of a fit with a measurement in every step."""
    callback = GradientReport(1, options.pop("curvature", False))
    trainer(strategy, devices, max_steps=steps, callbacks=[callback], **options).fit(module, regression(64))
    return callback.findings


def of_rank(rank: int, shape: tuple[int, int] = (64, 64), norm: float = 1.0) -> Tensor:
    """A matrix with ``rank`` equal singular values."""
    left, right = (torch.linalg.qr(torch.randn(d, rank)).Q for d in shape)
    return norm * rank**-0.5 * left @ right.T


def test_planted_ranks_and_slope() -> None:
    """Five equal singular values: rank r keeps r / 5. Norms grow by a tenth per matrix, vectors do not count."""
    matrices = [of_rank(5, norm=math.exp(0.1 * k)) for k in range(4)]
    found = report(Planted(*matrices, 9 * torch.ones(7), None, frozen=2), steps=1).values
    assert [found[f"rank/net.{k}"] for k in range(4)] == [[5]] * 4
    assert "rank/net.4" not in found
    assert found["slope"] == [pytest.approx(0.1, abs=1e-6)]
    alone = report(Planted(matrices[0])).values
    for r in (1, 2, 4, 8):
        assert alone[f"kept/low_rank_{r}"] == [pytest.approx(min(1.0, r / 5), abs=1e-5)] * 2


def test_the_rank_of_a_gradient_is_at_most_the_number_of_samples() -> None:
    found = report(Regressor(lambda: nn.Sequential(nn.Linear(4, 64), nn.Tanh(), nn.Linear(64, 64), nn.Linear(64, 1))))
    assert 1 <= max(found.values["rank/net.2.weight"]) <= 4


def test_errors_are_those_of_the_codecs() -> None:
    """One long vector for most, tensors for ``LowRank``; vectors are sent whole."""
    gradients = [torch.randn(40, 50) ** 3, torch.randn(30), torch.randn(60, 20)]
    found = report(Planted(*gradients), steps=1)
    whole = torch.cat([g.reshape(-1) for g in gradients])
    energy = float(whole.square().sum())
    for name, codec in FLAT.items():
        error = float(codec.squared_error(whole))
        assert found.values[f"kept/{name}"] == [pytest.approx(1 - error / energy, abs=1e-5)]
        assert found.bytes[name] == codec.payload_bytes(whole.shape) / (4 * whole.numel())
    lost = sum(float(LowRank(4).squared_error(g)) for g in gradients)
    assert found.values["kept/low_rank_4"] == [pytest.approx(1 - lost / energy, abs=1e-3)]
    assert nbytes(LowRank(4), [g.shape for g in gradients]) == sum(LowRank(4).payload_bytes(g.shape) for g in gradients)


def test_a_sample_of_a_long_vector_has_its_blocks_in_order() -> None:
    sizes = [5000, 0, 3, 2_000_000, 4096]
    sample, start = SampledBlocks(sizes, seed=3), 0
    for k, size in enumerate(sizes):
        sample.put(k, torch.arange(start, start + size, dtype=torch.float32))
        start += size
    rows = sample.vector[: 255 * 4096].view(-1, 4096)  # the last one may be shorter
    assert len(sample.vector) > 255 * 4096
    assert (rows[:, :1] % 4096 == 0).all()
    assert (rows - rows[:, :1] == torch.arange(4096)).all()
    assert (rows[1:, 0] > rows[:-1, 0]).all()


@pytest.mark.slow
def test_cosines_of_sketches() -> None:
    """Of 20 random pairs with known cosines, from one parameter each time."""
    parameter = nn.Parameter(torch.zeros(300, 300))

    def sketch(gradient: Tensor, step: int) -> Tensor:
        measure = GradientMeasure({"w": parameter}, step, codecs=False, compare=True)
        parameter.grad = None
        (parameter * gradient).sum().backward()
        measure.close()
        return measure.sketch()

    for k in range(20):
        a, b = torch.randn(2, 300, 300)
        b = b + (k / 10 - 1) * a
        cosine = torch.cosine_similarity(sketch(a, k), sketch(b, k + 1), 0)
        assert abs(float(cosine - torch.cosine_similarity(a.view(-1), b.view(-1), 0))) < 0.1
    (parameter * torch.randn(300, 300)).sum().backward()  # hooks are gone


def test_conflicts() -> None:
    g = torch.randn(3, 50)
    assert negative_cosines(torch.stack([g[0], g[0]])) == 0.0
    assert negative_cosines(torch.stack([g[0], -g[0]])) == 1.0
    assert negative_cosines(torch.stack([g[0], -g[0], -2 * g[0]])) == pytest.approx(2 / 3)
    assert lasting_difference(g, 3 * g + 1) == pytest.approx(1.0)
    assert lasting_difference(g, g.flip(0) * 0 + g[0]) == 0.0
    noise = [torch.randn(4, 10_000) for _ in range(2)]
    assert abs(lasting_difference(*noise)) < 0.05  # type: ignore[call-arg]


def test_curvature() -> None:
    """The largest eigenvalue, not the one of largest size; nothing is left in ``grad``."""
    basis = torch.linalg.qr(torch.randn(30, 30)).Q
    hessian = basis @ torch.diag(torch.cat([torch.tensor([-9.0, 5.0]), torch.linspace(0, 4, 28)])) @ basis.T
    x, unused = nn.Parameter(torch.randn(30)), nn.Parameter(torch.randn(2))
    loss = x @ hessian @ x / 2
    assert largest_curvature(loss, [x, unused], 30) == pytest.approx(5.0, abs=1e-3)
    assert x.grad is None
    loss.backward()
    assert largest_curvature(x.sum(), [x]) == 0.0


class Quadratic(Regressor):
    """The loss ``3 x^2``, with a curvature of 6."""

    def __init__(self, optimizer: Any = sgd) -> None:
        super().__init__(lambda: nn.Linear(1, 1, bias=False), optimizer)

    def loss(self, batch: Any) -> Tensor:
        return 3 * self.net.weight.square().sum()  # type: ignore[union-attr, operator]


@pytest.mark.slow
def test_curvature_beside_the_bound_of_the_learning_rate() -> None:
    """Losses are divided by the accumulated batches, and the bound is that of the optimizer."""

    def nesterov(parameters: Any) -> torch.optim.Optimizer:
        return torch.optim.SGD(parameters, 0.1, momentum=0.5, nesterov=True)

    found = report(Quadratic(nesterov), curvature=True, accumulate_grad_batches=2).values
    assert found["curvature"] == pytest.approx([6.0, 6.0])
    assert found["curvature_bound"] == pytest.approx([2 * 1.5 / 0.1 / 2] * 2)
    assert "curvature_bound" not in report(Quadratic(torch.optim.Adam), curvature=True).values


class Once(torch.autograd.Function):
    """A square that can be differentiated only once."""

    @staticmethod
    def forward(ctx: Any, x: Tensor) -> Tensor:
        ctx.save_for_backward(x)
        return x**2

    @staticmethod
    @torch.autograd.function.once_differentiable
    def backward(ctx: Any, gradient: Tensor) -> Tensor:
        return 2 * ctx.saved_tensors[0] * gradient


def test_an_unknown_second_derivative_is_reported_once() -> None:
    class Odd(Quadratic):
        def loss(self, batch: Any) -> Tensor:
            return Once.apply(self.net.weight).sum()  # type: ignore[union-attr, no-any-return, no-untyped-call]

    with pytest.warns(UserWarning, match="not measured, an operation") as warned:
        found = report(Odd(), curvature=True, steps=3)
    assert sum("GradientReport" in str(w.message) for w in warned) == 1
    assert "curvature" not in found.values
    assert len(found.values["slope"]) == 3


# ---------------------------------------------------------------------- advice


def advise(**means: float) -> str:
    """The text for these means; all codecs but one-bit ones keep everything."""
    found = GradientFindings([(256, 256), (256,)])
    for _ in range(3):
        found.add(**({f"kept/{name}": 1.0 for name in CODECS} | {"kept/sign": 0.4, "slope": 0.0, "depth": 9.0} | means))
    return found.text()


def test_advice_follows_thresholds() -> None:
    assert "codec: LowRank(rank=1) sends least" in advise()
    assert "codec: TopK(ratio=0.01) sends least" in advise(**{"kept/low_rank_1": 0.94})
    assert "no correction" in advise(lasting_difference=0.19, negative_cosines=0.6)
    assert "prefer scaffold to local_sgd" in advise(lasting_difference=0.2, negative_cosines=0.6)
    assert "depth" not in advise(slope=0.5)
    assert "the first matrix has gradients 122 times smaller" in advise(slope=0.6)
    assert "do not increase" in advise(curvature=16.0, curvature_bound=20.0)
    assert "do not increase" not in advise(curvature=15.0, curvature_bound=20.0)
    assert "known for SGD only" in advise(curvature=15.0)
    few = GradientFindings([(4, 4)])
    assert few.text() == "GradientReport: no gradients were measured"


def test_uncertain_differences_give_no_advice() -> None:
    found = GradientFindings([(4, 4)])
    for value in (-0.5, 0.9, 0.8):
        found.add(
            **dict.fromkeys((f"kept/{name}" for name in CODECS), 1.0), slope=0.0, depth=1, lasting_difference=value
        )
    assert "measure more often" in found.text()


# ---------------------------------------------------------------------- training stays the same


class Dropping(Regressor):
    """With dropout, BatchNorm, a frozen and an unused layer; by hand if asked for."""

    def __init__(self, by_hand: bool = False) -> None:
        super().__init__(
            lambda: nn.Sequential(
                nn.Linear(4, 32), nn.BatchNorm1d(32), nn.Dropout(0.3), nn.Linear(32, 32), nn.Linear(32, 1)
            )
        )
        self.unused = nn.Linear(3, 3)
        self.net[3].requires_grad_(False)  # type: ignore[index]
        self.automatic_optimization = not by_hand

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        loss = super().training_step(batch, batch_idx)
        if not self.automatic_optimization:
            optimizer: Any = self.optimizers()
            optimizer.zero_grad()
            self.manual_backward(loss)
            optimizer.step()
        return loss


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [{}, {"by_hand": True}, {"accumulate_grad_batches": 3}, {"precision": "bf16-mixed"}, {"precision": "bf16-true"}],
)
def test_weights_and_random_numbers_are_as_without_it(options: dict[str, Any]) -> None:
    by_hand = options.pop("by_hand", False)
    ends = []
    for callbacks in ([], [GradientReport(2, curvature=not by_hand)]):
        torch.manual_seed(0)
        module = Dropping(by_hand)
        trainer("auto", 1, max_steps=5, callbacks=callbacks, **options).fit(module, regression(64))
        ends.append((flat(module), torch.rand(3)))
    assert all(torch.equal(a, b) for a, b in zip(*ends, strict=True))
    assert len(callbacks[0].findings.values["slope"]) == 2  # type: ignore[union-attr]


# ---------------------------------------------------------------------- two ranks


@pytest.mark.slow
def test_two_ranks() -> None:
    """Gradients of a rank are its own also with DDP, and plans measure where replicas are equal."""

    def job(rank: int) -> dict[str, Any]:
        matrix, sign = of_rank(3), (-1) ** rank
        strategies = {
            "ddp": "ddp",
            "bucket views": trainer_ddp(),
            "local": LocalSGDStrategy(3),
            "diloco": DiLoCoStrategy(3),
            "gossip": GossipStrategy(),
            "gradients": ReplicaStrategy(plan="powersgd"),
            "alone": ReplicaStrategy(),
        }
        found: dict[str, Any] = {}
        for name, strategy in strategies.items():
            findings = report(Planted(sign * matrix, matrix / 2), strategy, 2, steps=8)
            found[name] = findings.values | {"alone": findings.alone}
        same = [flat(run(Regressor(), "ddp", callbacks)) for callbacks in ([], [GradientReport(1, curvature=True)])]
        return found | {"equal": torch.equal(*same)}

    for found in on_ranks(job):
        assert found.pop("equal")
        assert found.pop("alone")["alone"] == "because they exchange nothing"
        for name, values in found.items():
            assert values["kept/low_rank_2"] == pytest.approx([2 / 3] * 8, abs=1e-4), name
            assert values["negative_cosines"] == [1.0] * {"local": 2, "diloco": 2, "gossip": 7}.get(name, 8), name
            assert values["lasting_difference"][-1] == pytest.approx(1.0), name


def trainer_ddp() -> Any:
    from lightning.pytorch.strategies import DDPStrategy

    return DDPStrategy(gradient_as_bucket_view=True, find_unused_parameters=True)


def run(module: Any, strategy: Any, callbacks: list[Any]) -> Any:
    trainer(strategy, 2, max_steps=4, callbacks=callbacks).fit(module, regression(64))
    return module


def test_refusals() -> None:
    with pytest.raises(ValueError, match=r"^GradientReport\(every_n_steps=0\): must be"):
        GradientReport(0)
    with pytest.raises(
        ValueError, match=r"^GradientReport: needs one loss and the whole model on each rank, not Pipel"
    ):
        GradientReport().setup(trainer(PipelineStrategy(), 2), Regressor(), "fit")
    with pytest.raises(ValueError, match=r"^GradientReport\(curvature=True\): needs automatic optimization"):
        GradientReport(curvature=True).setup(trainer("auto", 1), Dropping(by_hand=True), "fit")
