"""``dopt recipes run orthogonal``: a network with an orthonormal hidden layer, trained by gossip.

Four processes on a ring train ``64 -> 64 (orthogonal) -> 10`` on scikit-learn's digits; each process has images of few
classes only. Plain gossip of the hidden layer would leave the orthogonal matrices at the first step. ``Stiefel`` keeps every
rank's matrix on the manifold after every step, and with gradient tracking before it that is Riemannian gradient tracking.
A second run is the same without the constraint. Prints the accuracy of the mean model and the distance ``||W'W - I||`` of the
hidden layer: the largest of all ranks and steps, of the ranks' mean, and of the mean brought back to the manifold.

Less than a minute; measured on two cores that other jobs used as well (one run, 300 steps)::

    hidden layer    accuracy    any rank        mean       final   ||W'W - I||
    orthogonal         0.967     8.1e-06     9.7e-02     8.2e-06
    free               0.972     8.7e+00     8.7e+00     8.7e+00
"""

from __future__ import annotations

import argparse
from dataclasses import dataclass
from functools import partial
from typing import Any

import torch
from lightning.pytorch import Callback, LightningModule, Trainer, seed_everything
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.data import DataLoader, TensorDataset

from lightning_dopt import Blocking, GradientTracking, Plan, ReplicaStrategy, Ring, Sync
from lightning_dopt.corrections import Stiefel
from lightning_dopt.corrections.stiefel import polar
from lightning_dopt.data import PartitionSampler, dirichlet

from .._common.processes import on_ranks
from ..vision.files import digits

LAYER = "turn.weight"


def pixels(pictures: Tensor) -> Tensor:
    """About centred and of size one, which a layer that cannot stretch needs: shape (n, 64)."""
    return (pictures.flatten(1) / 255 - 0.3) * 3


def plan(constrained: bool = True) -> Plan:
    """Gradient tracking over a ring, in Riemannian form if the hidden layer is to stay orthogonal."""
    tracking = GradientTracking(form="semi")
    corrections = [tracking, Stiefel(LAYER)] if constrained else [tracking]
    return Plan(
        [Sync(what="gradients", topology=Ring()), Sync(topology=Ring(), apply=Blocking(order="awc"))], corrections
    )


class Turned(LightningModule):
    """``relu(turn(x))``, then a linear classifier.

    Args:
        lr: learning rate of plain SGD.
    """

    def __init__(self, lr: float = 0.1) -> None:
        super().__init__()
        self.lr = lr
        self.turn = nn.Linear(64, 64)
        nn.init.orthogonal_(self.turn.weight)
        self.head = nn.Linear(64, 10)

    def forward(self, x: Tensor) -> Tensor:
        """Logits of images with 64 pixels."""
        logits: Tensor = self.head(functional.relu(self.turn(x)))
        return logits

    def training_step(self, batch: list[Tensor], batch_idx: int) -> Tensor:
        """Cross entropy."""
        return functional.cross_entropy(self(batch[0]), batch[1])

    def configure_optimizers(self) -> torch.optim.Optimizer:
        """Plain SGD, with steps along the manifold."""
        return torch.optim.SGD(self.parameters(), lr=self.lr)


def distance(weight: Tensor) -> float:
    """``||W'W - I||`` (Frobenius)."""
    w = weight.detach().double()
    return float((w.T @ w - torch.eye(w.shape[1], dtype=w.dtype)).norm())


class Distance(Callback):
    """The largest distance of this rank's hidden layer after any step."""

    def __init__(self) -> None:
        self.largest = 0.0

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, *_: Any) -> None:
        """Measure."""
        self.largest = max(self.largest, distance(pl_module.get_parameter(LAYER)))


@dataclass(frozen=True)
class Outcome:
    """What came of one run, on one rank."""

    accuracy: float
    """Accuracy of the mean of all ranks, with its hidden layer brought back to the manifold if it is constrained."""
    rank_distance: float
    """The largest after any step."""
    mean_distance: float
    final_distance: float


def fit(constrained: bool, steps: int, workers: int, rank: int) -> Outcome:
    """Train this rank."""
    seed_everything(0, verbose=False)
    train, test = digits()
    data = TensorDataset(pixels(train.pictures), train.labels)
    parts = dirichlet(train.labels, workers, alpha=0.3, seed=0)
    sampler = PartitionSampler(parts[rank], length=len(data) // workers)
    watch, module = Distance(), Turned()
    trainer = Trainer(
        accelerator="cpu",
        devices=workers,
        strategy=ReplicaStrategy(plan=plan(constrained)),
        max_steps=steps,
        callbacks=[watch],
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
    )
    trainer.fit(module, DataLoader(data, batch_size=32, sampler=sampler, drop_last=True))
    mean = distance(module.turn.weight)  # after fit the module holds the mean of all ranks
    with torch.no_grad():
        if constrained:
            module.turn.weight.copy_(polar(module.turn.weight))
        right = module(pixels(test.pictures)).argmax(1) == test.labels
    return Outcome(float(right.float().mean()), watch.largest, mean, distance(module.turn.weight))


def compare(steps: int, workers: int) -> dict[str, Outcome]:
    """Both runs; the distance of the worst rank."""
    outcomes = {}
    for name, constrained in (("orthogonal", True), ("free", False)):
        ranks = on_ranks(partial(fit, constrained, steps, workers), workers)
        one, worst = ranks[0], max(r.rank_distance for r in ranks)
        outcomes[name] = Outcome(one.accuracy, worst, one.mean_distance, one.final_distance)
    return outcomes


def main(arguments: list[str] | None = None) -> dict[str, Outcome]:
    """Compare and print."""
    parser = argparse.ArgumentParser(
        prog="python -m recipes.papers.orthogonal", description=(__doc__ or "").split("\n")[0]
    )
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--workers", type=int, default=4, help="processes on the ring")
    given = parser.parse_args(arguments)
    outcomes = compare(given.steps, given.workers)
    print(f"{'hidden layer':<14}{'accuracy':>10}{'any rank':>12}{'mean':>12}{'final':>12}   ||W'W - I||")
    for name, o in outcomes.items():
        print(f"{name:<14}{o.accuracy:>10.3f}{o.rank_distance:>12.1e}{o.mean_distance:>12.1e}{o.final_distance:>12.1e}")
    return outcomes


if __name__ == "__main__":
    main()
