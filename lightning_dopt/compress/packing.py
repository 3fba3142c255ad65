"""Layout of a message: which compressor encodes which of its tensors, one by one or as one vector."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import accumulate

import torch
from torch import Tensor

from lightning_dopt._utils import later as _later
from lightning_dopt._utils.random import key
from lightning_dopt.compress._held import Held
from lightning_dopt.compress._wire import DEVICE_TILE, TILE, section, span
from lightning_dopt.compress.base import Compressor, Room, Rounds, Rule, Shape, Share, numel, together

Scale = Callable[[Shape, Compressor], float]
_STACK = 1 << 20
"""Elements that are encoded in one pass at most: they are copied next to each other."""


@dataclass(frozen=True)
class Piece:
    """Tensors of a message that a compressor encodes together."""

    codec: Compressor
    members: tuple[int, ...]
    """Their indices in the message."""
    shape: tuple[int, ...]
    """Shape that the compressor gets: that of a single tensor, one vector of all members, or equal tensors stacked."""
    stretches: tuple[tuple[int, int], ...]
    """Their positions in the flat message: first and last element, neighbors merged."""
    scale: float
    """Factor on the decoded message, see :meth:`Memory.scale`."""
    nbytes: int
    """Bytes of this part of the message."""
    whole: bool
    """Whether it is one vector of the whole message; then it uses the seed of the message unchanged."""

    def take(self, flat: Tensor, room: Tensor | None = None) -> Tensor:
        """Return the members' elements: a view if they are contiguous, else a copy, in the front of ``room`` if given."""
        parts = [span(flat, first, last) for first, last in self.stretches]
        out = None if room is None else room[: numel(self.shape)]
        vector = parts[0] if len(parts) == 1 else torch.cat([flat[:0], *parts], out=out)
        return vector if len(self.shape) == 1 else vector.view(self.shape)

    def give(self, value: Tensor, flat: Tensor) -> None:
        """Write elements returned by :meth:`take` back to their positions."""
        parts = value.reshape(-1).split_with_sizes([last - first for first, last in self.stretches])
        for (first, last), part in zip(self.stretches, parts, strict=True):
            flat[first:last] = part

    def spread(self, flat: Tensor) -> None:
        """:meth:`give` for elements that lie at the front of ``flat`` itself; the stretches must ascend."""
        end, step = numel(self.shape), TILE if flat.is_cpu else DEVICE_TILE
        for first, last in reversed(self.stretches):
            shift = last - end
            for stop in range(last, first, -step) if shift else ():
                begin = max(first, stop - step)
                flat[begin:stop] = flat[begin - shift : stop - shift].clone()
            end -= last - first


