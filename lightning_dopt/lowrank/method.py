"""Interface of low-rank methods: which module replaces a linear layer, and how many parameters it has."""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from lightning_dopt._utils.checks import check_flag
from lightning_dopt._utils.part import Part
from lightning_dopt.lowrank.lost_writes import watched
from lightning_dopt.lowrank.matrices import Matrix
from lightning_dopt.lowrank.ranks import TargetLayer

RECORD = "_low_rank_conversion"
"""The attribute of a converted stack that says how it was converted."""


class Method(Part):
    """Replaces the linear layers of a model. Plain data, like the components of plans.

    Attributes:
        first_dense: Whether the layers of the first block stay dense.
        equals_matrix: Whether a layer multiplies by one matrix, which is its ``weight``.
        keeps_weights: Whether the converted model computes what the dense one did.
        links_blocks: Whether a layer needs the same layer of the block before it.
        plain_elsewhere: Whether matrices that it cannot serve get plain factors; otherwise they stay dense.
    """

    first_dense: bool = False
    equals_matrix = True
    keeps_weights = False
    links_blocks = False
    plain_elsewhere = False

    def serves(self, matrix: Matrix) -> bool:
        """Return whether the method has a layer for a matrix."""
        return matrix.is_linear

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """Create the module that replaces a layer, on the device and in the dtype of ``linear.weight``.

        Args:
            linear: The layer to replace. Only its shapes and its bias are used, unless the method says otherwise.
            rank: From 1 to the smaller dimension of the layer; ignored for a dense first block.
            name: Name of the layer within its block, the same for all blocks.
            first: Whether the block is the first.
        """
        raise NotImplementedError

    def cost(self, linear: nn.Linear, rank: int, first: bool) -> int:
        """Number of parameters of :meth:`layer`, trainable or not."""
        weight = linear.weight.numel() if first and self.first_dense else rank * sum(linear.weight.shape)
        return weight + (0 if linear.bias is None else linear.out_features)

    def install(self, model: nn.Module, layers: Sequence[TargetLayer], ranks: Sequence[int]) -> None:
        """Replace every layer by the module of :meth:`layer`.

        Args:
            model: The whole model.
            layers: The layers, block by block.
            ranks: Their ranks; ignored for a dense first block.
        """
        for layer, rank in zip(layers, ranks, strict=True):
            replace_layer(model, layer.path, self.layer(layer.linear, rank, layer.name, layer.block == 0))

    def stack(self, blocks: Sequence[nn.Module], names: Sequence[str]) -> list[nn.Module]:
        """Return the blocks for the stack, after their layers ``names`` were replaced."""
        return list(blocks)


def replace_layer(model: nn.Module, path: str, layer: nn.Module) -> None:
    """Put a module in the place of another."""
    parent, _, child = path.rpartition(".")
    setattr(model.get_submodule(parent), child, layer)


def best_factors(weight: Tensor, rank: int) -> tuple[Tensor, Tensor]:
    """Return ``b`` and ``a`` of equal norms, with the product that is nearest to a matrix, or to each of a stack."""
    wide = weight.detach().to(torch.promote_types(weight.dtype, torch.float32))
    left, values, right = torch.linalg.svd(wide, full_matrices=False)
    roots = values[..., :rank].sqrt()
    # A direction that is zero in both factors would never get a gradient.
    return left[..., :rank] * roots[..., None, :], right[..., :rank, :] * roots.where(roots > 0, 1.0)[..., None]


class Factors(nn.Module):
    """Two thin matrices ``a`` of shape (rank, in) and ``b`` of shape (out, rank), and the bias of the layer they replace.

    Both are normal with variance ``1 / (sqrt(rank) sqrt(in + out))``, so entries of ``b a`` have variance
    ``1 / (in + out)``, which equals that of Glorot's initialization of a dense matrix up to a factor of two.
    If the weight was zero, ``b`` starts at zero.

    Source of the initialization: the published code of CoLA (Liu et al., arXiv 2502.10940).
    """

    __constants__ = ("transposed",)  # for TorchScript
    transposed = False
    """Whether the replaced layer had the transpose as its ``weight``."""
    starts_at_zero = False

    def __init__(self, linear: nn.Linear, rank: int) -> None:
        super().__init__()
        self.in_features, self.out_features, self.rank = linear.in_features, linear.out_features, rank
        like = linear.weight
        self.starts_at_zero = not like.is_meta and not like.any()
        self.a = nn.Parameter(torch.empty(rank, self.in_features, device=like.device, dtype=like.dtype))
        self.b = nn.Parameter(torch.empty(self.out_features, rank, device=like.device, dtype=like.dtype))
        self.bias = linear.bias
        self._draw()

    def _draw(self) -> None:
        std = (math.sqrt(self.rank) * math.sqrt(self.in_features + self.out_features)) ** -0.5
        nn.init.normal_(self.a, std=std)
        nn.init.normal_(self.b, std=0.0 if self.starts_at_zero else std)

    def reset_parameters(self) -> None:
        """Initialize all tensors, as after ``to_empty``."""
        self._draw()
        if self.bias is not None:
            nn.init.zeros_(self.bias)

    def __getattr__(self, name: str) -> Any:
        if name == "weight":
            raise AttributeError(
                f"{self} equals no matrix, so it has no weight; leave it out of targets, or use method='factored'"
            )
        return super().__getattr__(name)

    def extra_repr(self) -> str:
        """Shape and rank."""
        return f"{self.in_features}, {self.out_features}, rank={self.rank}, bias={self.bias is not None}"


class FactoredLinear(Factors):
    """``y = b (a x) + bias``."""

    @property
    def weight(self) -> Tensor:
        """The product of the factors, for models that read it instead of calling the layer."""
        weight = (self.b @ self.a).to(self.a.dtype)
        return watched(weight.T if self.transposed else weight, self.a)

    @torch.no_grad()
    def approximate(self, weight: Tensor) -> None:
        """Become the best approximation of a matrix."""
        b, a = best_factors(weight, self.rank)
        self.a.copy_(a)
        self.b.copy_(b)

    def forward(self, x: Tensor) -> Tensor:
        """Map (..., in) to (..., out)."""
        return nn.functional.linear(nn.functional.linear(x, self.a), self.b, self.bias)


class Factored(Method):
    """Plain low rank: every weight is a product of two thin matrices, ``W = B A``.

    Args:
        first_dense: Whether to leave the first block dense, as CR-Net does.

    Raises:
        ValueError: ``first_dense`` is not a bool.
    """

    plain_elsewhere = True

    def __init__(self, first_dense: bool = False) -> None:
        self.first_dense = check_flag("Factored", "first_dense", first_dense)

    def layer(self, linear: nn.Linear, rank: int, name: str, first: bool) -> nn.Module:
        """See :meth:`Method.layer`."""
        return linear if first and self.first_dense else FactoredLinear(linear, rank)
