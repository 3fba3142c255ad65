"""Interfaces of codecs and compressors. A compressor is a pure function from a tensor to bytes and back."""

from __future__ import annotations

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any, TypeVar

import torch
from torch import Tensor

from lightning_dopt._utils.part import Part
from lightning_dopt._utils.random import key
from lightning_dopt.compress._held import Held
from lightning_dopt.flat.slots import add_each, copy_each

Shape = Sequence[int]
T = TypeVar("T")
Rule = Callable[[Sequence[tuple[float, Any]], Tensor], None]
"""A combine rule, see :class:`~lightning_dopt.combine.Combine`."""


def numel(shape: Shape) -> int:
    """Number of elements of a tensor of that shape."""
    return math.prod(shape)


class Codec(Part, ABC):
    """Base of everything allowed as ``codec`` of a sync: a :class:`Compressor`, or a memory around one."""

    exact: bool = False
    """Whether it is lossless: tensors are sent uncompressed, in their own dtype."""

    codes_values: bool = False
    """Whether training converges with lossy messages of parameters; other codecs are for differences and gradients."""

    needs_sum: bool = False
    """Whether it needs the weighted sum of the messages, so that other ways to combine them cannot be used."""

    partial: bool = False
    """With :attr:`needs_sum`: whether the sum may be that of some ranks in each round."""

    static: bool = False
    """Whether it needs a fixed topology."""

    neighbor_copies: bool = False
    """Whether it keeps a copy for each neighbor on changing topologies; see :attr:`Memory.gamma`."""

    lr_inside: bool = False
    """Whether its state contains the learning rate: it takes and returns steps (gradients times learning rate)."""

    tolerates_loss: bool = False
    """Whether the mean over the ranks is preserved when a message is lost."""

    def __init__(self) -> None:
        """Take no arguments, unless a subclass does."""

    def warning(self) -> str | None:
        """Return why its settings can make training diverge, in a few words, or ``None``."""
        return None


