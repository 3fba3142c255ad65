"""A fragment of the model as one vector, and the pieces in which it is encoded and stored."""

from __future__ import annotations

import copy
import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import torch
from torch import Tensor

from lightning_dopt._utils.memory import release_freed_memory
from lightning_dopt._utils.random import key
from lightning_dopt.compress import Int4, Int8
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.compress.packing import Packing
from lightning_dopt.engine import staging
from lightning_dopt.flat.slots import Field, copy_each, middle
from lightning_dopt.outer import Pooled
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Sync
from lightning_dopt.sync.ladder import codec_of
from lightning_dopt.sync.schedules import Every
from lightning_dopt_command.store.log import Offer

PIECES = 48
"""Pieces of a message of medium size: so many sites can share the work of averaging it."""
SMALLEST, LARGEST = 1 << 18, 1 << 23
"""Bytes of a piece. Small ones waste requests; large ones time out on slow links."""
BLOCK = 4096
"""Pieces begin at multiples of this, so that codecs with blocks give the same values as for the whole message."""
SMALL_MEANS, _FINE_MEANS = Int4(stochastic=True), Int8(stochastic=True)
"""The codecs of means. Unbiased rounding needs no error feedback, so any site can take over from one that has died."""
_COARSE = 5 / 8
"""Bytes for each value of a message up to which its own error is larger than that of a small mean."""

Shapes = Mapping[str, Sequence[int]]


@dataclass(frozen=True)
class StoredPiece:
    """A range of a fragment's elements that is encoded, stored and averaged on its own."""

    number: int
    """Index of this piece among those of all fragments."""
    fragment: FlatFragment
    start: int
    stop: int
    packing: Packing | None
    """``None`` if the elements are sent as they are."""
    signs: Packing | None = None
    """The packing in one bit, if the rounds fit the link."""

    @property
    def numel(self) -> int:
        """Number of elements."""
        return self.stop - self.start

    @property
    def nbytes(self) -> int:
        """Length of a message."""
        if self.packing is None:
            return self._dense_bytes
        return self.packing.nbytes

    @property
    def mean_bytes(self) -> int:
        """Length of a mean."""
        if self._mean_packing is None:
            return self._dense_bytes
        return self._mean_packing.nbytes

    @property
    def tail_bytes(self) -> int:
        """What a mean counts towards the next snapshot. Smaller means must not let more changes pile up at the store."""
        return max(self.mean_bytes, self.numel)

    @property
    def _dense_bytes(self) -> int:
        return self.numel * self.fragment.dtype.itemsize

    @cached_property
    def _mean_packing(self) -> Packing | None:
        """Means of exact messages stay exact."""
        if self.packing is None:
            return None
        return Packing([(self.fragment.mean_codec, [0])], [(self.numel,)])

    def of(self, offer: Offer) -> StoredPiece:
        """Return the piece with the packing that an offer has used. Written weights are not compressed."""
        if offer.written:
            return replace(self, packing=None)
        if offer.signs:
            return self.in_signs()
        return self

    def in_signs(self) -> StoredPiece:
        """Return the piece with one bit for each value, if it has such a packing."""
        if self.signs is None:
            return self
        return replace(self, packing=self.signs)

    def seed(self, step: int) -> int:
        """Return the seed of the messages for a round; the first piece has that of the engine's lane."""
        seed = key(self.fragment.seed, step)
        if self.start == 0:
            return seed
        return key(seed, self.start)

    def zeros(self) -> Tensor:
        """Return a vector of zeros with the length of this piece, where the fragment's state is."""
        return torch.zeros(self.numel, dtype=self.fragment.dtype, device=self.fragment.state_device)

    def release(self) -> None:
        """Give freed memory back to the system, if the piece is large. The allocator would otherwise keep it."""
        if self._dense_bytes > LARGEST / 4 and self.fragment.state_device.type == "cpu":
            release_freed_memory()

    def encode(self, values: Tensor, step: int, site: int, mean: bool = False) -> Tensor:
        """Return the message of the site with this number, or a mean, in CPU memory."""
        packing = self.packing
        if mean:
            packing = self._mean_packing
            site = -1
        if packing is None:
            return values.to("cpu", copy=True).view(torch.uint8)
        seed = self.seed(step)
        return packing.encode(values, seed, key(seed, site)).cpu()

    def decode_add(self, message: Tensor, step: int, out: Tensor, weight: float, mean: bool = False) -> None:
        """Add ``weight`` times a message or a mean to ``out``."""
        packing = self._mean_packing if mean else self.packing
        message = staging.to(message, out.device)
        if packing is None:
            out.add_(message.view(out.dtype), alpha=weight)
        else:
            packing.decode_add(message, out, weight, self.seed(step))


