"""The anchors of weights that are unfrozen or frozen during a run; :mod:`.freezing` has the protocol.

Added fragments follow the first ones in the layout and in snapshots. Their files describe them, so ``model.json`` never changes.
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import IO, Any

import torch

from lightning_dopt._utils.random import key
from lightning_dopt.errors import RefusalError

from . import trees
from .anchors import Anchor
from .fragments import FlatFragment, Shapes
from .layout import Layout
from .options import OWNER


class AddedFragment(FlatFragment):
    """Tensors that are sent in the rounds of one of the first fragments.

    Args:
        carrier: That fragment.
        index: Its index in the layout.
        shapes: Shapes of the tensors, by name.
    """

    def __init__(self, carrier: FlatFragment, index: int, shapes: Shapes) -> None:
        super().__init__(carrier.sync, shapes, carrier.dtype, key(carrier.seed, len(shapes)))
        self.index = index
        self.slot = carrier.slot
        self.sender = carrier.sender
        self.device = carrier.device
        self.state_device = carrier.state_device
        self.since = 0
        """The step of the record that has added it."""


def description(fragment: FlatFragment) -> dict[str, Any]:
    """Return the entries from which :func:`fragment_in` recreates an added fragment; none for another fragment."""
    if not isinstance(fragment, AddedFragment):
        return {}
    shapes = {field.name: list(field.shape) for field in fragment.fields}
    return {"added": {"index": fragment.index, "shapes": shapes, "since": fragment.since}}


def fragment_in(file: IO[bytes], first: Sequence[FlatFragment]) -> AddedFragment:
    """Return the added fragment that a file of a snapshot holds. ``first`` are the fragments that the run began with."""
    about = trees.outline(file)["added"]
    fragment = AddedFragment(first[about["index"]], about["index"], about["shapes"])
    fragment.since = about["since"]
    return fragment


def fragments_for(layout: Layout, shapes: Shapes) -> list[AddedFragment]:
    """Divide tensors evenly among the rounds of the syncs that select them.

    Raises:
        ValueError: no sync that the run has used so far selects a tensor.
    """
    carriers = {index: f for index, f in enumerate(layout.fragments[: layout.first_count]) if not f.buffers}
    sizes = {index: carrier.numel for index, carrier in carriers.items()}
    for fragment in layout.fragments:
        if isinstance(fragment, AddedFragment):
            sizes[fragment.index] += fragment.numel
    chosen: dict[int, dict[str, Sequence[int]]] = {}
    for name in sorted(shapes, key=lambda name: -math.prod(shapes[name])):
        candidates = [index for index, carrier in carriers.items() if carrier.sync.what.selects(name)]
        if not candidates:
            raise RefusalError(
                f"{OWNER}(plan=...): {name!r} was unfrozen, but none of the syncs in use selects it; select it in the same "
                "sync as a weight that is trained from the start"
            )
        smallest = min(candidates, key=sizes.__getitem__)
        sizes[smallest] += math.prod(shapes[name])
        chosen.setdefault(smallest, {})[name] = shapes[name]
    return [AddedFragment(carriers[index], index, chosen[index]) for index in sorted(chosen)]


def empty_anchor(fragment: FlatFragment) -> Anchor:
    """Return an anchor into which a file can be loaded."""
    return Anchor(fragment, torch.zeros(fragment.numel, dtype=fragment.dtype, device="cpu"))


def match_snapshot(
    layout: Layout | None, anchors: dict[FlatFragment, Anchor], files: Sequence[IO[bytes] | None]
) -> None:
    """Give a layout and its anchors the fragments of a snapshot. One from before a fragment was added has fewer."""
    for fragment in list(anchors)[len(files) :]:
        del anchors[fragment]
        if layout is not None:
            layout.remove(fragment)
    for file in files[len(anchors) :]:
        assert file is not None
        fragment = fragment_in(file, list(anchors))
        if layout is not None:
            fragment = layout.add(fragment)
        anchors[fragment] = empty_anchor(fragment)


@contextmanager
def holding_still(anchor: Anchor, names: Collection[str]) -> Iterator[None]:
    """Keep the values of some tensors through an outer step. Its momentum and a codec of signs would move them."""
    views = [field.of(anchor.values) for field in anchor.fragment.fields if field.name in names]
    before = [view.clone() for view in views]
    yield
    for view, values in zip(views, before, strict=True):
        view.copy_(values)


def names_at(positions: Collection[int], fragments: Iterable[FlatFragment]) -> list[str]:
    """Return the names of the tensors at some positions among those of a round."""
    names = [name for fragment in fragments for name in fragment.names]
    return [name for position, name in enumerate(names) if position in positions]


def added_since(fragments: Sequence[FlatFragment], step: int) -> bool:
    """Return whether the offers for the round of a step lack one of these fragments."""
    return any(isinstance(fragment, AddedFragment) and fragment.since >= step for fragment in fragments)


def names_in(layout: Layout, fragments: Iterable[FlatFragment]) -> list[str]:
    """Return the names of the weights that were added after the start of the run, given all fragments of a model."""
    return [name for fragment in list(fragments)[layout.first_count :] for name in fragment.names]
