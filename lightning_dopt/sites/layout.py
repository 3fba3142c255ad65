"""Which tensors a round sends, in which pieces. It follows from plan, names and shapes, so it is the same at all sites."""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import torch
from torch import Tensor

from lightning_dopt._utils.memory import release_freed_memory
from lightning_dopt._utils.random import key
from lightning_dopt.combine.robust import Robust
from lightning_dopt.compress import Identity, Int8
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.compress.packing import Packing
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Field, middle
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.elastic_checks import check_elastic
from lightning_dopt.sync.ladder import FRAGMENTS, codec_of
from lightning_dopt.sync.schedules import Every

from . import fitting
from .log import Offer, Record, Setting
from .options import OWNER

PIECES = 48
"""Pieces of a message of medium size: so many sites can share the work of averaging it."""
SMALLEST, LARGEST = 1 << 18, 1 << 23
"""Bytes of a piece. Small ones waste requests; large ones time out on slow links."""
BLOCK = 4096
"""Pieces begin at multiples of this, so that codecs with blocks give the same values as for the whole message."""
_MEANS = Int8(stochastic=True)

Shapes = Mapping[str, Sequence[int]]


def check_plan(plan: Plan) -> None:
    """Check that sites can follow a plan.

    Raises:
        ValueError: sites cannot follow the plan; the message names an alternative.
    """
    check_elastic(plan, OWNER, robust=True, back_to_back=True)
    if plan.state_dtype != "float32":
        raise RefusalError(
            f"{OWNER}(plan=...): state_dtype={plan.state_dtype!r}: sites keep this state on the host; use 'float32'"
        )
    for sync in plan:
        parts = as_compressor(sync.codec)[0].parts([(1024, 1024), (1024,)])
        if any(codec.sums_per_message > 1 for codec, _ in parts):
            raise RefusalError(
                f"{OWNER}(plan=...): Sync(codec={sync.codec!r}) needs several sums over all sites for one message, which a store "
                "cannot form; use Int8(), Int4() or TopK(...)"
            )
        if sync.apply.order != "atc":
            raise RefusalError(f"{OWNER}(plan=...): Sync(apply={sync.apply!r}): rounds follow a step; use order='atc'")


@dataclass(frozen=True)
class Piece:
    """A range of a fragment's elements that is encoded, stored and averaged on its own."""

    number: int
    """Index of this piece among those of all fragments."""
    fragment: Fragment
    start: int
    stop: int
    packing: Packing | None
    """``None`` if the elements are sent as they are."""
    signs: Packing | None = None
    """The packing in one bit, if the rounds fit the link."""

    @property
    def nbytes(self) -> int:
        """Length of a message."""
        return self.packing.nbytes if self.packing is not None else self._dense_bytes

    @property
    def mean_bytes(self) -> int:
        """Length of a mean."""
        return self._mean_packing.nbytes if self._mean_packing is not None else self._dense_bytes

    @property
    def _dense_bytes(self) -> int:
        return (self.stop - self.start) * self.fragment.dtype.itemsize

    @cached_property
    def _mean_packing(self) -> Packing | None:
        """Means of exact messages stay exact; others take unbiased 8 bits."""
        return None if self.packing is None else Packing([(_MEANS, [0])], [(self.stop - self.start,)])

    def of(self, offer: Offer) -> Piece:
        """Return the piece as an offer has it: written weights are not compressed."""
        if offer.written:
            return replace(self, packing=None)
        return self.in_signs() if offer.signs else self

    def in_signs(self) -> Piece:
        """Return the piece with one bit for each value, if it has such a packing."""
        return self if self.signs is None else replace(self, packing=self.signs)

    def seed(self, step: int) -> int:
        """Return the seed of the messages for a round; the first piece has that of the engine's lane."""
        seed = key(self.fragment.seed, step)
        return key(seed, self.start) if self.start else seed

    def zeros(self) -> Tensor:
        """Return a vector of zeros with the length of this piece."""
        return torch.zeros(self.stop - self.start, dtype=self.fragment.dtype, device="cpu")

    def release(self) -> None:
        """Return the memory that the work on a large piece has freed. Between messages it would stay with the process."""
        if self._dense_bytes > LARGEST / 4:
            release_freed_memory()

    def encode(self, values: Tensor, step: int, site: int, mean: bool = False) -> Tensor:
        """Return the message of the site with this number, or a mean, which is the same whoever computes it."""
        packing, seed = self._mean_packing if mean else self.packing, self.seed(step)
        if packing is None:
            return values.clone().view(torch.uint8)
        return packing.encode(values, seed, key(seed, -1) if mean else key(seed, site))

    def decode_add(self, message: Tensor, step: int, out: Tensor, weight: float, mean: bool = False) -> None:
        """Add ``weight`` times a message or a mean to ``out``."""
        packing = self._mean_packing if mean else self.packing
        if packing is None:
            out.add_(message.view(out.dtype), alpha=weight)
        else:
            packing.decode_add(message, out, weight, self.seed(step))


