"""Which fragments each round sends. This follows from the plan, the names and the shapes, so it is the same at all sites."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

import torch

from lightning_dopt._utils.random import key
from lightning_dopt.combine.robust import Robust
from lightning_dopt.compress import Identity
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.traits import with_rotation
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.elastic_checks import check_elastic
from lightning_dopt.sync.ladder import FRAGMENTS
from lightning_dopt.sync.schedules import Every
from lightning_dopt_command.store.log import Record, Setting

from . import compact, fitting
from .fragments import FlatFragment, Shapes, StoredPiece
from .options import OWNER

_OPTIONS = ("wide", "fitted", "rotates", "small_means")


def check_plan(plan: Plan) -> None:
    """Check that sites can follow a plan.

    Raises:
        ValueError: sites cannot follow the plan; the message names an alternative.
    """
    check_elastic(plan, OWNER, robust=True, back_to_back=True)
    if plan.state_dtype != "float32":
        raise RefusalError(
            f"{OWNER}(plan=...): state_dtype={plan.state_dtype!r}: machines share this state; use 'float32'"
        )
    for sync in plan:
        compressor, _ = as_compressor(sync.codec)
        # The model is not known yet, so a matrix and a vector stand in for it.
        parts = compressor.parts([(1024, 1024), (1024,)])
        if any(codec.sums_per_message > 1 for codec, _ in parts):
            raise RefusalError(
                f"{OWNER}(plan=...): Sync(codec={sync.codec!r}) needs several sums over all machines for one message, "
                "which a store cannot form; use Int8(), Int4() or TopK(...)"
            )
        if sync.apply.order != "atc":
            raise RefusalError(f"{OWNER}(plan=...): Sync(apply={sync.apply!r}): rounds follow a step; use order='atc'")


@dataclass(frozen=True)
class Round:
    """What one round sends, and when."""

    step: int
    """The step after which sites send."""
    fragments: list[FlatFragment]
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
    def pieces(self) -> list[StoredPiece]:
        """The pieces of its fragments; :meth:`StoredPiece.of` gives them the packing of an offer."""
        return [piece for fragment in self.fragments for piece in fragment.pieces]

    @cached_property
    def nbytes(self) -> int:
        """Length of a site's messages."""
        if self.signs:
            return sum(piece.in_signs().nbytes for piece in self.pieces)
        return sum(piece.nbytes for piece in self.pieces)


