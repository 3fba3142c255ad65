"""LeakageAudit recovers what closed forms say it must, nothing where nothing is sent, and leaves training alone."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import torch
from torch import Tensor, nn

from lightning_dopt import (
    DiLoCoStrategy,
    GossipStrategy,
    LowRank,
    PipelineStrategy,
    Plan,
    ReplicaStrategy,
    Simulation,
    cli,
    plans,
)
from lightning_dopt.callbacks import LeakageAudit
from lightning_dopt.privacy.audit import (
    Finding,
    Neighbor,
    Prior,
    Target,
    View,
    audit,
    draw,
    inversion_influence,
    reconstruct,
)
from tests.support.trainer_tools import Regressor, adam, flat, on_ranks, regression, trainer


def linear() -> tuple[nn.Linear, View, Tensor, Tensor]:
    """A linear layer, and its gradient for one sample."""
    torch.manual_seed(0)
    layer, x, y = nn.Linear(5, 3).double(), torch.randn(1, 5).double(), torch.tensor([1])
    gradients = torch.autograd.grad(nn.functional.cross_entropy(layer(x), y), list(layer.parameters()))
    names = [name for name, _ in layer.named_parameters()]
    start = {name: p.detach().clone() for name, p in layer.named_parameters()}
    return layer, View(dict(zip(names, gradients, strict=True)), start, [(x, y)]), x, y


def test_one_sample_of_a_linear_layer() -> None:
    """``x = dW_i / db_i``: the input follows from the gradient, and the attack finds it."""
    layer, view, x, y = linear()
    closed = view.update["weight"][0] / view.update["bias"][0]
    assert torch.allclose(closed, x[0], atol=1e-12)
    target = Target(layer, lambda b: nn.functional.cross_entropy(layer(b[0]), b[1]), view)
    found = reconstruct(target, (torch.full_like(x, torch.nan), y), torch.zeros_like(x))
    assert (found - x).abs().max() < 1e-6


@pytest.mark.slow
def test_noise_hides() -> None:
    """The advantage falls as the message gets noisier, and the cheap score agrees while noise is small."""
    torch.manual_seed(0)
    net = nn.Sequential(nn.Linear(6, 12), nn.Tanh(), nn.Linear(12, 3))
    prior = Prior()
    prior.add((torch.randn(64, 6), torch.arange(64) % 3))
    batch = (torch.randn(2, 6), torch.tensor([0, 2]))

    def loss(batch: tuple[Tensor, Tensor]) -> Tensor:
        return nn.functional.cross_entropy(net(batch[0]), batch[1])

    gradients = torch.autograd.grad(loss(batch), list(net.parameters()))
    start = {name: p.detach().clone() for name, p in net.named_parameters()}
    size = torch.cat([g.flatten() for g in gradients]).square().mean().sqrt()
    noise = [torch.randn_like(g) * size for g in gradients]
    advantages, scores = [], []
    for sigma in (0.0, 1e-3, 1e-2, 0.1, 1.0, 100.0):
        update = {name: g + sigma * e for name, g, e in zip(start, gradients, noise, strict=True)}
        view = View(update, start, [batch])
        advantages.append(audit(net, loss, view, prior).advantage)
        scores.append(audit(net, loss, view, prior, "score").advantage)
    nothing = View({name: torch.zeros_like(p) for name, p in start.items()}, start, [batch])
    assert audit(net, loss, nothing, prior).advantage == 0.0
    assert advantages == sorted(advantages, reverse=True)
    assert advantages[0] > 60
    assert 0 <= advantages[-1] < 1
    assert scores[1:4] == pytest.approx(advantages[1:4], abs=3)


def test_influence_of_a_linear_layer() -> None:
    """Without an error of the message it is zero, and it grows linearly."""
    layer, view, x, y = linear()
    errors = []
    for size in (0.0, 1e-6, 2e-6):
        update = {name: g + size * torch.ones_like(g) for name, g in view.update.items()}
        target = Target(layer, lambda b: nn.functional.cross_entropy(layer(b[0]), b[1]), View(update, view.start, []))
        errors.append(inversion_influence(target, (x, y)))
    assert errors[0].abs().max() < 1e-9
    assert torch.allclose(errors[2], 2 * errors[1], rtol=1e-3)


@pytest.mark.parametrize(
    "plan",
    [
        plans.gossip(),
        plans.gossip(order="cta"),
        plans.gossip(order="awc"),
        plans.local_sgd(1),
        plans.diloco(1),
        plans.compressed_ddp("identity"),
        plans.eager_diloco(1),
    ],
    ids=["atc", "cta", "awc", "local_sgd", "diloco", "ddp", "eager"],
)
def test_gradient_of_the_neighbor(plan: Plan) -> None:
    """With SGD and one step between messages, a neighbor computes the gradient of the other rank exactly."""
    gradients, neighbors = [], []

    def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
        x = parameters["x"]
        x.grad = torch.sin(x.detach() * (step + rank)) + rank
        if rank == 0:
            gradients.append(x.grad.clone())
            for neighbor in neighbors:
                neighbor.trains_on(torch.tensor([step]))

    start = {"x": torch.linspace(-1, 1, 7).double()}
    run = Simulation(plan, 2, lambda _: start, backward, lambda p: torch.optim.SGD(p, 0.1))
    neighbors.append(Neighbor(run.engines[0]))
    assert neighbors[0].attach()
    seen = 0
    for _ in range(6):
        run.run(1)
        view = neighbors[0].received()
        if view is None:
            continue
        seen += 1
        (batch,) = view.batches
        rate = 0.1 if view.local else 1.0
        assert (view.update["x"] / rate - gradients[int(batch) - 1]).abs().max() < 1e-6
    assert seen >= 3


class Noisy(Regressor):
    """A module with dropout, statistics of batches and random numbers of its own, which logs."""

    def __init__(self) -> None:
        super().__init__(
            lambda: nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.2), nn.Linear(8, 1)), adam
        )

    def training_step(self, batch: tuple[Tensor, Tensor]) -> dict[str, Tensor]:  # type: ignore[override]
        loss = self.loss((batch[0] + 0.01 * torch.randn_like(batch[0]), batch[1]))
        self.log("loss", loss, prog_bar=True)
        return {"loss": loss}


STRATEGIES = {
    "diloco": lambda: DiLoCoStrategy(2, codec="int8"),
    "gossip": GossipStrategy,
    "powersgd": lambda: ReplicaStrategy(plan=plans.compressed_ddp(LowRank(2))),
    "top_k": lambda: ReplicaStrategy(plan=plans.choco_sgd()),
    "alone": lambda: ReplicaStrategy(plan=Plan()),
}


@pytest.mark.slow
def test_training_stays_the_same() -> None:
    """Model, buffers, optimizer and random state, to the last bit, on both ranks; and only rank 0 has a finding.

    Without messages the attacker is left with the guess.
    """

    def job(rank: int) -> dict[str, bool]:
        same = {}
        for name, make in STRATEGIES.items():
            states = []
            for callbacks in ([], [LeakageAudit(2, iterations=3)]):
                torch.manual_seed(3)
                module = Noisy()
                run = trainer(make(), 2, max_steps=8, callbacks=callbacks)
                run.fit(module, regression(64))
                momentum = [t for o in run.optimizers for s in o.state.values() for t in s.values()]
                states.append([flat(module), torch.get_rng_state(), *momentum])
            found = callbacks[0].finding
            assert (found is not None) == (rank == 0), name
            if name == "alone" and found is not None:
                assert found.advantage == 0.0
            same[name] = all(map(torch.equal, *states))
        return same

    assert on_ranks(job) == [dict.fromkeys(STRATEGIES, True)] * 2


def test_refusals() -> None:
    with pytest.raises(ValueError, match=r"^LeakageAudit\(every_n_steps=0\): must be"):
        LeakageAudit(0)
    with pytest.raises(ValueError, match=r"^LeakageAudit\(attack='x'\): must be one of"):
        LeakageAudit(attack="x")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match=r"^LeakageAudit: needs ranks that follow a plan together.*not Pipeline"):
        LeakageAudit().setup(trainer(PipelineStrategy(), 2), Regressor(), "fit")


@pytest.mark.slow
def test_command(capsys: pytest.CaptureFixture[str]) -> None:
    """The words of one window are all found in an int8 gradient."""
    cli.main(
        ["audit", "compressed_ddp", "--tasks", "text", "--messages", "1", "--batch_sizes", "1", "--codecs", "int8"]
    )
    assert re.search(r"^int8 +100 %$", capsys.readouterr().out, re.MULTILINE)


@pytest.mark.slow
def test_picture(tmp_path: Path) -> None:
    images = torch.rand(2, 1, 4, 4)
    finding = Finding(20.0, 10.0, False, images, images.mean(0).expand(2, 1, 4, 4), images)
    assert draw(finding, tmp_path / "new" / "audit.png").stat().st_size > 1000
    with pytest.raises(ValueError, match=r"^only images can be drawn, and these inputs have shape \(5,\)"):
        draw(Finding(0.0, 0.0, False, *[torch.rand(2, 5)] * 3), tmp_path / "audit.png")