class Fragment:
    """The tensors of one sync as one vector, in the order of the engine's lane.

    Args:
        sync: The sync that sends the tensors.
        shapes: Shapes of the tensors, by name.
        dtype: Data type of anchors and messages.
        seed: Seed of random codecs.
        wide: Whether a fragment with variances takes float64, since float32 loses them next to the square of a large mean.
    """

    def __init__(self, sync: Sync, shapes: Shapes, dtype: torch.dtype, seed: int, wide: bool = False) -> None:
        self.sync, self.dtype, self.seed = sync, dtype, seed
        self.buffers = sync.what.slot == "buffers"
        self.merge = sync.apply.merge
        self.sender = Sender()
        """The facts about this site that the sync needs to shape its changes."""
        self.device = torch.device("cpu")
        """The device on which this site trains. Changes are shaped there, which is most of the arithmetic of a round."""
        self.slot: int | None = None
        """Which quarter of the model it is, or travels with, if the rounds fit the link."""
        self.fields: list[Field] = []
        self.numel = 0
        # As FlatTensors orders them, so that codecs give the engine's values.
        for name in sorted(shapes, key=lambda name: math.prod(shapes[name]) % 16 != 0):
            self.fields.append(Field(name, self.numel, torch.Size(shapes[name])))
            self.numel += self.fields[-1].numel
        self.names = [field.name for field in self.fields]
        self.pieces: list[Piece] = []
        self._given = dtype
        if wide and self._moments:
            self.dtype = torch.float64

    def cut(self, first: int, elements: int | None) -> None:
        """Cut the fragment into pieces, numbered from ``first``; ``elements`` sets their size."""
        compressor, memory = as_compressor(self.sync.codec)
        size = elements or self._piece_size(compressor)
        parts = compressor.parts([field.shape for field in self.fields])
        ranges: list[tuple[int, list[tuple[int, ...]]]] = []
        if len(parts) == 1 and not parts[0][0].layerwise and self.numel > size:
            compressor = parts[0][0]
            ranges = [(start, [(min(size, self.numel - start),)]) for start in range(0, self.numel, size)]
        else:  # the codec looks at single tensors
            for field in self.fields:
                if not ranges or field.offset + field.numel - ranges[-1][0] > size:
                    ranges.append((field.offset, []))
                ranges[-1][1].append(tuple(field.shape))
        scale = memory.scale if memory is not None else None
        for number, (start, shapes) in enumerate(ranges, first):
            packing = None if compressor.exact else Packing(compressor.parts(shapes), shapes, scale)
            signs = None
            if self.slot is not None and not self.buffers:
                one_bit, feedback = as_compressor(codec_of(1))
                assert feedback is not None
                signs = Packing(one_bit.parts(shapes), shapes, feedback.scale)
            self.pieces.append(Piece(number, self, start, start + sum(map(math.prod, shapes)), packing, signs))

    def halves(self) -> list[Fragment]:
        """Split it between the two tensors that are nearest to its middle, as the engine does. One tensor stays whole."""
        cut = middle(self.fields, self.numel)
        parts = [part for part in (self.fields[:cut], self.fields[cut:]) if part]
        return [Fragment(self.sync, {f.name: f.shape for f in part}, self.dtype, self.seed) for part in parts]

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
        shapes = [field.shape for field in self.fields]
        whole = (
            self.numel * self.dtype.itemsize if compressor.exact else Packing(compressor.parts(shapes), shapes).nbytes
        )
        wanted = min(max(whole / PIECES, SMALLEST), LARGEST) * self.numel / max(whole, 1)
        return math.ceil(min(max(wanted, 1), LARGEST) / BLOCK) * BLOCK

    def flatten(self, tensors: Mapping[str, Tensor]) -> Tensor:
        """Return the vector of its tensors. Variances of BatchNorm become second moments, which can be averaged."""
        flat = torch.empty(self.numel, dtype=self.dtype, device="cpu")
        views = {field.name: field.of(flat).copy_(tensors[field.name]) for field in self.fields}
        for variance, mean in self._moments:
            views[variance].addcmul_(views[mean], views[mean])
        return flat

    def tensors(self, flat: Tensor) -> dict[str, Tensor]:
        """Invert :meth:`flatten`; most tensors are views."""
        views = {field.name: field.of(flat) for field in self.fields}
        for variance, mean in self._moments:
            views[variance] = views[variance].addcmul(views[mean], views[mean], value=-1.0).clamp_(min=0.0)
        return {name: view.to(self._given) for name, view in views.items()}

    @cached_property
    def _moments(self) -> list[tuple[str, str]]:
        pairs = [(name, name.removesuffix("var") + "mean") for name in self.names if name.endswith("running_var")]
        return [pair for pair in pairs if self.buffers and pair[1] in self.names]


