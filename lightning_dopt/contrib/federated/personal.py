"""APFL's model of each client: a mixture of a shared and a personal model."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

import torch
from torch import Tensor, nn
from torch.func import functional_call

from lightning_dopt._utils.checks import check_float
from lightning_dopt.errors import RefusalError


class Personal(nn.Module):
    """Mixture of a model shared by all ranks (``shared``, ``w``) and a personal model of this rank (``personal``, ``v``).

    The forward pass uses ``u = alpha v + (1 - alpha) w``. Train on :meth:`loss`, the sum of the loss of ``w`` and the loss of
    ``u`` with ``w`` fixed: one backward pass gives the gradient ``grad f(w)`` for ``w`` and ``alpha grad f(u)`` for ``v``. With
    ``plans.apfl()`` only the shared model is averaged; the personal model and ``alpha`` are never sent.

    Args:
        model: The shared model; a copy of it becomes the personal model.
        alpha: Weight of the personal model, in [0, 1].
        learn: Train ``alpha`` as a parameter. Its gradient is ``<grad f(u), v - w> + 0.02 alpha``, and each forward pass clamps it
            to [0, 1]. (The paper's code updates it once per round.)

    Raises:
        ValueError: ``alpha`` outside [0, 1], or submodules of ``model`` named ``shared`` or ``personal``, which would match the
            plan's pattern.

    Source: Deng, Kamani, Mahdavi, "Adaptive Personalized Federated Learning", arXiv 2003.13461.
    """

    alpha: Tensor

    def __init__(self, model: nn.Module, alpha: float = 0.5, learn: bool = True) -> None:
        super().__init__()
        start = torch.tensor(check_float("Personal", "alpha", alpha, 0.0, 1.0))
        if any({"shared", "personal"} & set(name.split(".")) for name, _ in model.named_modules()):
            raise RefusalError("Personal(model=...): must have no submodule named 'shared' or 'personal'")
        self.shared, self.personal = model, deepcopy(model)
        if learn:
            self.alpha = nn.Parameter(start)
        else:
            self.register_buffer("alpha", start)

    def forward(self, *args: Any) -> Any:
        """Return the prediction of the mixture."""
        with torch.no_grad():
            self.alpha.clamp_(0.0, 1.0)
        shared = dict(self.shared.named_parameters())
        mixed = {
            name: self.alpha * v + (1.0 - self.alpha) * shared[name].detach()
            for name, v in self.personal.named_parameters()
        }
        return functional_call(self.personal, mixed, args)

    def loss(self, of: Callable[[Callable[..., Any]], Tensor]) -> Tensor:
        """Return the training loss. ``of`` computes the loss of a given model, for example ``lambda net: mse(net(x), y)``."""
        total = of(self.shared) + of(self.forward)
        return total + 0.01 * self.alpha.square() if isinstance(self.alpha, nn.Parameter) else total
