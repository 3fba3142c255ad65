"""Find the factors in merged matrices again, since libraries hand on nothing but the matrices."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from lightning_dopt._utils import user_code
from lightning_dopt._utils.products import matmul
from lightning_dopt.lowrank.cola_sltrain import SLTrain
from lightning_dopt.lowrank.diagonal import Diagonal
from lightning_dopt.lowrank.matrices import Matrix
from lightning_dopt.lowrank.method import RECORD, Factored, Method
from lightning_dopt.lowrank.registry import from_data

METHODS = (Factored, Diagonal, SLTrain)
EXACT = 0.02
"""The relative error up to which factors equal a matrix. It leaves room for weights that were stored in 16 bits."""
_ROUNDING = 1e-4
_HOPELESS = 0.25


class Recovered(NamedTuple):
    """A matrix as ``b a`` plus ``values`` at the flat positions ``support``, with the relative error of that sum."""

    b: Tensor
    a: Tensor
    values: Tensor
    support: Tensor
    error: float


def recover(
    weight: Tensor, conversion: dict[str, Any], name: str, support: Tensor | None = None, limit: float = EXACT
) -> Recovered | None:
    """Return a matrix in the form that a conversion gives a layer, if it has that form. ``support`` is tried first."""
    method = from_data(conversion["method"])
    rank = conversion["layers"][name]
    if not rank or not isinstance(method, METHODS) or is_blank(weight):
        return None
    matrix = weight.detach().to("cpu", torch.promote_types(weight.dtype, torch.float32)).contiguous()
    outputs, inputs = matrix.shape[-2:]
    linear = nn.Linear(inputs, outputs, device="meta")
    count = method.cost(linear, rank, False) - Method().cost(linear, rank, False)
    found = _fit(matrix, rank, matrix.new_zeros(0).long() if support is None else support.cpu())
    if count and name not in conversion["plain"] and found.error > _ROUNDING:
        # An edited matrix is known by the gain of its support, unless it is so small that chance gains as much.
        if 8 * count <= (outputs - rank) * (inputs - rank):
            limit = max(limit, found.error / 2)
        groups = outputs if isinstance(method, Diagonal) else 1
        searched = _fit(matrix, rank, (groups, count))
        if _ROUNDING < searched.error < _HOPELESS:
            searched = _fit(matrix, rank, (groups, count), soft_rounds=40)
        if support is None or searched.error < found.error / 2:
            found = searched
    return found if found.error <= limit else None


def is_blank(weight: Tensor) -> bool:
    """Return whether a weight has no values, or those of a fixed initialization such as zeros or the identity."""
    return weight.is_meta or bool(((weight == 0) | (weight == weight.max())).all()) or not weight.isfinite().all()


def _fit(matrix: Tensor, rank: int, support: Tensor | tuple[int, int], soft_rounds: int = 0) -> Recovered:
    """Fit factors and values in turn. ``support`` has positions, or the numbers of row groups and of positions to search."""
    a = matrix.new_empty(rank, matrix.shape[-1]).normal_(generator=torch.Generator())
    residual = matrix
    # As in robust PCA, falling thresholds keep the factors from absorbing single large elements.
    for turn in range(soft_rounds):
        level = 0.87**turn * float(matrix.norm()) / rank**0.5
        rest = matrix - nn.functional.softshrink(residual, 0.7 * level / max(matrix.shape) ** 0.5)
        b = torch.linalg.qr(matmul(rest, a.mT)).Q
        left, values, a = torch.linalg.svd(matmul(b.mT, rest), full_matrices=False)
        residual = matrix - matmul(matmul(b, left) * values**3 / (values**2 + level**2), a)
    before = torch.inf
    while True:
        places = support if isinstance(support, Tensor) else _largest(residual, *support)
        rest = matrix.flatten().index_add(0, places, -residual.take(places)).view_as(matrix)
        b = torch.linalg.qr(matmul(rest, torch.linalg.qr(a.mT).Q)).Q
        a = matmul(b.mT, rest)
        residual = matrix - matmul(b, a)
        error = float(residual.flatten().index_fill(0, places, 0).norm() / matrix.norm())
        if not error < 0.97 * before:
            return Recovered(b, a, residual.take(places), places, error)
        before = error


def _largest(matrix: Tensor, groups: int, count: int) -> Tensor:
    columns = matrix.view(groups, -1).abs().topk(count // groups).indices.sort().values
    return (columns.T + torch.arange(0, matrix.numel(), matrix.numel() // groups, device="cpu")).flatten()


@torch.no_grad()
def assign(layer: Any, found: Recovered) -> None:
    """Give a layer recovered factors, rotated towards its present ones, so that a moving average of both makes sense."""
    if found.error > EXACT:
        user_code.warn_on_first_rank(f"LowRank: a merged matrix has changed; its factors miss it by {found.error:.0%}")
    present = torch.cat([layer.b, layer.a.mT], -2).to(found.a)
    layer.approximate(matmul(found.b, found.a).to(layer.a.device))
    left, _, right = torch.linalg.svd(matmul(torch.cat([layer.b.mT, layer.a], -1).to(present), present))
    rotation = matmul(left, right)
    layer.b.copy_(matmul(layer.b.to(rotation), rotation))
    layer.a.copy_(matmul(rotation.mT, layer.a.to(rotation)))
    if len(found.support):
        layer.support.copy_(found.support)
        layer.values.copy_(found.values)


def load_merged(stack: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Before a converted stack loads a state dict, replace the merged matrices in that by factors."""
    conversion = vars(stack).get(RECORD, {"layers": {}})
    for name, rank in conversion["layers"].items():
        key = prefix + name if prefix + name in state else f"{prefix}{name}.weight"
        if not rank or key not in state:
            continue
        matrix = Matrix.at(stack, name)
        layer = matrix.factors
        weight = matrix.as_rows(state[key])
        if state[key].shape != matrix.weight.shape:
            continue
        if from_data(conversion["method"]).keeps_weights:
            _load_as_frozen(layer, state, f"{prefix}{name}.", weight)
        elif found := recover(weight, conversion, name, getattr(layer, "support", None)):
            assign(layer, found)
            del state[key]
            own = layer.state_dict(prefix=f"{prefix}{name}." if layer is matrix.layer else f"{key}_factors.")
            state.update({each: value for each, value in own.items() if not each.endswith(".bias")})


def _load_as_frozen(layer: nn.Module, state: dict[str, Any], prefix: str, weight: Tensor) -> None:
    """LoRA and Grass take the matrix whole, and add nothing to it."""
    state[f"{prefix}weight"] = weight
    for name, own in layer.state_dict().items():
        dense_name = "weight" if name == "frozen" else name.removeprefix("base_layer.")
        state[prefix + name] = state.pop(prefix + dense_name, 0 * own if name.startswith(("change", "lora_B")) else own)