@dataclass(frozen=True)
class Round:
    """What one round sends, and when."""

    step: int
    """The step after which sites send."""
    fragments: list[Fragment]
    delay: int
    """Steps until the result is applied."""
    period: int
    """Steps in which all fragments are sent once."""
    earlier: int
    """The step of the last round of the same fragments."""
    following: int
    """The step of the next round, unless this round's record decides otherwise."""
    following_earlier: int
    """The step of the last round of that round's fragments."""
    signs: bool = False
    """Whether messages have one bit for each value."""

    @cached_property
    def pieces(self) -> list[Piece]:
        """The pieces of its fragments; :meth:`Piece.of` gives them the packing of an offer."""
        return [piece for fragment in self.fragments for piece in fragment.pieces]

    @cached_property
    def nbytes(self) -> int:
        """Length of a site's messages."""
        return sum((piece.in_signs() if self.signs else piece).nbytes for piece in self.pieces)


class Layout:
    """The fragments of a model under a plan, and the steps of their rounds.

    Args:
        plan: A plan that has passed :func:`check_plan`.
        parameters: Shapes of the trained parameters, by name.
        buffers: Shapes of the buffers that are averaged, in the rounds of the first sync.
        dtype: Data type of anchors and messages.
        piece_elements: Size of the pieces; ``None`` chooses it by the length of the messages.
        wide: See :class:`Fragment`; runs of earlier releases are without.
        fitted: Whether the rounds fit the link. Records then set their steps, and only :meth:`round_after` knows them.

    Raises:
        ValueError: a parameter is in no sync, or in two.
    """

    sparse_changes = False
    """Whether this site mostly trains tables or weights of 16 bits. Few of these move in a round, which signs carry badly."""

    def __init__(
        self,
        plan: Plan,
        parameters: Shapes,
        buffers: Shapes | None = None,
        dtype: torch.dtype = torch.float32,
        piece_elements: int | None = None,
        wide: bool = True,
        fitted: bool = False,
    ) -> None:
        self.plan, self.dtype, self.wide, self.fitted = plan, dtype, wide, fitted
        self._arguments = plan, parameters, buffers, dtype, piece_elements
        self.shapes = {name: list(shape) for name, shape in {**parameters, **(buffers or {})}.items()}
        sizes = {name: math.prod(shape) for name, shape in parameters.items()}
        chosen = [sync.what.select(sizes) for sync in plan]
        _check_partition(sizes, chosen)
        self.fragments = [
            Fragment(sync, {name: parameters[name] for name in names}, dtype, key(plan.sync_seed(index), 0))
            for index, (sync, names) in enumerate(zip(plan, chosen, strict=True))
            if names
        ]
        if fitted:
            self.fragments = _quarters(self.fragments)
        first = self.fragments[0].sync
        assert isinstance(first.when, Every)
        self.period, self.delay = first.when.n, first.apply.delay
        self.robust = any(isinstance(sync.combine, Robust) for sync in plan)
        if buffers:
            sync = Sync(first.when, "buffers", codec=Identity(), combine=first.combine)
            self.fragments.append(Fragment(sync, buffers, dtype, 0, wide))
            self.fragments[-1].slot = self.fragments[0].slot
        for fragment in self.fragments:
            fragment.cut(sum(len(other.pieces) for other in self.fragments), piece_elements)

    def as_in(self, model: Mapping[str, Any]) -> Layout:
        """Return this layout as the run with this ``model.json`` stores it."""
        return self.with_options(model.get("wide", False), model.get("fitted", False))

    def with_options(self, wide: bool, fitted: bool) -> Layout:
        """Return the layout of the same tensors with these options."""
        if (wide, fitted) == (self.wide, self.fitted):
            return self
        layout = Layout(*self._arguments, wide, fitted)
        layout.sparse_changes = self.sparse_changes
        for fragment in layout.fragments:
            fragment.sender = self.fragments[0].sender
            fragment.device = self.fragments[0].device
        return layout

    def round_after(self, record: Record) -> Round:
        """Return the round that follows a record."""
        if self.fitted:
            return self.round_of(self.setting_after(record))
        return self.round_at(self.after(max(record.step, record.reached)))

    def rounds_after(self, record: Record) -> Iterator[Round]:
        """Yield the rounds that follow a record, as they will be unless a later record decides otherwise."""
        if self.fitted:
            setting = self.setting_after(record)
            while True:
                yield self.round_of(setting)
                setting = fitting.following(setting, self.slots)
        due = self.round_after(record)
        while True:
            yield due
            due = self.round_at(due.following)

    @staticmethod
    def setting_after(record: Record) -> Setting:
        """Return the setting of the round that follows a record, if the rounds fit the link."""
        return record.setting or fitting.first_setting(record.step)

    def round_at(self, step: int) -> Round:
        """Return the round at a step of a plan with fixed rounds."""
        following = self.after(step)
        return Round(
            step, self.due(step), self.delay, self.period, step - self.period, following, following - self.period
        )

    def round_of(self, setting: Setting) -> Round:
        """Return the round with this setting."""
        following = fitting.following(setting, self.slots)
        return Round(
            step=setting.step,
            fragments=[fragment for fragment in self.fragments if fragment.slot == setting.slot],
            delay=setting.overlap,
            period=FRAGMENTS * setting.turn,
            earlier=setting.earlier[setting.slot],
            following=following.step,
            following_earlier=following.earlier[following.slot],
            signs=setting.bits == 1,
        )

    @cached_property
    def slots(self) -> list[int]:
        """The quarters that have tensors, if the rounds fit the link."""
        return sorted({fragment.slot for fragment in self.fragments if fragment.slot is not None})

    @cached_property
    def rounds_per_period(self) -> int:
        """The number of rounds in which all fragments are sent once."""
        return len(self.slots) or sum(bool(self.due(step)) for step in range(self.period + 1, 2 * self.period + 1))

    def due(self, step: int) -> list[Fragment]:
        """Return the fragments that the plan sends at a step."""
        return [fragment for fragment in self.fragments if fragment.sync.when.due(step)]

    def pieces(self, step: int) -> list[Piece]:
        """Return the pieces that the plan sends at a step."""
        return [piece for fragment in self.due(step) for piece in fragment.pieces]

    def after(self, step: int) -> int:
        """Return the step of the plan's first round after a step."""
        step += 1
        while not self.due(step):
            step += 1
        return step

    @cached_property
    def snapshot_bytes(self) -> int:
        """Rough size of a snapshot: the anchors, and one tensor of outer state for each."""
        copies = [(1 if f.sync.outer is None else 2) * f.numel for f in self.fragments]
        return sum(copies) * self.dtype.itemsize

    def describe(self) -> dict[str, Any]:
        """Return the description of this layout for ``model.json``, as plain data."""
        return {
            "period": self.period,
            "dtype": str(self.dtype).removeprefix("torch."),
            "wide": self.wide,
            "fitted": self.fitted,
            "shapes": self.shapes,
            "fragments": [{"names": f.names, "buffers": f.buffers} for f in self.fragments],
            "pieces": [[p.stop - p.start, p.nbytes, p.mean_bytes] for f in self.fragments for p in f.pieces],
        }


def _quarters(fragments: Sequence[Fragment]) -> list[Fragment]:
    """Return the halves of the two fragments of ``slow_link``, which take turns on the link."""
    quarters = []
    for number, fragment in enumerate(fragments):
        for slot, half in enumerate(fragment.halves(), 2 * number):
            half.slot = slot
            quarters.append(half)
    return quarters


def _check_partition(sizes: Mapping[str, int], chosen: Sequence[Sequence[str]]) -> None:
    counts = dict.fromkeys(sizes, 0)
    for name in (name for names in chosen for name in names):
        counts[name] += 1
    if not counts:
        raise RefusalError(f"{OWNER}: the module has no trainable parameters")
    for name, count in counts.items():
        if count != 1:
            raise RefusalError(
                f"{OWNER}(plan=...): the parameter {name!r} is in {count} syncs, but the run has one anchor for each; select "
                "it once, or freeze it"
            )
