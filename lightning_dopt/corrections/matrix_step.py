"""Steps of matrices by nearly orthonormal directions: the last part of Dion."""

from __future__ import annotations

import math
from typing import Literal, get_args

import torch
from torch import Tensor

from lightning_dopt._utils.checks import check_choice
from lightning_dopt.corrections.base import BoundCorrection, Context, Correction
from lightning_dopt.flat.slots import Lane
from lightning_dopt.sync.what import matches

Scale = Literal["adamw", "spectral"]


class MatrixStep(Correction):
    """Steps matrices along the result ``D`` of the sync of gradients, scaled by their shape. Other parameters keep their optimizer.

    Args:
        match: Pattern on the names of the matrices, see :class:`~lightning_dopt.Parameters`. Vectors are never among them.
        scale: ``"adamw"`` gives ``D`` a root mean square of 0.2, that of typical steps of AdamW, so that its learning rate and
            weight decay fit. ``"spectral"`` multiplies it by ``sqrt(rows / columns)``, as published, for learning rates near 0.01.

    Raises:
        ValueError: an unknown scale; a plan without a sync of gradients, or with an outer optimizer.

    Source: Ahn et al., "Dion: Distributed Orthonormalized Updates", arXiv 2504.05295; ``"adamw"``: Liu et al., "Muon is Scalable
    for LLM Training", arXiv 2502.16982.
    """

    slots = frozenset({"gradients"})
    directs = True
    needs_gradients = False

    def __init__(self, match: str = "*", scale: Scale = "adamw") -> None:
        self.match = match
        check_choice("MatrixStep", "scale", scale, get_args(Scale))
        self.scale: Scale = scale

    def bind(self, context: Context) -> BoundCorrection:
        """See :meth:`Correction.bind`."""
        chosen = [name for name, p in context.parameters.items() if p.dim() > 1 and matches(name, self.match)]
        return _BoundMatrixStep(self.scale, chosen)


class _BoundMatrixStep(BoundCorrection):
    slots = frozenset({"gradients"})

    def __init__(self, scale: Scale, chosen: list[str]) -> None:
        self.scale, self.directions = scale, frozenset(chosen)

    def on_applied(self, slot: str, lane: Lane, sent: Tensor, new: Tensor, steps: int) -> None:
        matrices = [field.of(lane.live) for field in lane.fields if field.name in self.directions]
        if not matrices:
            return
        if self.scale == "spectral":
            torch._foreach_mul_(matrices, [math.sqrt(len(m) ** 2 / m.numel()) for m in matrices])
            return
        norms = torch.stack(torch._foreach_norm(matrices)).clamp_(min=1e-12)
        torch._foreach_div_(matrices, norms.unbind())
        torch._foreach_mul_(matrices, [0.2 * math.sqrt(m.numel()) for m in matrices])
