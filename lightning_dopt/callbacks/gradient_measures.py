"""Measure the gradients of one step on this rank, tensor by tensor while backward computes them."""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Mapping, Sequence
from itertools import accumulate
from statistics import linear_regression

import torch
from torch import Tensor
from torch.utils.hooks import RemovableHandle

from lightning_dopt._utils.products import matmul
from lightning_dopt._utils.random import key
from lightning_dopt.compress import Compressor, Int4, Int8, LowRank, Sign, TopK
from lightning_dopt.compress.base import Shape
from lightning_dopt.compress.lowrank import singular_values
from lightning_dopt.engine.distance import sketch
from lightning_dopt.flat.slots import real

FLAT: dict[str, Compressor] = {"int8": Int8(), "int4": Int4(), "sign": Sign(), "top_k": TopK(0.01)}
RANKS = (1, 2, 4, 8, 16, 32)
LOW_RANK = {f"low_rank_{r}": LowRank(r) for r in RANKS}
CODECS: dict[str, Compressor] = {**FLAT, **LOW_RANK}
"""The measured codecs, by the names that their metrics have."""
BUCKETS = 1024
"""Numbers in a sketch; the error of a cosine is about ``1 / sqrt(BUCKETS)``, 0.03."""
_SEED = 0x6E4D
_BLOCK = 4096  # elements, the largest block of these codecs
_BLOCKS = 256


def nbytes(codec: Compressor, shapes: Sequence[Shape]) -> int:
    """Length of a message with tensors of these shapes."""
    total = sum(math.prod(shape) for shape in shapes)
    return sum(own.payload_bytes(shapes[i[0]] if own.layerwise else (total,)) for own, i in codec.parts(shapes))


