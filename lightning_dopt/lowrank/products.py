"""Plain factors for a weight in a layer that cannot be replaced: a convolution, experts, or a subclass of ``nn.Linear``.

The layer keeps its class as a base. It gets the child ``<name>_factors``, and ``<name>`` becomes their product.
"""

from __future__ import annotations

import functools
import math
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from lightning_dopt.lowrank import _private
from lightning_dopt.lowrank.lost_writes import watched
from lightning_dopt.lowrank.matrices import CONVOLUTIONS, Matrix
from lightning_dopt.lowrank.method import best_factors

_CONVOLVE: dict[int, Any] = {3: functional.conv1d, 4: functional.conv2d, 5: functional.conv3d}


class WeightFactors(nn.Module):
    """``a`` of shape (rank, in) and ``b`` of shape (out, rank), or one of each for every expert.

    Their product starts at the scale of the weight, on which a network without residuals depends.
    """

    def __init__(self, matrix: Matrix, rank: int) -> None:
        super().__init__()
        weight = matrix.weight.detach()
        outputs, inputs = matrix.shape
        self.shape = tuple(weight.shape)
        self.rank = rank
        self.scale = (inputs + outputs) ** -0.5
        if not weight.is_meta and math.isfinite(scale := float(weight.std())):
            self.scale = scale
        experts = () if isinstance(matrix.layer, CONVOLUTIONS) else weight.shape[:-2]
        self.a = nn.Parameter(weight.new_empty(*experts, rank, inputs))
        self.b = nn.Parameter(weight.new_empty(*experts, outputs, rank))
        self.reset_parameters()

    def reset_parameters(self) -> None:
        """Draw both factors. If the weight was zero, only ``b`` is, so that there is a gradient."""
        std = math.sqrt(self.scale / math.sqrt(self.rank))
        nn.init.normal_(self.a, std=std or self.a.shape[-1] ** -0.5)
        nn.init.normal_(self.b, std=std)

    @torch.no_grad()
    def approximate(self, weight: Tensor) -> None:
        """Become the best approximation of a weight."""
        b, a = best_factors(weight.reshape(*self.b.shape[:-1], -1), self.rank)
        self.a.copy_(a)
        self.b.copy_(b)

    def forward(self) -> Tensor:
        """Return the weight, in the type that it would have as a parameter."""
        # A rank may hold only some of the experts.
        product = (self.b @ self.a).to(self.a.dtype).view((-1,) + self.shape[1:])  # noqa: RUF005
        return watched(product, self.a)

    def extra_repr(self) -> str:
        """Shape and rank."""
        return f"{self.shape}, rank={self.rank}"


class _Product:
    """Computes a weight when it is read, unless the layer keeps it for a forward pass."""

    def __init__(self, name: str) -> None:
        self.name = name

    def __get__(self, layer: nn.Module | None, kind: type | None = None) -> Any:
        if layer is None:
            return getattr(_Scripted, self.name, self)
        return getattr(layer, f"{self.name}_factors")()


class _Scripted:
    """TorchScript compiles the properties that it finds in a class, and needs their source."""

    @property
    def weight(self) -> Tensor:
        return self.weight_factors()  # type: ignore[attr-defined]

    @property
    def in_proj_weight(self) -> Tensor:
        return self.in_proj_weight_factors()  # type: ignore[attr-defined]


def factor(matrix: Matrix, rank: int) -> None:
    """Replace a weight by factors."""
    layer = matrix.layer
    factors = WeightFactors(matrix, rank)
    _private.set_factor_loader(layer, None)
    delattr(layer, matrix.parameter)
    layer.add_module(f"{matrix.parameter}_factors", factors)
    base: type = getattr(layer, "dense_class", type(layer))
    layer.__class__ = _with_products(base, (*factored(layer), matrix.parameter))


def factored(layer: nn.Module) -> tuple[str, ...]:
    """Return the names of the weights of a layer that are products."""
    return getattr(type(layer), "products", ()) if hasattr(type(layer), "dense_class") else ()


def multiply_out(layer: Any) -> None:
    """Undo :func:`factor` for all weights of a layer."""
    weights = {name: getattr(layer, name).detach() for name in factored(layer)}
    others = dict(layer.named_parameters(recurse=False))
    layer.__class__ = layer.dense_class
    for name, weight in weights.items():
        delattr(layer, f"{name}_factors")
        layer.register_parameter(name, nn.Parameter(weight))
    # The state of an optimizer follows the order of the parameters, in which biases come last.
    for name, parameter in others.items():
        delattr(layer, name)
        layer.register_parameter(name, parameter)


@functools.cache
def _with_products(base: Any, names: tuple[str, ...]) -> type:
    """Return a subclass in which some weights are products."""

    @functools.wraps(base.forward)
    def forward(layer: Any, *args: Any, **kwargs: Any) -> Any:
        if base in CONVOLUTIONS:
            return _two_convolutions(layer, *args, **kwargs)
        if torch.compiler.is_compiling():
            return base.forward(layer, *args, **kwargs)
        # A loop over experts reads the whole stack for each of them.
        vars(layer).update({name: getattr(layer, name) for name in names})
        try:
            return base.forward(layer, *args, **kwargs)
        finally:
            for name in names:
                vars(layer).pop(name, None)

    def reduce(layer: Any, protocol: int) -> tuple[Any, ...]:
        # Pickle could not find this class by its name.
        return _empty, (base, names), layer.__getstate__()

    members = {"forward": forward, "__reduce_ex__": reduce, "dense_class": base, "products": names}
    if base.__module__.startswith("torch.") and base not in CONVOLUTIONS:
        del members["forward"]  # TorchScript would look for the names of attention's code in this file
    return type(base.__name__, (base,), members | {name: _Product(name) for name in names})


def _empty(base: type, names: tuple[str, ...]) -> Any:
    return object.__new__(_with_products(base, names))


def _two_convolutions(layer: Any, input: Tensor) -> Tensor:
    """Convolve into ``rank`` channels and mix those, which saves as much computing as weights."""
    factors = layer.weight_factors
    _, inputs, *window = factors.shape
    thin = _private.convolve(layer, input, factors.a.view(factors.rank, inputs, *window))
    mixing = factors.b.view(*factors.b.shape, *[1] * len(window))
    return _CONVOLVE[mixing.dim()](thin, mixing, layer.bias)