class Packing:
    """The layout of a message: constant as long as the compressor's :meth:`Compressor.parts` are.

    Args:
        parts: Compressors, each with the indices of its tensors; every tensor occurs once.
        shapes: Shapes of the tensors, which are concatenated in the flat message.
        scale: Factor on decoded tensors by shape and compressor; ``None`` is 1.
    """

    def __init__(self, parts: Sequence[Share], shapes: Sequence[Shape], scale: Scale | None = None) -> None:
        self.shapes = [tuple(shape) for shape in shapes]
        ends = [0, *accumulate(map(numel, self.shapes))]
        self.scale = scale
        whole = len(parts) == 1 and not parts[0][0].layerwise
        self.pieces = [
            self._piece(codec, tuple(members), ends, scale, whole) for codec, members in _stacked(parts, self.shapes)
        ]
        self.nbytes = sum(piece.nbytes for piece in self.pieces)
        """Length of a message."""
        self._placed = list(zip(self.pieces, accumulate((p.nbytes for p in self.pieces), initial=0), strict=False))
        """Each piece with its first byte in a message."""
        scattered = [p for p in self.pieces if len(p.stretches) > 1 and list(p.stretches) == sorted(p.stretches)]
        large = [piece for piece in scattered if numel(piece.shape) > _STACK]
        self._in_front = max(large, key=lambda piece: numel(piece.shape), default=None)
        """A large scattered piece. It is decoded first, in the front of the result, which saves a vector of its size."""

    def repacked(self, parts: Sequence[Share]) -> Packing:
        """Return the layout of the same tensors with other compressors."""
        return Packing(parts, self.shapes, self.scale)

    def _piece(
        self, codec: Compressor, members: tuple[int, ...], ends: list[int], scale: Scale | None, whole: bool
    ) -> Piece:
        stretches: list[tuple[int, int]] = []
        for i in members:
            if stretches and stretches[-1][1] == ends[i]:
                stretches[-1] = (stretches[-1][0], ends[i + 1])
            else:
                stretches.append((ends[i], ends[i + 1]))
        shape = self.shapes[members[0]] if codec.layerwise else (sum(numel(self.shapes[i]) for i in members),)
        factor = 1.0 if scale is None else scale(shape, codec)
        if codec.layerwise and len(members) > 1:
            many = codec.stacked()
            assert many is not None
            codec, shape = many, (len(members), *shape)
        return Piece(codec, members, shape, tuple(stretches), factor, codec.payload_bytes(shape), whole)

    def encode(self, value: Tensor, seed: int, own_seed: int, room: Tensor | None = None) -> Tensor:
        """Encode a flat tensor. The message never shares memory with ``value``, which may change before it is sent.

        Args:
            value: The tensor.
            seed: For compressors that draw the same on all ranks.
            own_seed: For those that draw independently on each rank.
            room: Another vector like ``value`` that may be overwritten; it saves a copy of scattered tensors.
        """
        messages = []
        for piece in self.pieces:
            taken = piece.take(value, room if piece is self._in_front else None)
            messages.append(piece.codec.encode(taken, _seed(piece, own_seed if piece.codec.private else seed)))
        if len(messages) > 1:
            return torch.cat(messages)
        (message,) = messages
        aliased = message.untyped_storage().data_ptr() == value.untyped_storage().data_ptr()
        return message.clone() if aliased else message

    def decode_add(self, payload: Tensor, out: Tensor, weight: float, seed: int) -> None:
        """Add ``weight`` times the scaled decoded message to the flat tensor ``out``."""
        for piece, start in self._placed:
            part, factor = span(payload, start, start + piece.nbytes), weight * piece.scale
            target = piece.take(out)
            piece.codec.decode_add(part, target, factor, _seed(piece, seed))
            if len(piece.stretches) != 1:  # take returned a copy
                piece.give(target, out)

    def decode_sum(self, messages: Sequence[tuple[float, Tensor]], out: Tensor, seed: int) -> Tensor:
        """Overwrite the flat tensor ``out`` with the weighted sum of the decoded messages, and return it."""
        if not messages:
            return out.zero_()
        for piece, parts, target in self._targets(messages, out):
            for k, (weight, part) in enumerate(parts):
                decode = piece.codec.decode_add if k else piece.codec.decode_into
                decode(part, target, weight * piece.scale, _seed(piece, seed))
        return out

    def combine(self, rule: Rule, messages: Sequence[tuple[float, Tensor]], out: Tensor, seed: int) -> None:
        """Overwrite the flat tensor ``out`` with weighted messages, combined by their :meth:`Compressor.coefficients`."""
        for piece, parts, target in self._targets(messages, out):
            piece.codec.add_combined(rule, parts, target.zero_(), piece.scale, _seed(piece, seed))

    def _targets(
        self, messages: Sequence[tuple[float, Tensor]], out: Tensor
    ) -> Iterator[tuple[Piece, list[tuple[float, Tensor]], Tensor]]:
        """For each piece, its part of each message, and an uninitialized tensor, which is in ``out`` afterwards."""
        for piece, start in sorted(self._placed, key=lambda pair: pair[0] is not self._in_front):
            parts = [(weight, span(payload, start, start + piece.nbytes)) for weight, payload in messages]
            if piece is self._in_front:
                yield piece, parts, out[: numel(piece.shape)].view(piece.shape)
                piece.spread(out)
                continue
            scattered = len(piece.stretches) != 1
            target = out.new_empty(piece.shape) if scattered else piece.take(out)
            yield piece, parts, target
            if scattered:
                piece.give(target, out)

    def check(self, payload: Tensor, refuse: Callable[[str], Exception] = ValueError) -> None:
        """Check a message before it is decoded: its length, and its scales or few values.

        Args:
            payload: The message.
            refuse: Creates the error from its text.

        Raises:
            ValueError: it has the wrong length, or a number that is not finite (on an accelerator raised one step later).
        """
        if payload.numel() != self.nbytes:
            raise refuse(f"damaged message: {payload.numel()} bytes instead of {self.nbytes}")
        for piece, start in self._placed:
            place = piece.codec.floats_at(piece.shape)
            if place is not None and place[1]:
                numbers = section(payload, start + place[0], place[1], torch.float32)
                _later.check(numbers.sum(dtype=torch.float64), partial(_refuse_numbers, piece.codec, refuse))

    def roundtrip(self, value: Tensor, seed: int, own_seed: int) -> Tensor:
        """Return the scaled tensor that receivers decode for ``value``."""
        if len(self.pieces) == 1:
            (piece,) = self.pieces
            there = piece.codec.roundtrip(piece.take(value), _seed(piece, own_seed if piece.codec.private else seed))
            return there.mul_(piece.scale).view(-1)
        out = torch.zeros_like(value)
        self.decode_add(self.encode(value, seed, own_seed), out, 1.0, seed)
        return out

    def rounds(
        self,
        value: Tensor,
        state: dict[str, Tensor],
        seed: int,
        size: int,
        out: Tensor | None = None,
        moved: tuple[Tensor, float] | None = None,
        held: Held | None = None,
    ) -> Rounds:
        """Sum one message over the ranks, for linear codecs; see :meth:`Compressor.rounds`.

        The mean is written to ``out`` if given. With ``moved = (tensor, factor)`` the contribution of this rank, times the factor,
        is added to that tensor, which may be ``value`` itself; an empty tensor is returned instead of the contribution.
        For ``held`` see :class:`Room`.

        Pieces with the same class of compressor are batched (:meth:`Compressor.rounds_many`), and simultaneous sums are joined to
        one vector. The state of a piece is stored under the index of its first tensor.
        """
        if self.pieces[0].whole:
            (piece,) = self.pieces
            own, mean = yield from piece.codec.rounds(piece.take(value), state, seed, size)
            return _moved(_scaled(own, piece.scale), moved), _scaled(mean, piece.scale)
        classes: dict[type[Compressor], list[Piece]] = {}
        for piece in self.pieces:
            classes.setdefault(type(piece.codec), []).append(piece)
        groups = list(classes.values())
        states = [[_part_of(state, piece) for piece in group] for group in groups]
        mean = torch.empty_like(value) if out is None else out
        # If all pieces are views of the message, results can be written directly to their final positions.
        direct = all(len(piece.stretches) == 1 and piece.scale == 1.0 for piece in self.pieces)
        own, factor = moved if direct and moved is not None else (torch.empty_like(value), None)
        rooms = [
            Room([p.take(mean) for p in group], [p.take(own) for p in group], factor, held) if direct else None
            for group in groups
        ]
        comms = [
            kind.rounds_many([p.codec for p in group], [p.take(value) for p in group], those, seed, size, room)
            for (kind, group), those, room in zip(classes.items(), states, rooms, strict=True)
        ]
        results = yield from together(comms)
        for group, those, (owns, means) in zip(groups, states, results, strict=True):
            for piece, kept, mine, all_ in zip(group, those, owns, means, strict=True):
                if not direct:
                    piece.give(_scaled(mine, piece.scale), own)
                    piece.give(_scaled(all_, piece.scale), mean)
                state.update({f"{piece.members[0]}.{name}": tensor for name, tensor in kept.items()})
        return (value.new_empty(0) if factor is not None else _moved(own, moved)), mean


