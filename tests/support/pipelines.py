"""Small networks for pipelines without a Trainer."""

from __future__ import annotations

from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt.strategies.pipeline.runtime import (
    Pipeline,
    SimulatedPipeline,
)


def net(modules: int = 8, seed: int = 0, dtype: torch.dtype = torch.float64) -> nn.Sequential:
    torch.manual_seed(seed)
    layers = [nn.Sequential(nn.Linear(5 if k == 0 else 6, 6), nn.Tanh()) for k in range(modules - 1)]
    return nn.Sequential(*layers, nn.Linear(6, 2)).to(dtype)


def data(n: int, seed: int = 1, dtype: torch.dtype = torch.float64) -> tuple[Tensor, Tensor]:
    g = torch.Generator().manual_seed(seed)
    return torch.randn(n, 5, generator=g, dtype=dtype), torch.randn(n, 2, generator=g, dtype=dtype)


def loss(y: Tensor, part: Any) -> Tensor:
    return nn.functional.mse_loss(y, part[1])


def train(pipeline: Pipeline | SimulatedPipeline, steps: int, dtype: torch.dtype, device: str = "cpu") -> list[float]:
    optimizer = torch.optim.SGD(pipeline.parameters(), lr=0.1, momentum=0.5)
    losses = []
    for t in range(steps):
        optimizer.zero_grad()
        batch = tuple(x.to(device) for x in data(11, seed=t // 2, dtype=dtype))
        losses.append(float(pipeline.step(batch, fresh=t % 2 == 0)))
        losses.append(float(pipeline.clip_grad_norm_(0.05)))
        optimizer.step()
    return losses
