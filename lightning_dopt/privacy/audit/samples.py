"""Batches of any structure: their inputs, and what can be guessed of these without messages."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.tensors import map_tensors, tensors
from lightning_dopt.errors import RefusalError

ENOUGH = 2048
"""Samples from which the prior is estimated."""


def joined(batches: Sequence[Any]) -> Any:
    """One batch with the samples of several; what is no tensor is taken from the first."""
    first = batches[0]
    if isinstance(first, Tensor):
        return torch.cat([b.detach() for b in batches]) if first.dim() else first.detach().clone()
    if isinstance(first, Mapping):
        return type(first)({name: joined([b[name] for b in batches]) for name in first})  # type: ignore[call-arg]
    if isinstance(first, (list, tuple)):
        parts = [joined(part) for part in zip(*batches, strict=True)]
        return type(first)(*parts) if hasattr(first, "_fields") else type(first)(parts)
    return first


def first(batch: Any, count: int) -> Any:
    """The first samples of a batch; tensors of another length stay as they are."""
    length = len(inputs(batch))
    return map_tensors(batch, lambda t: t[:count] if t.dim() and len(t) == length else t)


def inputs(batch: Any) -> Tensor:
    """The first tensor of a batch, shape (samples, ...).

    Raises:
        ValueError: there is none.
    """
    found = list(tensors(batch))
    if not found or not found[0].dim():
        raise RefusalError("the audit needs batches that begin with a tensor of shape (samples, ...)")
    return found[0]


def with_inputs(batch: Any, other: Tensor) -> Any:
    """The batch with another tensor in the place of its inputs."""
    old = inputs(batch)
    return map_tensors(batch, lambda t: other if t is old else t)


def labels(batch: Any) -> Tensor:
    """The class of each sample, shape (samples,); zeros if the batch has no such tensor."""
    first, *others = tensors(batch)
    for other in others:
        if other.shape == first.shape[:1] and not other.is_floating_point():
            return other.long()
    return torch.zeros(len(first), dtype=torch.int64, device=first.device)


class Prior:
    """What an attacker knows about the data without any message: mean inputs of each class, or frequencies of tokens.

    It is estimated from up to 2048 samples that are not attacked.
    """

    def __init__(self) -> None:
        self.samples = 0
        self._sums: dict[int, Tensor] = {}
        self._squares = 0.0
        self._counts: dict[int, int] = {}
        self._tokens = torch.zeros(0, dtype=torch.int64)

    def add(self, batch: Any) -> None:
        """Learn from a batch, unless there have been enough."""
        if self.samples >= ENOUGH:
            return
        values = inputs(batch).detach()
        self.samples += len(values)
        if not values.is_floating_point():
            counts = torch.bincount(values.reshape(-1).long().clamp(min=0).cpu())
            longer = torch.zeros(max(len(counts), len(self._tokens)), dtype=torch.int64)
            longer[: len(counts)] += counts
            longer[: len(self._tokens)] += self._tokens
            self._tokens = longer
            return
        classes = labels(batch)
        for label in sorted(set(classes.tolist())):
            own = values[classes == label].double()
            if label in self._sums and self._sums[label].shape != own.shape[1:]:
                continue  # samples of several sizes have no mean
            self._squares += float(own.square().sum())
            self._sums[label] = self._sums.get(label, 0.0) + own.sum(0)
            self._counts[label] = self._counts.get(label, 0) + len(own)

    def guess(self, batch: Any) -> Tensor:
        """For each sample the mean input of its class, or of all classes if it is new; shaped like the inputs of the batch."""
        values = inputs(batch)
        out = torch.zeros_like(values)
        known = {label: total for label, total in self._sums.items() if total.shape == values.shape[1:]}
        if not known:
            return out
        whole = torch.stack(list(known.values())).sum(0) / sum(self._counts[label] for label in known)
        for place, label in enumerate(labels(batch).tolist()):
            out[place] = known[label] / self._counts[label] if label in known else whole
        return out

    @property
    def variance(self) -> float:
        """Mean squared difference between an element of an input and the mean of its class; 1 if it is not known."""
        elements = sum(self._counts[label] * total.numel() for label, total in self._sums.items())
        means = sum(float(total.square().sum()) / self._counts[label] for label, total in self._sums.items())
        rest = self._squares - means
        return rest / elements if rest > 1e-6 * self._squares else 1.0

    def frequencies(self, size: int) -> Tensor:
        """Share of each of ``size`` tokens; float64."""
        counts = torch.zeros(size, dtype=torch.float64)
        count = min(size, len(self._tokens))
        counts[:count] = self._tokens[:count]
        return counts / counts.sum().clamp(min=1.0)


def psnr(originals: Tensor, guesses: Tensor) -> float:
    """Peak signal-to-noise ratio in dB, of each original and the guess that is closest to it; the mean over all originals.

    The peak is the range of the originals. Errors below a millionth of it count as that.

    Args:
        originals: Shape (n, ...).
        guesses: Shape (m, ...).
    """
    one, other = originals.double().flatten(1), guesses.double().flatten(1)
    errors = torch.stack([(other - row).square().mean(1).amin() for row in one])
    peak = (one.amax() - one.amin()).clamp(min=1e-12)
    return float((-10.0 * (errors / peak.square()).clamp(min=1e-12).log10()).mean())