def _stacked(parts: Sequence[Share], shapes: Sequence[Shape]) -> list[Share]:
    """Put small tensors of equal shape together where one pass can encode them."""
    found: list[Share] = []
    open_: dict[tuple[Compressor, Shape], list[int]] = {}
    for codec, members in parts:
        shape = tuple(shapes[members[0]]) if members else ()
        room = _STACK // max(1, numel(shape))
        if not codec.layerwise or room < 2 or codec.stacked() is None:
            found.append((codec, members))
            continue
        group = open_.get((codec, shape))
        if group is None or len(group) == room:
            group = open_[codec, shape] = []
            found.append((codec, group))
        group.extend(members)
    return found


def _refuse_numbers(codec: Compressor, refuse: Callable[[str], Exception], total: list[float]) -> None:
    if not math.isfinite(total[0]):
        raise refuse(
            f"{codec!r}: a scale or value of a message is not finite: it is damaged, or the sender's values were not finite"
        )


def _scaled(value: Tensor, scale: float) -> Tensor:
    return value if scale == 1.0 else value.mul_(scale)


def _moved(own: Tensor, moved: tuple[Tensor, float] | None) -> Tensor:
    """Add the contribution to the tensor of ``moved``, and return an empty tensor; without ``moved`` return it."""
    if moved is None:
        return own
    moved[0].add_(own.view(-1), alpha=moved[1])
    return own.new_empty(0)


def _seed(piece: Piece, seed: int) -> int:
    return seed if piece.whole else key(seed, piece.members[0])


def _part_of(state: dict[str, Tensor], piece: Piece) -> dict[str, Tensor]:
    prefix = f"{piece.members[0]}."
    return {name[len(prefix) :]: tensor for name, tensor in state.items() if name.startswith(prefix)}
