"""Find the factors in merged matrices again, since libraries hand on nothing but the matrices."""

from __future__ import annotations

from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from lightning_dopt._utils import user_code
from lightning_dopt._utils.products import matmul
from lightning_dopt._utils.tensors import wide
from lightning_dopt.errors import RefusalError
from lightning_dopt.lowrank import forms
from lightning_dopt.lowrank.cola_sltrain import SLTrain
from lightning_dopt.lowrank.diagonal import Diagonal
from lightning_dopt.lowrank.matrices import Matrix
from lightning_dopt.lowrank.method import RECORD, Factored, Method
from lightning_dopt.lowrank.registry import from_data

EXACT = 0.02
"""The relative error up to which factors equal a matrix. It leaves room for weights that were stored in 16 bits."""
_ROUNDING = 1e-4
"""An error that the rounding of float32 explains, so that no further search can help."""
_HOPELESS = 0.25
"""A matrix that the quick search misses by more has another form, and is not worth the slow search."""
_CLEAR_GAIN = 0.5
"""The share of its error that a matrix keeps with a support that it really has. Chance takes far less away."""
_ROOM_FOR_CHANCE = 8
"""That holds only if the factors leave so many degrees of freedom for each element of the support."""
_PROGRESS = 0.97
"""A search ends with the first turn that keeps a larger share of the error. Further turns would gain little."""

_SLOW_TURNS = 40
_COOLING = 0.87
"""Each slow turn lowers its thresholds by this factor. They end at 0.4 % of their start, which is well below :data:`EXACT`."""
_ELEMENT_THRESHOLD = 0.7
"""The threshold for elements, against that for singular values over the root of the longer side. Robust PCA takes 1.
A little less favors the support, since values that the factors have absorbed do not come back."""

_SAMPLED_ROWS = 512
_FRESH_KURTOSIS = 3.2
"""Normal elements have 3, and uniform ones 1.8. A support that has more than a few percent of a matrix's energy gives more."""
_FRESH_OVERLAP = 1.02
"""The overlap of rows, against that of independent ones. Each rank that saves weights gives more than 1; the rest is for chance."""


class UnfitWeightError(RefusalError):
    """A converted layer cannot load a dense matrix."""


class Recovered(NamedTuple):
    """A matrix as ``b a`` plus ``values`` at the flat positions ``support``, with the relative error of that sum."""

    b: Tensor
    a: Tensor
    values: Tensor
    support: Tensor
    error: float


