"""CoLA and SLTrain: low rank with a non-linearity between the factors, and low rank plus a sparse matrix."""

# TorchScript cannot parse a comment that ignores two kinds of error.
# mypy: disable-error-code="no-untyped-call"
from __future__ import annotations

import math
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

from lightning_dopt._utils.checks import check_choice, check_flag, check_float
from lightning_dopt.lowrank.lost_writes import watched
from lightning_dopt.lowrank.method import Factors, Method, best_factors

_ACTIVATIONS = ("silu", "gelu", "relu")


class CoLA(Method):
    """Low-rank activations: ``y = B s(A x) + bias`` with a non-linearity ``s`` in every layer.

    The non-linearities of the model stay, too.

    Args:
        activation: ``s``: ``"silu"``, ``"gelu"`` or ``"relu"``.
        first_dense: Whether to leave the first block dense.

    Raises:
        ValueError: an argument out of range.

    Source: Liu et al., "CoLA: Compute-Efficient Pre-Training of LLMs via Low-Rank Activation", arXiv 2502.10940.
    """

    equals_matrix = False
    plain_elsewhere = True

    def __init__(self, activation: Literal["silu", "gelu", "relu"] = "silu", first_dense: bool = False) -> None:
        check_choice("CoLA", "activation", activation, _ACTIVATIONS)
        self.activation = activation
        self.first_dense = check_flag("CoLA", "first_dense", first_dense)

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """See :meth:`Method.layer`."""
        return linear if first and self.first_dense else CoLALinear(linear, rank, self.activation)


class CoLALinear(Factors):
    """``y = b s(a x) + bias``."""

    def __init__(self, linear: nn.Linear, rank: int, activation: str) -> None:
        super().__init__(linear, rank)
        self.activation = activation

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        return functional.linear(getattr(functional, self.activation)(functional.linear(x, self.a)), self.b, self.bias)


class SLTrain(Method):
    """Sparse plus low rank: ``W = (alpha / rank) B A + S``; ``S`` is zero outside of a fixed random support.

    ``W`` is computed for every use and again in the backward pass, so only the factors, the values and the support are stored.
    ``A`` is initialized like a linear layer (uniform), ``B`` with zeros, the values uniformly in ``+-1 / sqrt(in)``.

    Args:
        density: Fraction of the elements in the support, in (0, 1).
        alpha: Scale of the low-rank part, times the rank.
        first_dense: Whether to leave the first block dense.

    Raises:
        ValueError: an argument out of range.

    Source: Han et al., "SLTrain: a sparse plus low-rank approach for parameter and memory efficient pretraining",
    arXiv 2406.02214; initial values as in its published code.
    """

    plain_elsewhere = True

    def __init__(self, density: float = 0.03, alpha: float = 32.0, first_dense: bool = False) -> None:
        self.density = check_float("SLTrain", "density", density, 0.0, 1.0, open_low=True, open_high=True)
        self.alpha = check_float("SLTrain", "alpha", alpha, 0.0, open_low=True)
        self.first_dense = check_flag("SLTrain", "first_dense", first_dense)

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """See :meth:`Method.layer`."""
        if first and self.first_dense:
            return linear
        return SparseLinear(linear, rank, _support(linear, self.density), self.alpha / rank)

    def cost(self, linear: nn.Linear, rank: int, first: bool) -> int:
        """See :meth:`Method.cost`."""
        sparse = 0 if first and self.first_dense else _support(linear, self.density)
        return super().cost(linear, rank, first) + sparse


def _support(linear: nn.Linear, density: float) -> int:
    return max(1, int(density * linear.weight.numel()))


class SparseLinear(Factors):
    """``y = (scale b a + S) x + bias``; ``values`` are the elements of ``S`` at the flat positions ``support``."""

    def __init__(self, linear: nn.Linear, rank: int, count: int, scale: float) -> None:
        super().__init__(linear, rank)
        self.scale = scale
        self.values = nn.Parameter(linear.weight.new_empty(count))
        self.support: Tensor  # TorchScript cannot read this in the class
        self.register_buffer("support", linear.weight.new_empty(count, dtype=torch.int64))
        self._draw_sparse()

    def _draw_sparse(self) -> None:
        nn.init.kaiming_uniform_(self.a, a=math.sqrt(5))
        nn.init.zeros_(self.b)
        bound = 0.0 if self.starts_at_zero else 1 / math.sqrt(self.in_features)
        nn.init.uniform_(self.values, -bound, bound)
        order = torch.randperm(self.in_features * self.out_features, device=self.support.device)
        self.support.copy_(order[: len(self.support)].sort().values)

    def reset_parameters(self) -> None:
        """See :meth:`Factors.reset_parameters`."""
        super().reset_parameters()
        self._draw_sparse()

    @torch.no_grad()
    def approximate(self, weight: Tensor) -> None:
        """Take the best factors of a matrix, and on the support what they leave of it."""
        b, a = best_factors(weight / self.scale, self.rank)
        self.a.copy_(a)
        self.b.copy_(b)
        self.values.copy_((weight - self.scale * (b @ a)).flatten()[self.support])

    @property
    def weight(self) -> Tensor:
        """``W``."""
        weight = whole_matrix(self.a, self.b, self.values, self.support, self.scale).to(self.a.dtype)
        return watched(weight.T if self.transposed else weight, self.a)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        if torch.jit.is_scripting() or torch.jit.is_tracing():  # type: ignore[attr-defined]
            return functional.linear(x, whole_matrix(self.a, self.b, self.values, self.support, self.scale), self.bias)
        y = self._without_storing_matrix(x)
        return y if self.bias is None else y + self.bias.to(y.dtype)

    @torch.jit.unused
    def _without_storing_matrix(self, x: Tensor) -> Tensor:
        """Return ``W x``. The backward pass computes ``W`` again."""
        parts = (self.a, self.b, self.values, self.support, self.scale)
        return checkpoint(_times_matrix, x, *parts, use_reentrant=False, preserve_rng_state=False)


def whole_matrix(a: Tensor, b: Tensor, values: Tensor, support: Tensor, scale: float) -> Tensor:
    """Return ``scale b a + S``."""
    weight = (b * scale) @ a
    weight.view(-1).index_add_(0, support, values.to(weight.dtype))
    return weight


def _times_matrix(x: Tensor, *parts: Any) -> Tensor:
    return functional.linear(x, whole_matrix(*parts))