class _Span(NamedTuple):
    """The place of a piece in its fragment, and the shapes that its codec sees."""

    start: int
    shapes: list[tuple[int, ...]]


class FlatFragment:
    """The tensors of one sync as one vector, in the order of the engine's lane.

    Args:
        sync: The sync that sends the tensors.
        shapes: Shapes of the tensors, by name.
        dtype: Data type of anchors and messages.
        seed: Seed of random codecs.
        wide: Whether a fragment with variances takes float64, since float32 loses them next to the square of a large mean.
    """

    def __init__(self, sync: Sync, shapes: Shapes, dtype: torch.dtype, seed: int, wide: bool = False) -> None:
        self.sync = sync
        self.dtype = dtype
        self.seed = seed
        self.buffers = sync.what.slot == "buffers"
        self.merge = sync.apply.merge
        self.sender = Sender()
        """The facts about this site that the sync needs to shape its changes."""
        self.device = torch.device("cpu")
        """The device on which this site trains. Changes are shaped there, which is most of the arithmetic of a round."""
        self.state_device = torch.device("cpu")
        """The device on which messages are decoded. The run's anchor moves there before it is next sent."""
        self.slot: int | None = None
        """Which quarter of the model it is, or travels with, if the rounds fit the link."""
        self.fields: list[Field] = []
        self.numel = 0
        # As FlatTensors orders them, so that codecs give the engine's values.
        for name in sorted(shapes, key=lambda name: math.prod(shapes[name]) % 16 != 0):
            self.fields.append(Field(name, self.numel, torch.Size(shapes[name])))
            self.numel += self.fields[-1].numel
        self.names = [field.name for field in self.fields]
        self.pieces: list[StoredPiece] = []
        self.mean_codec: Compressor = _FINE_MEANS
        self._model_dtype = dtype
        if wide and self._moments:
            self.dtype = torch.float64

    @property
    def pools(self) -> bool:
        """Whether its messages are gradients."""
        return isinstance(self.sync.outer, Pooled)

    @property
    def without_momentum(self) -> list[str]:
        """The names of its tensors for which the outer step clears the momentum."""
        if self.sync.outer is None:
            return []
        of_model = self.sync.outer.without_momentum(self.sender)
        return [name for name in self.names if name in of_model]

    def cut(self, first: int, elements: int | None, small_means: bool = False) -> None:
        """Cut the fragment into pieces, numbered from ``first``; ``elements`` sets their size."""
        compressor, memory = as_compressor(self.sync.codec)
        # A large matrix tells the bits of a codec, without the scales that weigh on small tensors.
        large = [(1024, 1024)]
        if small_means and Packing(compressor.parts(large), large).nbytes <= _COARSE * 1024**2:
            self.mean_codec = SMALL_MEANS
        size = elements or self._piece_size(compressor)
        parts = compressor.parts([field.shape for field in self.fields])
        first_codec, _ = parts[0]
        if len(parts) == 1 and not first_codec.layerwise and self.numel > size:
            compressor = first_codec
            spans = [_Span(start, [(min(size, self.numel - start),)]) for start in range(0, self.numel, size)]
        else:
            spans = self._spans_of_whole_tensors(size)
        scale = memory.scale if memory is not None else None
        for number, (start, shapes) in enumerate(spans, first):
            packing = None
            if not compressor.exact:
                packing = Packing(compressor.parts(shapes), shapes, scale)
            stop = start + sum(map(math.prod, shapes))
            self.pieces.append(StoredPiece(number, self, start, stop, packing, self._sign_packing(shapes)))

    def _spans_of_whole_tensors(self, size: int) -> list[_Span]:
        """Group the tensors into spans of up to ``size`` elements, for a codec that looks at single tensors."""
        spans: list[_Span] = []
        for field in self.fields:
            if not spans or field.offset + field.numel - spans[-1].start > size:
                spans.append(_Span(field.offset, []))
            spans[-1].shapes.append(tuple(field.shape))
        return spans

    def _sign_packing(self, shapes: list[tuple[int, ...]]) -> Packing | None:
        if self.slot is None or self.buffers:
            return None
        one_bit, feedback = as_compressor(codec_of(1))
        assert feedback is not None
        return Packing(one_bit.parts(shapes), shapes, feedback.scale)

    def release_memory(self) -> None:
        """Give freed memory back to the system, if the fragment has large pieces."""
        self.pieces[0].release()

    def halves(self) -> list[FlatFragment]:
        """Split it between the two tensors that are nearest to its middle, as the engine does. One tensor stays whole."""
        cut = middle(self.fields, self.numel)
        parts = [part for part in (self.fields[:cut], self.fields[cut:]) if part]
        return [FlatFragment(self.sync, {f.name: f.shape for f in part}, self.dtype, self.seed) for part in parts]

    def sync_in(self, period: int, signs: bool) -> Sync:
        """Return the sync as it runs in a round with this period and these bits."""
        if self.slot is None or self.buffers:
            return self.sync
        sync = copy.copy(self.sync)
        sync.when = Every(period)
        if signs:
            sync.codec = codec_of(1)
        return sync

    def _piece_size(self, compressor: Compressor) -> int:
        """Return the number of elements in a piece."""
        shapes = [field.shape for field in self.fields]
        message_bytes = self.numel * self.dtype.itemsize
        if not compressor.exact:
            message_bytes = Packing(compressor.parts(shapes), shapes).nbytes
        piece_bytes = min(max(message_bytes / PIECES, SMALLEST), LARGEST)
        elements = piece_bytes * self.numel / max(message_bytes, 1)
        # A piece is decoded as a whole, so its elements are limited as well as its bytes.
        elements = min(max(elements, 1), LARGEST)
        return math.ceil(elements / BLOCK) * BLOCK

    def flatten(self, tensors: Mapping[str, Tensor], device: torch.device | str = "cpu") -> Tensor:
        """Return the vector of its tensors. Variances of BatchNorm become second moments, which can be averaged."""
        flat = torch.empty(self.numel, dtype=self.dtype, device=device)
        views = {field.name: field.of(flat) for field in self.fields}
        sources = [tensors[name] for name in views]
        if sources and not flat.is_cpu and all(source.device == flat.device for source in sources):
            copy_each(list(views.values()), sources)
        else:
            for view, source in zip(views.values(), sources, strict=True):
                staging.copy(view, source)
        for variance, mean in self._moments:
            views[variance].addcmul_(views[mean], views[mean])
        return flat

    def tensors(self, flat: Tensor) -> dict[str, Tensor]:
        """Invert :meth:`flatten`; most tensors are views."""
        views = {field.name: field.of(flat) for field in self.fields}
        for variance, mean in self._moments:
            views[variance] = views[variance].addcmul(views[mean], views[mean], value=-1.0).clamp_(min=0.0)
        return {name: view.to(self._model_dtype) for name, view in views.items()}

    @cached_property
    def _moments(self) -> list[tuple[str, str]]:
        """The names of each running variance and its running mean."""
        if not self.buffers:
            return []
        pairs = [(name, name.removesuffix("var") + "mean") for name in self.names if name.endswith("running_var")]
        return [(variance, mean) for variance, mean in pairs if mean in self.names]