@dataclass(eq=False, repr=False)
class Layout:
    """The fragments of a model under a plan, and the steps of their rounds.

    Args:
        plan: A plan that has passed :func:`check_plan`.
        parameters: Shapes of the trained parameters, by name.
        buffers: Shapes of the buffers that are averaged, in the rounds of the first sync.
        dtype: Data type of anchors and messages.
        piece_elements: Size of the pieces; ``None`` chooses it by the length of the messages.
        wide: See :class:`FlatFragment`.
        fitted: Whether the rounds fit the link. Records then set their steps, and only :meth:`round_after` knows them.
        rotates: Whether a plan with one bit rotates its changes.
        small_means: Whether the means of coarse messages have four bits rather than eight.

    Raises:
        ValueError: a parameter is in no sync, or in two.
    """

    sparse_changes = False
    """Whether this site mostly trains tables or weights of 16 bits. Few of these move in a round, which signs carry badly."""
    wants_rotation = False
    """The value of ``rotates`` for a run that this site starts."""

    plan: Plan
    parameters: Shapes
    buffers: Shapes | None = None
    dtype: torch.dtype = torch.float32
    piece_elements: int | None = None
    wide: bool = True
    fitted: bool = False
    rotates: bool = False
    small_means: bool = True

    def __post_init__(self) -> None:
        self.shapes = {name: list(shape) for name, shape in {**self.parameters, **(self.buffers or {})}.items()}
        sizes = {name: math.prod(shape) for name, shape in self.parameters.items()}
        chosen = [sync.what.select(sizes) for sync in self.plan]
        _check_partition(sizes, chosen)
        self.fragments: list[FlatFragment] = []
        for index, (sync, names) in enumerate(zip(self.plan, chosen, strict=True)):
            if self.rotates:
                sync = with_rotation(sync)
            if names:
                shapes = {name: self.parameters[name] for name in names}
                self.fragments.append(FlatFragment(sync, shapes, self.dtype, key(self.plan.sync_seed(index), 0)))
        if self.fitted:
            self.fragments = _quarters(self.fragments)
        first = self.fragments[0].sync
        assert isinstance(first.when, Every)
        self.period = first.when.n
        self.delay = first.apply.delay
        self.robust = any(isinstance(sync.combine, Robust) for sync in self.plan)
        if self.buffers:
            sync = Sync(first.when, "buffers", codec=Identity(), combine=first.combine)
            self.fragments.append(FlatFragment(sync, self.buffers, self.dtype, 0, self.wide))
            self.fragments[-1].slot = self.fragments[0].slot
        pieces = 0
        for fragment in self.fragments:
            fragment.cut(pieces, self.piece_elements, self.small_means)
            pieces += len(fragment.pieces)
        self.first_count = len(self.fragments)
        """The number of fragments that the run has begun with."""
        self._added: dict[tuple[str, ...], FlatFragment] = {}

    def add(self, fragment: FlatFragment) -> FlatFragment:
        """Append a fragment to the rounds from now on. Return it, or the equal one that was removed before."""
        fragment = self._added.setdefault(tuple(fragment.names), fragment)
        if not fragment.pieces:
            fragment.cut(sum(len(other.pieces) for other in self.fragments), self.piece_elements, self.small_means)
        self.fragments.append(fragment)
        return fragment

    def remove(self, fragment: FlatFragment) -> None:
        """Undo :meth:`add`, in order to replay earlier rounds."""
        self.fragments.remove(fragment)

    def as_in(self, model: Mapping[str, Any]) -> Layout:
        """Return this layout as the run with this ``model.json`` stores it."""
        return self.with_options(**{name: model.get(name, False) for name in _OPTIONS})

    def with_options(self, **changed: bool) -> Layout:
        """Return the layout of the same tensors with other values of some flags of the constructor."""
        if all(getattr(self, name) == value for name, value in changed.items()):
            return self
        layout = replace(self, **changed)  # type: ignore[arg-type]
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
            step=step,
            fragments=self.due(step),
            delay=self.delay,
            period=self.period,
            earlier=step - self.period,
            following=following,
            following_earlier=following - self.period,
        )

    def round_of(self, setting: Setting) -> Round:
        """Return the round with this setting."""
        following = fitting.following(setting, self.slots)
        return Round(
            step=setting.step,
            fragments=[fragment for fragment in self.fragments if fragment.slot == setting.slot],
            delay=setting.overlap,
            period=FRAGMENTS * setting.interval,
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
        if self.fitted:
            return len(self.slots)
        second_period = range(self.period + 1, 2 * self.period + 1)
        return sum(1 for step in second_period if self.due(step))

    def due(self, step: int) -> list[FlatFragment]:
        """Return the fragments that the plan sends at a step."""
        return [fragment for fragment in self.fragments if fragment.sync.when.due(step)]

    def pieces(self, step: int) -> list[StoredPiece]:
        """Return the pieces that the plan sends at a step."""
        return [piece for fragment in self.due(step) for piece in fragment.pieces]

    def after(self, step: int) -> int:
        """Return the step of the plan's first round after a step."""
        step += 1
        while not self.due(step):
            step += 1
        return step

    @property
    def snapshot_bytes(self) -> int:
        """Rough size of a snapshot: the anchors, and one tensor of outer state for each."""
        anchors = sum(fragment.numel for fragment in self.fragments)
        outer_state = sum(fragment.numel for fragment in self.fragments if fragment.sync.outer is not None)
        return (anchors + outer_state) * self.dtype.itemsize

    @property
    def numel(self) -> int:
        """Number of values in all anchors."""
        return sum(fragment.numel for fragment in self.fragments)

    @property
    def compact_bytes(self) -> int:
        """Rough size of a compact snapshot."""
        return round(self.numel * sum(map(compact.bytes_per_value, (compact.WEIGHT_BITS, compact.MOMENTUM_BITS))))

    def describe(self) -> dict[str, Any]:
        """Return the description of this layout for ``model.json``, as plain data."""
        return {
            "period": self.period,
            "dtype": str(self.dtype).removeprefix("torch."),
            **{name: getattr(self, name) for name in _OPTIONS},
            "shapes": self.shapes,
            "fragments": [{"names": f.names, "buffers": f.buffers} for f in self.fragments],
            "pieces": [[p.numel, p.nbytes, p.mean_bytes] for f in self.fragments for p in f.pieces],
        }


def _quarters(fragments: Sequence[FlatFragment]) -> list[FlatFragment]:
    """Return the halves of the two fragments of ``slow_link``, which are sent one after another."""
    quarters = []
    for number, fragment in enumerate(fragments):
        for slot, half in enumerate(fragment.halves(), 2 * number):
            half.slot = slot
            quarters.append(half)
    return quarters


def _check_partition(sizes: Mapping[str, int], chosen: Sequence[Sequence[str]]) -> None:
    counts = dict.fromkeys(sizes, 0)
    for names in chosen:
        for name in names:
            counts[name] += 1
    if not counts:
        raise RefusalError(f"{OWNER}: the module has no trainable parameters")
    for name, count in counts.items():
        if count != 1:
            raise RefusalError(
                f"{OWNER}(plan=...): the parameter {name!r} is in {count} syncs, but the run keeps one copy of each; select "
                "it once, or freeze it"
            )
