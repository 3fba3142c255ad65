"""``dopt recipes run tuning/teleports``: teleportation during training, and towards more or less curvature.

Zhao et al., "Improving Convergence and Generalization Using Parameter Symmetries", arXiv 2305.13404; digits stand in for MNIST.
The authors' code starts a new optimizer after each move, so one control does only that. For curvature it moves along one random
direction at a time; here all of ``g`` ascends on the mean curvature of four directions.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, leaky_relu

from lightning_dopt.callbacks import Teleport
from lightning_dopt.contrib.measures.teleport import Weights
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import Callback, LightningModule, Trainer
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.tools import check_choice, check_int

from ..digits import CLASSES, PIXELS, Classifier, Digits, digits, mlp
from ..experiment import Row, command, fit

Objective = Literal["gradient", "more curvature", "less curvature"]
POWERS = {"momentum_buffer": 1, "exp_avg": 1, "exp_avg_sq": 2, "max_exp_avg_sq": 2, "sum": 2}
"""The power of the gradient in each state of SGD, Adam and Adagrad."""


def moved(u: Tensor, v: Tensor, x: Tensor, log: Tensor, slope: float) -> tuple[Tensor, Tensor]:
    """Return ``U g^-1`` for ``g = exp(log)``, and the ``V`` with which ``leaky_relu(V x)`` is ``g`` times what it was."""
    hidden = torch.linalg.matrix_exp(log) @ leaky_relu(v @ x, slope)
    return u @ torch.linalg.matrix_exp(-log), v + (leaky_relu(hidden, 1 / slope) - v @ x) @ torch.linalg.pinv(x)


def curvature(u: Tensor, v: Tensor, x: Tensor, direction: Tensor, slope: float) -> Tensor:
    """Return the curvature at ``t = 0`` of the curve ``moved(u, v, x, t direction)``, along which the loss is constant."""
    z, solve = v @ x, torch.linalg.pinv(x)
    slopes = torch.where(z > 0, 1.0, z.new_tensor(slope))

    def derivative(power: Tensor, sign: int) -> Tensor:
        return torch.cat([(sign * u @ power).flatten(), (power @ (z * slopes) / slopes @ solve).flatten()])

    first, second = derivative(direction, -1), derivative(direction @ direction, 1)
    normal = second - first * (first @ second) / (first @ first)
    found: Tensor = normal.norm() / (first @ first)
    return found


class Teleports(Teleport):
    """:class:`~lightning_dopt.callbacks.Teleport` before any steps, with the optimizer's state, and for curvature.

    With ``"scaling"`` each weight is multiplied by a factor, and its gradient divided by it. The optimizer's state becomes what
    those gradients would have left. ``"linear"`` has no such map, and resets the state.

    Args:
        at: Optimizer steps after which to move; 0 is before the first.
        objective: What the ascent raises. Curvature needs ``group="linear"``.
        group: See ``Teleport``, as for the others.
        steps: Number of steps of the ascent.
        lr: Learning rate of the ascent.

    Raises:
        ValueError: as ``Teleport``; later steps under a ``ReplicaStrategy``; with ``"scaling"``, a state outside :data:`POWERS`.
    """

    def __init__(
        self,
        at: Sequence[int] = (0,),
        objective: Objective = "gradient",
        group: Literal["scaling", "linear"] = "scaling",
        steps: int = 10,
        lr: float = 0.1,
    ) -> None:
        super().__init__(group, steps, lr)
        self.at = {check_int("Teleports", "at", step, 0) for step in at}
        self.objective = check_choice(
            "Teleports", "objective", objective, ("gradient", "more curvature", "less curvature")
        )
        if objective != "gradient" and group != "linear":
            raise RefusalError(f"Teleports(objective={objective!r}): needs group='linear'")
        self._left: set[int] = set()

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse replicas: they differ after the first step, and their anchors and memories would not move."""
        super().setup(trainer, pl_module, stage)
        if stage == "fit" and self.at - {0} and isinstance(trainer.strategy, ReplicaStrategy):
            raise RefusalError(f"Teleports(at={sorted(self.at)}): moves after the first step need 'ddp' or one device")

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Note the moves to come. A checkpoint of a step is from before its move."""
        self._left = set(self.at)

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Move on the first batch of a chosen step."""
        if trainer.global_step not in self._left:
            return
        self._left.remove(trainer.global_step)
        self._due = True
        before: dict[Tensor, Tensor] = {p: p.detach().clone() for p in pl_module.parameters()}
        super().on_train_batch_start(trainer, pl_module, batch, batch_idx)
        for optimizer in trainer.optimizers:
            if self.group == "linear":
                optimizer.state.clear()
            for p, state in optimizer.state.items():
                _rescale(state, torch.where(before[p] == 0, 1.0, p.detach() / before[p]))

    def _ascend(self, evaluate: Any, weights: Weights, first: str, second: str, slope: float) -> Weights:
        if self.objective == "gradient":
            return super()._ascend(evaluate, weights, first, second, slope)
        weight, bias, outer = f"{first}.weight", f"{first}.bias", f"{second}.weight"
        u, v, x = weights[outer].double(), weights[weight].double(), evaluate.inputs(weights, first).double().T
        if bias in weights:
            v, x = torch.cat([v, weights[bias][:, None]], 1), torch.cat([x, torch.ones_like(x[:1])])
        directions = torch.rand(4, len(v), len(v), generator=torch.Generator().manual_seed(0)).to(v)
        sign = 1 if self.objective == "more curvature" else -1
        log, tried = v.new_zeros(len(v), len(v)), []
        for _ in range(self.steps + 1):
            log = log.detach().requires_grad_()
            pair = moved(u, v, x, log, slope)
            score = sign * torch.stack([curvature(*pair, x, each, slope) for each in directions]).mean()
            tried.append((score.item(), pair))
            (ascent,) = torch.autograd.grad(score, log)
            log = log + self.lr * ascent / torch.linalg.matrix_norm(ascent, 2).clamp(min=1e-300)
        u, v = max(tried, key=lambda each: each[0])[1]
        found = {weight: v[:, : weights[weight].shape[1]], bias: v[:, -1], outer: u}
        return {name: value.detach().to(weights[name]) for name, value in found.items() if name in weights}