class Compressor(Codec):
    """Encodes a floating point tensor as a contiguous ``uint8`` message; stateless, lossy or exact.

    The size of the message depends only on the shape, never on the values, so all ranks know it beforehand. Randomness
    comes only from ``seed``, never from the global generators.

    *Shared or private randomness.* A receiver decodes with the seed of the sender. Compressors whose decoder needs the
    seed (``RandK``) therefore get the same seed on all ranks. Compressors that only round stochastically
    set ``private = True``, get a different seed on every rank, and must decode without it.
    """

    tolerates_loss = True

    linear: bool = False
    """Whether messages of several ranks may be summed before decoding; such compressors implement :meth:`rounds`."""

    sums_per_message: int = 1
    """Number of consecutive sums over the ranks that :meth:`rounds` takes."""
    rounds_sums: bool = False
    """Whether these sums travel in four bits, which leaves the rank's rounded part in the vector that was yielded."""
    private: bool = False
    """Whether ranks must draw independently (see above)."""
    layerwise: bool = False
    """Whether it needs single tensors in their own shape (low rank) instead of one long flat message."""

    every_element: bool = False
    """Whether all elements are sent, each with an independent error, so that a mean compresses as well as one message."""

    selective: bool = False
    """Whether the optimizer trains only what is sent, so that a plan adds no error feedback."""

    adaptive: bool = False
    """Whether its encoding changes during training (budgets, phases); such compressors do not nest."""

    budgeted: bool = False
    """Whether settings per tensor are chosen during training, from errors summed over all ranks (a :class:`Budget`)."""

    codecs: Sequence[Compressor] = ()
    """The compressors that it uses one after another, if it changes during training (:class:`Phases`)."""

    def phase(self, round_: int) -> int:
        """Index in :attr:`codecs` of the compressor for a round, counted from 0."""
        return 0

    def stacked(self) -> Compressor | None:
        """For :attr:`layerwise` compressors: the same for tensors of equal shape, stacked along a new first dimension.

        It encodes them in one pass. ``None``: there is none, they are encoded one by one.
        """
        return None

    @abstractmethod
    def payload_bytes(self, shape: Shape) -> int:
        """Exact length in bytes of the message for a tensor of this shape: values, indices, scales and padding."""

    @abstractmethod
    def encode(self, x: Tensor, seed: int = 0) -> Tensor:
        """Pack ``x`` (floating point, any shape) into a 1-D ``uint8`` tensor of ``payload_bytes(x.shape)`` bytes."""

    @abstractmethod
    def decode_add(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """Add ``weight`` times the decoded message to ``out`` in place (shape and device of the encoded tensor)."""

    def decode_into(self, payload: Tensor, out: Tensor, weight: float = 1.0, seed: int = 0) -> None:
        """Overwrite ``out`` with ``weight`` times the decoded message."""
        self.decode_add(payload, out.zero_(), weight, seed)

    def decode(self, payload: Tensor, shape: Shape, dtype: torch.dtype = torch.float32, seed: int = 0) -> Tensor:
        """The tensor a receiver reconstructs from ``payload``."""
        out = torch.zeros(tuple(shape), dtype=dtype, device=payload.device)
        self.decode_add(payload, out, 1.0, seed)
        return out

    def coefficients(self, payload: Tensor, shape: Shape, dtype: torch.dtype, seed: int = 0) -> Tensor:
        """Decode a message to a vector in the basis in which it is sparse, by default to the elements of the tensor."""
        return self.decode(payload, shape, dtype, seed).view(-1)

    def add_coefficients(self, coefficients: Tensor, out: Tensor) -> None:
        """Add the tensor with these :meth:`coefficients` to ``out`` in place."""
        out.add_(coefficients.view(out.shape))

    def add_combined(
        self, rule: Rule, messages: Sequence[tuple[float, Tensor]], out: Tensor, scale: float, seed: int
    ) -> None:
        """Combine the :meth:`coefficients` of weighted messages, times ``scale``, and add the tensor with the result to ``out``."""
        decode = partial(self.coefficients, shape=out.shape, dtype=out.dtype, seed=seed)
        first = decode(messages[0][1])  # the others are decoded one at a time, for memory
        vectors: list[Callable[[], Tensor]] = [first.detach, *(partial(decode, payload) for _, payload in messages[1:])]
        self.add_coefficients(combined(rule, [weight for weight, _ in messages], vectors, scale, first), out)

    def roundtrip(self, x: Tensor, seed: int = 0) -> Tensor:
        """Return the tensor that a receiver decodes for ``x``: ``decode(encode(x))``, in the shape and dtype of ``x``."""
        return self.decode(self.encode(x, seed), x.shape, x.dtype, seed)

    def squared_error(self, x: Tensor, seed: int = 0, scale: float = 1.0) -> Tensor:
        """``||scale C(x) - x||^2`` as a scalar tensor: measured, or its expectation over the seed where that is known."""
        return self.roundtrip(x, seed).mul_(scale).sub_(x).square_().sum()

    def contraction(self, shape: Shape) -> float | None:
        """Largest known ``delta`` with ``E||C(x) - x||^2 <= (1 - delta) ||x||^2`` for all x, if one is known."""
        return None

    def variance(self, shape: Shape) -> float | None:
        """Smallest known ``omega`` with ``E C(x) = x`` and ``E||C(x) - x||^2 <= omega ||x||^2``, ``None`` if biased."""
        return None

    def values_at(self, shape: Shape) -> tuple[int, int] | None:
        """Location of float32 values in the message that :class:`Compose` may compress further: first byte and count.

        Only for compressors that set all other coefficients of an orthonormal basis to zero, so that an error in these values is
        the total error; ``None`` for all others.
        """
        return None

    def floats_at(self, shape: Shape) -> tuple[int, int] | None:
        """Location of the float32 numbers in the message that receivers check: first byte and count.

        These are scales of blocks, or the values of few elements. If one is not finite, the message is damaged, or the tensor was
        not finite.
        """
        return self.values_at(shape)

    def parts(self, shapes: Sequence[Shape]) -> list[Share]:
        """Assign the tensors of a message to compressors: pairs of a compressor and the indices of its tensors.

        Several tensors are encoded as one vector, but a :attr:`layerwise` compressor gets single tensors.
        """
        if self.layerwise:
            return [(self, [i]) for i in range(len(shapes))]
        return [(self, list(range(len(shapes))))]

    def rounds(self, x: Tensor, state: dict[str, Tensor], seed: int, size: int) -> Rounds:
        """For linear compressors: compute the compressed mean over ``size`` ranks by summing dense tensors.

        A generator that yields one tensor at a time to be summed over all ranks in place, is sent the sum, and returns
        ``(own, mean)``: the contribution of this rank and the mean of all contributions, both shaped like ``x``. ``state``
        is a dictionary that persists between calls (warm starts); ``x`` must not be modified.
        """
        raise NotImplementedError(f"{type(self).__name__} is not linear: its messages cannot be summed")
        yield

    @classmethod
    def rounds_many(
        cls,
        codecs: Sequence[Compressor],
        xs: Sequence[Tensor],
        states: Sequence[dict[str, Tensor]],
        seed: int,
        size: int,
        room: Room | None = None,
    ) -> ManyRounds:
        """:meth:`rounds` for several tensors, each with its own codec of this class and its own state, in joint sums.

        Returns the contributions of this rank and the means of all contributions, in the order and shapes of ``xs``. With ``room``
        they are written there.
        """
        comms = [c.rounds(x, s, key(seed, k), size) for k, (c, x, s) in enumerate(zip(codecs, xs, states, strict=True))]
        results = yield from together(comms)
        owns, means = [own for own, _ in results], [mean for _, mean in results]
        return (owns, means) if room is None else room.filled(owns, means)


Share = tuple[Compressor, list[int]]
Rounds = Generator[Tensor, Tensor, tuple[Tensor, Tensor]]


@dataclass(frozen=True)
class Room:
    """Output buffers of :meth:`Compressor.rounds_many`: contiguous tensors in the shapes of the signals.

    Attributes:
        means: Overwritten by the means.
        owns: The contributions of this rank, times ``factor``, are added to these. They may be the signals themselves: with the
            factor -1 the residual of error feedback remains, computed in place.
        factor: 1 or -1; ``None`` overwrites ``owns``.
        held: Only for ``LowRank(bits=4)``: the part of the signals that this device holds. All three are then the same memory.
    """

    means: Sequence[Tensor]
    owns: Sequence[Tensor]
    factor: float | None = None
    held: Held | None = None

    def filled(self, owns: Sequence[Tensor], means: Sequence[Tensor]) -> tuple[list[Tensor], list[Tensor]]:
        """Write these contributions and means to the buffers, and return the buffers."""
        for place, mean in zip(self.means, means, strict=True):
            place.copy_(mean)
        for k, own in enumerate(owns):
            self.put_each([k], [own])
        return list(self.owns), list(self.means)

    def put_each(self, indices: Sequence[int], owns: Sequence[Tensor]) -> None:
        """Write its contributions to several tensors, in few launches."""
        targets = [self.owns[k] for k in indices]
        if not targets:
            return
        if self.factor is None:
            copy_each(targets, owns)
        else:
            add_each(targets, owns, self.factor)


ManyRounds = Generator[Tensor, Tensor, tuple[list[Tensor], list[Tensor]]]


def combined(
    rule: Rule, weights: Sequence[float], vectors: Sequence[Callable[[], Tensor]], scale: float, like: Tensor
) -> Tensor:
    """Apply a combine rule to vectors like ``like``, times ``scale``; each is created when the rule asks for it."""

    def add(vector: Callable[[], Tensor], out: Tensor, weight: float) -> None:
        out.add_(vector(), alpha=weight * scale)

    result = torch.zeros_like(like)
    rule([(weight, partial(add, vector)) for weight, vector in zip(weights, vectors, strict=True)], result)
    return result


def together(comms: Sequence[Generator[Tensor, Tensor, T]]) -> Generator[Tensor, Tensor, list[T]]:
    """Run several generators of sums at the same time: tensors yielded in the same round are yielded as one vector."""
    results: dict[int, T] = {}
    sums: dict[int, Tensor | None] = dict.fromkeys(range(len(comms)))
    while True:
        parts: dict[int, Tensor] = {}
        for k, total in sums.items():
            try:
                parts[k] = next(comms[k]) if total is None else comms[k].send(total)
            except StopIteration as stop:
                results[k] = stop.value
        if not parts:
            return [results[k] for k in range(len(comms))]
        pieces = list(parts.values())
        answer = [(yield pieces[0])] if len(pieces) == 1 else split((yield join(pieces)), pieces)
        sums = dict(zip(parts, answer, strict=True))


def join(tensors: Sequence[Tensor]) -> Tensor:
    """Concatenate all elements to a new vector."""
    return torch.cat([t.reshape(-1) for t in tensors]) if tensors else torch.empty(0)


def split(vector: Tensor, like: Sequence[Tensor]) -> list[Tensor]:
    """Split a vector of :func:`join` into views of the original shapes."""
    cut = torch.split_with_sizes(vector, [t.numel() for t in like])
    return [piece.view(t.shape) for piece, t in zip(cut, like, strict=True)]
