"""Binary networks: one bit per weight or activation, trained with the rectified straight-through estimator (ReSTE)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from fnmatch import fnmatchcase

import torch
from torch import Tensor, nn
from torch.nn.utils import parametrize

from lightning_dopt._utils.checks import check_float
from lightning_dopt.errors import RefusalError

__all__ = ["ReSTE", "anneal", "binarize", "reste"]

_LINEAR_BELOW, _FLAT_ABOVE = 0.1, 1.5
_LAYERS = (nn.Linear, nn.Conv1d, nn.Conv2d, nn.Conv3d)


def reste(x: Tensor, power: float = 3.0) -> Tensor:
    """Return the signs of ``x``, with the derivative of ``sign(x) |x|^(1 / power)``.

    Up to ``|x| = 0.1`` the derivative is the slope of the secant through zero, and above 1.5 it is zero. The sign of zero is +1,
    so that one bit holds each result. NaN stays NaN.

    Args:
        x: Any shape.
        power: At least 1, which is the clipped straight-through estimator. Higher powers follow the sign more closely, and their
            gradients vary more.

    Source: Wu et al., "Estimator Meets Equilibrium Perspective: A Rectified Straight Through Estimator for Binary Neural Networks
    Training", ICCV 2023.
    """
    root = 1.0 / check_float("reste", "power", power, 1.0)
    value = x.detach()
    size = value.abs()
    slope = torch.where(size > _LINEAR_BELOW, root * size.pow(root - 1.0), _LINEAR_BELOW ** (root - 1.0))
    signs = torch.ones_like(value).masked_fill(value < 0, -1.0)
    return signs + ((x - value) * slope).masked_fill(size > _FLAT_ABOVE, 0.0)


class ReSTE(nn.Module):
    """:func:`reste` as an activation, or as a parametrization of weights.

    Args:
        power: See :func:`reste`; :func:`anneal` changes it.
        scaled: Multiply the signs by the mean magnitude of the whole tensor, as for weights.
    """

    def __init__(self, power: float = 3.0, scaled: bool = False) -> None:
        super().__init__()
        self.power = check_float("ReSTE", "power", power, 1.0)
        self.scaled = scaled

    def forward(self, x: Tensor) -> Tensor:
        """Return the signs."""
        signs = reste(x, self.power)
        return signs * x.abs().mean() if self.scaled else signs


def binarize(model: nn.Module, layers: str | Sequence[str] | None = None, power: float = 3.0) -> list[str]:
    """Make linear layers and convolutions compute with the signs of their weights, times one scale per layer.

    Call it in the module's ``__init__``. The real-valued weights stay the parameters, so optimizers, messages and checkpoints
    keep their size. For binary activations put :class:`ReSTE` in the place of the activation function. Torch cannot pickle
    parametrized layers, which ``start_method="spawn"`` needs.

    Args:
        model: Changed in place.
        layers: Patterns of module names, such as ``"blocks.*"``; by default all but the first and the last, as in the paper.
        power: See :func:`reste`.

    Returns:
        The names of the binary layers.

    Raises:
        ValueError: no layer is selected, a pattern matches none, or a selected layer is binary already.
    """
    known = {name: layer for name, layer in model.named_modules() if isinstance(layer, _LAYERS)}
    patterns = [layers] if isinstance(layers, str) else list(layers or ())
    chosen = [name for name in known if any(fnmatchcase(name, pattern) for pattern in patterns)]
    if layers is None:
        chosen = list(known)[1:-1]
    if not chosen or not all(any(fnmatchcase(name, pattern) for name in known) for pattern in patterns):
        raise RefusalError(f"binarize(layers={layers!r}): must select among the linear layers {list(known)[:8]}")
    for name in chosen:
        if any(isinstance(part, ReSTE) for part in known[name].modules()):
            raise RefusalError(f"binarize(layers={layers!r}): {name!r} is binary already")
    for name in chosen:
        parametrize.register_parametrization(known[name], "weight", ReSTE(power, scaled=True))
    return chosen


def anneal(model: nn.Module, progress: float, power: float = 3.0) -> float:
    """Raise the power of every :class:`ReSTE` in a model from 1 along a quarter cosine, and return its present value.

    Args:
        model: Changed in place.
        progress: The finished share of training, in [0, 1].
        power: The power at the end.
    """
    rise = 1.0 - math.cos(0.5 * math.pi * check_float("anneal", "progress", progress, 0.0, 1.0))
    present = 1.0 + rise * (check_float("anneal", "power", power, 1.0) - 1.0)
    for part in model.modules():
        if isinstance(part, ReSTE):
            part.power = present
    return present
