"""Reduce pretrained weights to the directions that matter on some data, so that their SVD loses nothing more.

A layer ``y = W x`` of rank ``r`` has the least squared error in ``y`` with ``U U^T W``, where ``U`` has the ``r`` leading
eigenvectors of the second moments of ``y``. That is the result of whitening in SVD-LLM (Wang et al., arXiv 2403.07378), and it
needs no inverse. The moments are taken on the narrower side of each layer.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional
from torch.overrides import TorchFunctionMode

from lightning_dopt._utils.products import add_matmul, matmul
from lightning_dopt._utils.tensors import wide
from lightning_dopt.lowrank.matrices import CONVOLUTIONS, Matrix, is_conv1d

MOST_ELEMENTS = 1 << 28
"""The moments that are held at a time have at most 1 GiB, and about a quarter of those of all layers."""
_DAMPING = 0.01
"""Noise of this share of a typical variance is assumed in the inputs. It orders the directions that the data lack."""
_CONVOLVE = {functional.conv1d, functional.conv2d, functional.conv3d}


def project(
    model: nn.Module, ranks: Mapping[str, int], run: Callable[[], object], total: Callable[[Tensor], Tensor]
) -> list[str]:
    """Replace weights by the matrices of lower rank that change their layers' outputs least.

    Args:
        model: The dense model.
        ranks: The rank for the path of each matrix.
        run: Calls the model on the data. It is called once for each group of layers.
        total: Sums a tensor over all ranks.

    Returns:
        The paths of the weights that stay as they are, since the data have not reached them.
    """
    missed = []
    for group in _groups([Matrix.at(model, path) for path in ranks]):
        moments = [_Moments(matrix) for matrix in group]
        with _Recorder(moments):
            run()
        while moments:
            each = moments.pop()
            summed = total(each.summed)
            if summed.isfinite().all() and summed.any():
                each.project(summed, ranks[each.matrix.path])
            else:
                missed.append(each.matrix.path)
    return missed


def _side(matrix: Matrix) -> int:
    """A convolution would have to unfold its input, so its moments are always those of the output."""
    return matrix.shape[0] if isinstance(matrix.layer, CONVOLUTIONS) else min(matrix.shape)


def _groups(chosen: Sequence[Matrix]) -> Iterator[list[Matrix]]:
    most = min(MOST_ELEMENTS, sum(_side(matrix) ** 2 for matrix in chosen) / 4)
    group: list[Matrix] = []
    for matrix in chosen:
        group.append(matrix)
        if sum(_side(each) ** 2 for each in group) >= most:
            yield group
            group = []
    if group:
        yield group


class _Moments:
    """The sum of the outer products of a layer's inputs, or of its outputs without the bias."""

    def __init__(self, matrix: Matrix) -> None:
        self.matrix = matrix
        side = _side(matrix)
        self.of_inputs = side < matrix.shape[0]
        self.summed = matrix.weight.new_zeros(side, side, dtype=wide(matrix.weight.dtype))

    def add(self, features: Tensor) -> None:
        rows = features.detach().reshape(-1, len(self.summed)).to(self.summed.dtype)
        add_matmul(self.summed, rows.T, rows)

    @torch.no_grad()
    def project(self, summed: Tensor, rank: int) -> None:
        parameter = self.matrix.weight
        is_transposed = is_conv1d(self.matrix.layer)
        # A few activations of a language model are thousands of times the others, so this needs float64. MPS lacks that.
        device = torch.device("cpu") if parameter.device.type == "mps" else parameter.device
        weight = (parameter.T if is_transposed else parameter.flatten(1)).to(device).double()
        find = _basis_from_inputs if self.of_inputs else _basis_from_outputs
        basis = find(weight, summed.to(device).double(), rank)
        reduced = matmul(basis, matmul(basis.T, weight)).to(parameter.dtype)
        reduced = reduced.T if is_transposed else reduced.view(parameter.shape)
        # The user may hold the old values, as in a state dict.
        parameter.data = reduced.contiguous().to(parameter.device)


def _typical(moments: Tensor) -> Tensor:
    """Return the median variance. It is positive even if most features are always zero."""
    variances = moments.diagonal()
    return variances.median() + 1e-3 * variances.mean()


def _basis_from_outputs(weight: Tensor, moments: Tensor, rank: int) -> Tensor:
    of_noise = matmul(weight, weight.T)
    damped = moments + of_noise * (_DAMPING * _typical(moments) / _typical(of_noise))
    return _leading(damped, rank)


def _basis_from_inputs(weight: Tensor, moments: Tensor, rank: int) -> Tensor:
    variances, directions = torch.linalg.eigh(moments)
    deviations = (variances.clamp(min=0) + _DAMPING * _typical(moments)).sqrt()
    whitened = matmul(weight, directions * deviations)
    right = _leading(matmul(whitened.T, whitened), rank)
    return torch.linalg.qr(matmul(whitened, right)).Q


def _leading(symmetric: Tensor, count: int) -> Tensor:
    return torch.linalg.eigh(symmetric).eigenvectors[:, -count:]


class _Recorder(TorchFunctionMode):
    """Finds the products with some weights. Hooks would miss a weight that its parent reads, and see what a subclass adds."""

    def __init__(self, moments: Sequence[_Moments]) -> None:
        super().__init__()
        # Experts would need moments for each of their matrices.
        single = [
            each for each in moments if each.matrix.weight.dim() == 2 or isinstance(each.matrix.layer, CONVOLUTIONS)
        ]
        self._of = {id(each.matrix.weight): each for each in single}

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        result = function(*args, **kwargs)
        if function is functional.linear or function in _CONVOLVE:
            given = dict(zip(("input", "weight", "bias"), args, strict=False)) | kwargs
            y = result if function is functional.linear else _channels_last(result, given["weight"])
            self._add(given["weight"], given["input"], y, given.get("bias"))
        elif function is torch.addmm and len(args) == 3:
            bias, x, weight = args
            if id(weight) in self._of and is_conv1d(self._of[id(weight)].matrix.layer):
                self._add(weight, x, result, bias)
        elif function is functional.multi_head_attention_forward:
            self._add_attention(args, kwargs, result[0])
        return result

    def _add(self, weight: Tensor, x: Tensor, y: Tensor, bias: Tensor | None) -> None:
        """Add a call with the features in the last dimension."""
        if moments := self._of.get(id(weight)):
            output = y if bias is None or moments.of_inputs else y - bias
            moments.add(x if moments.of_inputs else output)

    def _add_attention(self, args: Any, kwargs: Any, y: Tensor) -> None:
        """The products within this function are out of sight. Its last one is square, so it needs no input."""
        inputs = args[:3]
        packed = args[5]
        last, last_bias = args[11:13]
        self._add(last, y, y, last_bias)
        if id(packed) in self._of:
            for x in {id(x): x for x in inputs}.values():
                self._of[id(packed)].add(x)
        for name, x in zip(("q_proj_weight", "k_proj_weight", "v_proj_weight"), inputs, strict=True):
            if id(weight := kwargs.get(name)) in self._of:
                self._add(weight, x, functional.linear(x, weight), None)


def _channels_last(output: Tensor, kernel: Tensor) -> Tensor:
    """The output of a convolution may lack the dimension of the batch."""
    return output.movedim(1 - kernel.dim(), -1)
