"""Base of the optimizers in this package: one step updates each tensor that has a gradient."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer


@torch.enable_grad()
def loss_of(closure: Callable[[], float] | None) -> float | None:
    """Call the closure of a step, if there is one. It runs backward, so it needs gradients, which ``step`` has turned off."""
    return None if closure is None else closure()


class PerTensor(Optimizer):
    """A ``torch.optim.Optimizer`` with one update rule per tensor; tensors without a gradient do not change."""

    @torch.no_grad()
    def step(self, closure: Callable[[], float] | None = None) -> float | None:  # type: ignore[override]
        """Take one step; a ``closure`` is called first, with gradients enabled."""
        loss = loss_of(closure)
        for group in self.param_groups:
            for p in group["params"]:
                if p.grad is not None:
                    self._step(p, p.grad, group)
        return loss

    @abstractmethod
    def _step(self, p: Tensor, grad: Tensor, group: dict[str, Any]) -> None:
        """Update ``p`` in place with the options of its group; its state is ``self.state[p]``."""