class _Search(NamedTuple):
    """An unknown support of ``size`` elements, with equally many in each of so many ``groups`` of rows."""

    groups: int
    size: int

    def largest(self, matrix: Tensor) -> Tensor:
        """Return the flat positions of the largest elements, one from each group in turn."""
        grouped = matrix.view(self.groups, -1)
        columns = grouped.abs().topk(self.size // self.groups).indices.sort().values
        starts = torch.arange(0, matrix.numel(), grouped.shape[1], device="cpu")
        return (columns.T + starts).flatten()


def recover(weight: Tensor, conversion: dict[str, Any], name: str, support: Tensor | None = None) -> Recovered | None:
    """Return a matrix in the form that a conversion gives a layer, if it has that form.

    Args:
        weight: The matrix, with a row for each output.
        conversion: That of the layer's stack.
        name: The name of the layer there.
        support: Positions to try before a search.
    """
    method = from_data(conversion["method"])
    rank = conversion["layers"][name]
    if not rank or not isinstance(method, Factored | Diagonal | SLTrain) or is_blank(weight) or _is_fresh(weight):
        return None
    matrix = weight.detach().to("cpu", wide(weight.dtype)).contiguous()
    found = _fit(matrix, rank, matrix.new_zeros(0).long() if support is None else support.cpu())

    limit = EXACT
    outputs, inputs = matrix.shape[-2:]
    linear = nn.Linear(inputs, outputs, device="meta")
    count = method.cost(linear, rank, False) - Method().cost(linear, rank, False)
    if count and name not in conversion["plain"] and found.error > _ROUNDING:
        # An edited matrix is not exact, and is known by the gain of its support.
        if _ROOM_FOR_CHANCE * count <= (outputs - rank) * (inputs - rank):
            limit = max(limit, _CLEAR_GAIN * found.error)
        search = _Search(outputs if isinstance(method, Diagonal) else 1, count)
        searched = _fit(matrix, rank, search)
        if _ROUNDING < searched.error < _HOPELESS:
            searched = _fit(matrix, rank, search, _SLOW_TURNS)
        if support is None or searched.error < _CLEAR_GAIN * found.error:
            found = searched
    return found if found.error <= limit else None


def is_blank(weight: Tensor) -> bool:
    """Return whether a weight has no values, or those of a fixed initialization such as zeros or the identity."""
    return weight.is_meta or bool(((weight == 0) | (weight == weight.max())).all()) or not weight.isfinite().all()


def _is_fresh(weight: Tensor) -> bool:
    """Return whether some rows of a matrix look like a random initialization, with independent or orthogonal rows.

    Factors would make the rows overlap, and a support would give them outliers.
    """
    rows = weight.detach().flatten(0, -2)[: min(_SAMPLED_ROWS, weight.shape[-2])].to("cpu", torch.float32)
    rows = rows / rows.norm()
    kurtosis = rows.numel() * rows.pow(4).sum()
    overlap = matmul(rows, rows.T).square().sum()
    of_independent_rows = sum(rows.shape) / rows.numel()
    return bool(kurtosis < _FRESH_KURTOSIS and overlap < _FRESH_OVERLAP * of_independent_rows)


def _fit(matrix: Tensor, rank: int, support: Tensor | _Search, slow_turns: int = 0) -> Recovered:
    """Fit the factors and the values on the support in turn."""
    a = matrix.new_empty(rank, matrix.shape[-1]).normal_(generator=torch.Generator())
    residual = matrix
    for turn in range(slow_turns):
        threshold = _COOLING**turn * float(matrix.norm()) / rank**0.5
        a, residual = _shrink(matrix, a, residual, threshold)
    before = torch.inf
    while True:
        places = support if isinstance(support, Tensor) else support.largest(residual)
        rest = matrix.flatten().index_add(0, places, -residual.take(places)).view_as(matrix)
        b = torch.linalg.qr(matmul(rest, torch.linalg.qr(a.mT).Q)).Q
        a = matmul(b.mT, rest)
        residual = matrix - matmul(b, a)
        error = float(residual.flatten().index_fill(0, places, 0).norm() / matrix.norm())
        if not error < _PROGRESS * before:  # also ends at NaN
            return Recovered(b, a, residual.take(places), places, error)
        before = error


def _shrink(matrix: Tensor, a: Tensor, residual: Tensor, threshold: float) -> tuple[Tensor, Tensor]:
    """Return ``a`` and the residual after a turn of robust PCA, in which the factors cannot absorb single large elements."""
    rest = matrix - nn.functional.softshrink(residual, _ELEMENT_THRESHOLD * threshold / max(matrix.shape) ** 0.5)
    b = torch.linalg.qr(matmul(rest, a.mT)).Q
    left, values, a = torch.linalg.svd(matmul(b.mT, rest), full_matrices=False)
    shrunk = values**3 / (values**2 + threshold**2)
    return a, matrix - matmul(matmul(b, left) * shrunk, a)


@torch.no_grad()
def assign(layer: Any, found: Recovered) -> None:
    """Give a layer recovered factors, rotated towards its present ones, so that a moving average of both makes sense."""
    if found.error > EXACT:
        user_code.warn_on_first_rank(f"LowRank: a merged matrix has changed; its factors miss it by {found.error:.0%}")
    present = torch.cat([layer.b, layer.a.mT], -2).to(found.a)
    layer.approximate(matmul(found.b, found.a).to(layer.a.device))
    # The best rotation is the solution of the orthogonal Procrustes problem.
    new = torch.cat([layer.b.mT, layer.a], -1).to(present)
    left, _, right = torch.linalg.svd(matmul(new, present))
    rotation = matmul(left, right)
    layer.b.copy_(matmul(layer.b.to(rotation), rotation))
    layer.a.copy_(matmul(rotation.mT, layer.a.to(rotation)))
    if len(found.support):
        layer.support.copy_(found.support)
        layer.values.copy_(found.values)


def load_merged(stack: nn.Module, state: dict[str, Any], prefix: str, *_: Any) -> None:
    """Before a converted stack loads a state dict, replace the merged matrices in that by factors.

    Raises:
        ValueError: no factors give one of them. Under ``strict=False`` it would be skipped.
    """
    conversion = vars(stack).get(RECORD, {"layers": {}})
    for name in filter(conversion["layers"].get, conversion["layers"]):
        key = prefix + name if prefix + name in state else f"{prefix}{name}.weight"
        refusal = f"LowRank: {key} cannot be loaded, since no factors give it; load it before the conversion"
        method = from_data(conversion["method"])
        if not method.equals_matrix:
            if key in state:
                raise UnfitWeightError(refusal)
            continue
        matrix = Matrix.at(stack, name)
        layer = matrix.factors
        forms.mend_positions(layer, state, f"{prefix}{name}.")
        # The user may have merged a part of the stack.
        if key not in state or isinstance(matrix.weight, nn.Parameter):
            continue
        if state[key].shape != matrix.weight.shape:
            raise UnfitWeightError(refusal)
        weight = matrix.as_rows(state[key])
        if method.keeps_weights:
            _load_as_frozen(layer, state, f"{prefix}{name}.", weight)
        elif found := recover(weight, conversion, name, getattr(layer, "support", None)):
            assign(layer, found)
            del state[key]
            own = layer.state_dict(prefix=f"{prefix}{name}." if layer is matrix.layer else f"{key}_factors.")
            state.update({each: value for each, value in own.items() if not each.endswith(".bias")})
        else:
            raise UnfitWeightError(refusal)


def _load_as_frozen(layer: nn.Module, state: dict[str, Any], prefix: str, weight: Tensor) -> None:
    """LoRA and Grass take the matrix whole, and add nothing to it."""
    state[f"{prefix}weight"] = weight
    for name, own in layer.state_dict().items():
        dense_name = "weight" if name == "frozen" else name.removeprefix("base_layer.")
        state[prefix + name] = state.pop(prefix + dense_name, 0 * own if name.startswith(("change", "lora_B")) else own)
