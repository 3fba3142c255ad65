"""Sharpness-aware minimization (SAM)."""

from __future__ import annotations

from collections.abc import Collection

import torch

from lightning_dopt._utils.checks import check_float
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction
from lightning_dopt.corrections.control_variate import zeros
from lightning_dopt.corrections.two_gradients import BoundExcursion


class SAM(Correction):
    """Sharpness-aware minimization: computes the gradient at ``x + rho g / ||g||``, with two passes per step on the same batch.

    With local steps and gossip this is DFedSAM; with several gossip exchanges (``combine=Repeated(Q)``) it is DFedSAM-MGS. The norm
    is computed over all parameters of the current optimizer. BatchNorm statistics are those of the first pass. It does not support
    gradient accumulation or manual optimization.

    Args:
        rho: Radius of the perturbation, at least 0; 0.01 to 0.1 is common.

    Raises:
        ValueError: ``rho < 0``; when training starts, manual optimization or accumulated gradients.

    Source: Foret et al., "Sharpness-Aware Minimization", arXiv 2010.01412; Shi et al., "Improving the Model Consistency
    of Decentralized Federated Learning" (DFedSAM), arXiv 2302.04083.
    """

    second_pass = True
    tolerates_loss = True

    def __init__(self, rho: float = 0.05) -> None:
        self.rho = check_float("SAM", "rho", rho, 0.0)

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        return _BoundSAM(self.rho, context)


class _BoundSAM(BoundExcursion):
    def __init__(self, rho: float, context: Context) -> None:
        self.rho, self.context = rho, context
        self.passes = 2 if rho > 0 else 1
        self.home = zeros(context.lanes) if rho > 0 else []

    def perturb(self, names: Collection[str]) -> None:
        super().perturb(names)
        params = [p for name in names if (p := self.context.parameters[name]).grad is not None]
        grads = [p.grad for p in params if p.grad is not None]
        if not grads:
            return
        norm = torch.linalg.vector_norm(torch.stack(torch._foreach_norm(grads)))
        scale = torch.where(torch.isfinite(norm), self.rho / (norm + 1e-12), torch.zeros_like(norm))
        for p, g in zip(params, grads, strict=True):
            p.add_(torch.nan_to_num(g) * scale)
