"""The paper's larger experiment: ResNet-18 on CIFAR-10. Its learning rate and batch size are unknown to us."""

from __future__ import annotations

from pathlib import Path

import torch
from torch import Tensor
from torch.func import functional_call
from torch.nn import functional

from lightning_dopt import Plan, Simulation
from lightning_dopt.errors import RefusalError

from ...vision import files

_BATCH = 32
_LR = 0.02


class Cifar:
    """Gives each simulated rank a part of the images in proportion to its weight.

    Raises:
        ValueError: ``root`` does not have the data set.
    """

    def __init__(self, root: Path, n: int, seeds: int, steps: int, device: str) -> None:
        found = files.find("cifar10", root)
        if found is None:
            raise RefusalError(f"--root {root}: has no CIFAR-10; unpack cifar-10-python.tar.gz there")
        self.data, _ = files.load("cifar10", found)
        self.n, self.seeds, self.steps, self.device = n, seeds, steps, device

    def losses(self, plan: Plan, shares: Tensor) -> Tensor:
        """Return the weighted training loss in each step, averaged over the seeds."""
        return torch.stack([self.train(plan, shares, seed) for seed in range(self.seeds)]).mean(0)

    def train(self, plan: Plan, shares: Tensor, seed: int, lr: float = _LR) -> Tensor:
        """Return the weighted training loss in each step of one run."""
        from torchvision.models import resnet18

        torch.manual_seed(seed)
        model = resnet18(num_classes=10).to(self.device)
        images, labels = self.data
        parts = torch.randperm(len(labels)).tensor_split((shares.cumsum(0)[:-1] * len(labels)).long())
        losses = torch.zeros(self.steps, dtype=torch.float64)

        def start(rank: int) -> dict[str, Tensor]:
            return {name: p.detach().clone() for name, p in model.named_parameters()}

        def backward(rank: int, parameters: dict[str, Tensor], step: int) -> None:
            rows = parts[rank][torch.randint(len(parts[rank]), (_BATCH,))]
            logits = functional_call(model, parameters, (images[rows].to(self.device) / 255 - 0.5,))
            loss = functional.cross_entropy(logits, labels[rows].to(self.device))
            loss.backward()
            losses[step - 1] += shares[rank] * loss.item()

        Simulation(plan, self.n, start, backward, lambda own: torch.optim.SGD(own, lr=lr)).run(self.steps)
        return losses
