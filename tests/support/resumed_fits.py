"""Fits that are interrupted and resumed."""

from __future__ import annotations

from typing import Any

import torch
from lightning.pytorch.callbacks import ModelCheckpoint
from torch import Tensor, nn

from lightning_dopt import (
    Plan,
    QuasiGlobalMomentum,
    ReplicaStrategy,
)
from tests.support.trainer_tools import Regressor, Trace, adam, flat, regression, trainer

STEPS = 8  # two epochs of four batches


def noisy_net() -> nn.Module:
    return nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Tanh(), nn.Dropout(0.3), nn.Linear(8, 1))


def heavy_ball(parameters: Any) -> torch.optim.Optimizer:
    return torch.optim.SGD(parameters, lr=0.02, momentum=0.9)


def make(plan: Plan, callbacks: list[Any], **options: Any) -> tuple[Any, Any]:
    rebuilt = any(isinstance(correction, QuasiGlobalMomentum) for correction in plan.corrections)
    module = Regressor(noisy_net, heavy_ball if rebuilt else adam, decay=0.9)
    options = {"max_steps": STEPS, "max_epochs": -1, "gradient_clip_val": 0.5} | options
    return trainer(ReplicaStrategy(plan=plan), callbacks=callbacks, **options), module


def run(plan: Plan, path: Any = None, folder: Any = None, more: Any = (), **options: Any) -> tuple[Trace, Tensor, Any]:
    """One fit; returns the trace, the weights at the end and the trainer."""
    torch.manual_seed(3)
    trace = Trace()
    callbacks: list[Any] = [trace, *more]
    if folder is not None:
        callbacks.append(ModelCheckpoint(folder, "{step}", every_n_train_steps=1, save_top_k=-1))
    fitter, module = make(plan, callbacks, **options)
    fitter.fit(module, regression(shuffle=True), regression(8, seed=5), ckpt_path=path)
    return trace, flat(module), fitter


def same_from(full: Trace, rest: Trace, step: int, last: int = STEPS) -> None:
    assert list(rest.rows) == list(range(step + 1, last + 1))
    for k, row in rest.rows.items():
        assert torch.equal(row, full.rows[k]), f"step {k} differs by {(row - full.rows[k]).abs().max():.2e}"