class GradientMeasure:
    """Measures gradients when backward has added them to ``Parameter.grad``, before ranks or DDP average them.

    If backward runs several times, the last gradient of each tensor counts.

    Args:
        parameters: The trained parameters by name.
        step: The optimizer step; chooses the sample of long vectors.
        codecs: Whether to measure energies, singular values and errors of codecs.
        compare: Whether to make a sketch that other ranks and steps can be compared with.
        masks: For parameters that are trained in part, which of their elements are; the sketch leaves out the others.
    """

    def __init__(
        self,
        parameters: Mapping[str, Tensor],
        step: int,
        codecs: bool,
        compare: bool,
        masks: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.masks = masks or {}
        self.parameters, self.codecs, self.compare = dict(parameters), codecs, compare
        self.shapes = {name: real(p.detach()).shape for name, p in parameters.items()}
        self.energies: dict[str, Tensor] = {}
        """Squared norms, in the order in which backward reaches the tensors: the last layer first."""
        self.leading: dict[str, Tensor] = {}
        """Squares of the largest singular values of each matrix."""
        self._sketches: dict[str, Tensor] = {}
        self._sample = SampledBlocks([shape.numel() for shape in self.shapes.values()], key(_SEED, step))
        self._handles = [self._watch(k, name, p) for k, (name, p) in enumerate(parameters.items())]

    def _watch(self, index: int, name: str, parameter: Tensor) -> RemovableHandle:
        def arrived(_: Tensor) -> None:
            if parameter.grad is not None:
                self._add(index, name, parameter.grad)

        return parameter.register_post_accumulate_grad_hook(arrived)  # type: ignore[no-untyped-call]

    def close(self) -> None:
        """Take the hooks off the parameters."""
        for handle in self._handles:
            handle.remove()

    @torch.no_grad()
    def _add(self, index: int, name: str, gradient: Tensor) -> None:
        dense = real(gradient if gradient.layout == torch.strided else gradient.to_dense()).to(torch.float32)
        if not dense.numel():
            return
        if self.compare:
            trained = dense * self.masks[name] if name in self.masks else dense
            self._sketches[name] = sketch([trained.reshape(-1)], key(_SEED, index), BUCKETS)
        if self.codecs:
            self._sample.put(index, dense.reshape(-1))
            self.energies.pop(name, None)
            energy = self.energies[name] = dense.double().square().sum()
            if dense.dim() > 1 and bool(energy.isfinite()):
                self.leading[name] = singular_values(dense.flatten(1), RANKS[-1]).double().square()

    def sketch(self) -> Tensor:
        """A linear map of all gradients to ``BUCKETS`` numbers, the same in all steps; zeros if there are none."""
        parts = [part.cpu() for part in self._sketches.values()]
        return torch.stack(parts).sum(0) if parts else torch.zeros(BUCKETS, dtype=torch.float64)

    def kept(self) -> dict[str, float]:
        """The fraction of the energy (squared norm) that each of :data:`CODECS` keeps: ``1 - ||C(g) - g||^2 / ||g||^2``.

        Codecs that see one long vector get a sample of it, if it has more than a million elements. Empty if the sample is zero.
        """
        sample, energy = self._sample.vector, sum(map(float, self.energies.values()))
        size = float(sample.double().square().sum())
        if size == 0.0:
            return {}
        lost = {name: float(codec.squared_error(sample)) / size for name, codec in FLAT.items()}
        lost |= {name: self._lost(codec) / energy for name, codec in LOW_RANK.items()}
        return {name: 1.0 - part for name, part in lost.items()}

    def _lost(self, codec: LowRank) -> float:
        sent = {name: codec.factors(self.shapes[name]) for name in self.leading}
        return sum(
            max(0.0, float(self.energies[name] - self.leading[name][: matrix[2]].sum()))
            for name, matrix in sent.items()
            if matrix
        )


class SampledBlocks:
    """A long vector for codecs that see one: all elements, or random blocks of them in their order.

    Args:
        sizes: Elements of each tensor.
        seed: Chooses the blocks.
    """

    def __init__(self, sizes: Sequence[int], seed: int) -> None:
        offsets = list(accumulate(sizes, initial=0))
        order = torch.randperm(-(-offsets[-1] // _BLOCK), generator=torch.Generator().manual_seed(seed))
        self._pieces: list[list[tuple[int, int, int]]] = [[] for _ in sizes]  # begin and end in the tensor; place
        self._length = 0
        for block in sorted(order[:_BLOCKS].tolist()):
            start, end = block * _BLOCK, min((block + 1) * _BLOCK, offsets[-1])
            tensor = bisect_right(offsets, start) - 1
            while start < end:
                stop = min(end, offsets[tensor + 1])
                self._pieces[tensor].append((start - offsets[tensor], stop - offsets[tensor], self._length))
                self._length += stop - start
                start, tensor = stop, tensor + 1
        self.vector = torch.zeros(0)
        """The sample in float32; tensors without a gradient are zero."""

    def put(self, tensor: int, flat: Tensor) -> None:
        """Copy the sampled elements of a tensor."""
        if not len(self.vector):
            self.vector = torch.zeros(self._length, device=flat.device)
        for begin, end, place in self._pieces[tensor]:
            self.vector[place : place + end - begin] = flat[begin:end]


def energy_rank(energy: float, leading: Sequence[float], share: float) -> int:
    """The smallest rank that keeps this share of a matrix's energy.

    Args:
        energy: Its squared norm.
        leading: Squares of its largest singular values, in falling order.
        share: In (0, 1).

    Returns:
        The rank; ``len(leading) + 1`` if these are not enough.
    """
    kept = accumulate(leading)
    return next((r for r, part in enumerate(kept, 1) if part >= share * energy), len(leading) + 1)


def slope(energies: Sequence[float]) -> float:
    """Slope of the regression of log-norms over depth, per tensor; 0 with fewer than three.

    Args:
        energies: Squared norms, from the first tensor to the last; those that are zero are left out.
    """
    points = [(k, 0.5 * math.log(e)) for k, e in enumerate(energies) if e > 0.0]
    if len(points) < 3:
        return 0.0
    return linear_regression([depth for depth, _ in points], [log for _, log in points]).slope


def negative_cosines(sketches: Tensor) -> float:
    """Share of the pairs of ranks with gradients at an obtuse angle.

    Args:
        sketches: One row per rank, at least two.
    """
    products = matmul(sketches, sketches.T)
    above = torch.ones_like(products, dtype=torch.bool).triu(1)
    return float((products[above] < 0.0).double().mean())


def lasting_difference(first: Tensor, second: Tensor) -> float:
    """The part of the difference between ranks that is the same in two steps: near 0 if it is noise of batches, up to 1.

    Noise of different batches is independent, while differences due to the ranks' data last. Both steps must follow an average
    of the replicas: during local steps a rank learns what is special in its data, and its gradients no longer show it.

    Args:
        first: Sketches of all ranks, one row each, in one step.
        second: The same some steps later.
    """
    a, b = first - first.mean(0), second - second.mean(0)
    size = float((a.square().sum() * b.square().sum()).sqrt())
    return float((a * b).sum()) / size if size > 0.0 else 0.0
