"""Fits with differential privacy."""

from __future__ import annotations

import math
from typing import Any

from torch import Tensor, nn
from torch.utils.data import DataLoader

from lightning_dopt.callbacks import DifferentialPrivacy
from lightning_dopt.data import PoissonSampler
from lightning_dopt.privacy.budget import Budget
from tests.support.trainer_tools import Regressor, Trace, regression, trainer

OFF = {"noise_multiplier": 0.0, "max_grad_norm": math.inf, "delta": 1e-3}


def run(
    private: DifferentialPrivacy | None, module: Any = None, data: Any = None, strategy: Any = "auto", **options: Any
) -> tuple[Tensor, Any]:
    """Weights after each step, and the trainer."""
    trace = Trace()
    callbacks = [*([private] if private else []), trace, *options.pop("savers", [])]
    ckpt = options.pop("ckpt", None)
    options = {"max_steps": 6} | options
    fitted = trainer(strategy, options.pop("devices", 1), callbacks=callbacks, **options)
    fitted.fit(module or Regressor(), data or regression(), ckpt_path=ckpt)
    return trace.stacked(), fitted


class Still(Regressor):
    """No gradient, 10,000 parameters."""

    def __init__(self) -> None:
        super().__init__(lambda: nn.Linear(4, 2000))

    def training_step(self, batch: Any, batch_idx: int) -> Tensor:
        return 0.0 * super().training_step(batch, batch_idx)


def spent(noise: float, rate: float, steps: int, delta: float = 1e-5) -> float:
    budget = Budget(delta)
    budget.spend(noise, rate, steps)
    return budget.epsilon()


def poisson(samples: int = 64, batch: int = 32, seed: int = 0) -> DataLoader:
    data = regression(samples).dataset
    return DataLoader(data, batch_size=batch, sampler=PoissonSampler(range(samples), batch, seed))