def _rescale(state: dict[str, Any], factor: Tensor) -> None:
    for name, value in state.items():
        if name in POWERS and value is not None:
            value.div_(factor ** POWERS[name])
        elif name not in (*POWERS, "step"):
            raise RefusalError(f"Teleports: cannot move the optimizer's state {name!r}; use SGD, Adam or Adagrad")


class _Restart(Callback):
    """The control: resets the optimizer's state after the same steps, without a move."""

    def __init__(self, at: Sequence[int]) -> None:
        self.at = at

    def on_train_batch_start(self, trainer: Trainer, *_: Any) -> None:
        if trainer.global_step in self.at:
            trainer.optimizers[0].state.clear()


def compare(
    seed: int, steps: int = 120, at: tuple[int, ...] = (20,), rates: tuple[float, ...] = (0.01, 0.02, 0.04)
) -> list[Row]:
    """Train with Adam from the same weights. Each method has the learning rate with its lowest training loss.

    Args:
        seed: Seed of weights and batches.
        steps: Optimizer steps, with 16 images each.
        at: The steps after which to move.
        rates: Learning rates.
    """

    def losses(callbacks: list[Callback], lr: float) -> tuple[float, float, float]:
        torch.manual_seed(seed)
        module = Classifier(mlp(PIXELS, 32, 32, CLASSES, activation=lambda: nn.LeakyReLU(0.1)), lr)
        fit(module, Digits(16), steps, callbacks=list(callbacks))
        train, test = (cross_entropy(module(x), y).item() for x, y in (digits(), digits("test")))
        return train, test, lr

    methods: dict[str, list[Callback]] = {
        "none": [],
        "none, new optimizer": [_Restart(at)],
        "gradient, by scaling": [Teleports(at)],
        "gradient, linear": [Teleports(at, "gradient", "linear", lr=0.01)],
        "more curvature": [Teleports(at, "more curvature", "linear", lr=0.01)],
        "less curvature": [Teleports(at, "less curvature", "linear", lr=0.01)],
    }
    rows: list[Row] = []
    for name, callbacks in methods.items():
        train, test, lr = min(losses(callbacks, lr) for lr in rates)
        rows.append({"teleportation": name, "lr": f"{lr:g}", "training loss": train, "test loss": test})
    return rows


if __name__ == "__main__":
    command(compare)
