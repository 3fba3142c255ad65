"""The weights that a site trains, and how much it has trained each fragment since that was last sent."""

from __future__ import annotations

import asyncio
import copy
import math
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Protocol

from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.engine import own_steps
from lightning_dopt.outer.bounded import Peaks
from lightning_dopt.sync.apply import Replace

from .anchors import Anchor
from .fragments import FlatFragment
from .layout import Round


class SiteWeights(Protocol):
    """The live tensors of a site, however they are spread over its ranks."""

    async def read(self, names: Sequence[str]) -> Mapping[str, Tensor]:
        """Return whole tensors."""

    async def write(self, tensors: Mapping[str, Tensor]) -> None:
        """Overwrite tensors."""


@dataclass
class FragmentWork:
    """Training since a fragment was last sent."""

    samples: float = 0.0
    steps: int = 0
    written: bool = False
    """Whether the user's code has overwritten the weights."""
    treated: Tensor | None = None
    """The part of the change that own outer steps have made; see :func:`lightning_dopt.engine.own_steps.take`."""
    treated_steps: int = 0
    """The steps that it covers."""


class Live:
    """Reads and writes the live tensors by fragment, and counts their work.

    Args:
        weights: The live tensors.
        fragments: The fragments of the model; the run may append more.
    """

    def __init__(self, weights: SiteWeights, fragments: Sequence[FlatFragment]) -> None:
        self.weights = weights
        self.fragments = fragments
        self.work = defaultdict(FragmentWork, {fragment: FragmentWork() for fragment in fragments})
        self.peaks: Peaks = {}
        self.loss = math.nan
        """The mean loss of the last samples."""

    @property
    def has_work(self) -> bool:
        """Whether any fragment has changed since it was last sent."""
        return any(work.samples or work.written for work in self.work.values())

    def stepped(self) -> None:
        """Count an optimizer step."""
        for work in self.work.values():
            work.steps += 1

    def trained(self, samples: float, loss: float) -> None:
        """Count samples, and note their mean loss."""
        if samples:
            self.loss = loss
        for work in self.work.values():
            work.samples += samples

    def overwritten(self) -> None:
        """Note that the user's code has overwritten the weights."""
        for fragment in self.fragments:
            self.work[fragment].written = True

    def take_work(self, fragments: Sequence[FlatFragment]) -> FragmentWork:
        """Return the work of fragments that are sent together, and count it from zero again."""
        work = self.work[fragments[0]]
        self.work |= {fragment: FragmentWork() for fragment in fragments}
        return work

    def give_back(self, fragments: Sequence[FlatFragment], taken: FragmentWork) -> None:
        """Undo :meth:`take_work` for a change that is still in the live tensors."""
        for fragment in fragments:
            work = self.work[fragment]
            work.samples += taken.samples
            work.steps += taken.steps
            work.written |= taken.written
        # Only the first fragment's is known. A change of the others is treated a second time, within the rule's bound.
        if taken.treated is not None:
            self.work[fragments[0]].treated = taken.treated
            self.work[fragments[0]].treated_steps = taken.treated_steps

    async def own_steps(self, anchors: Iterable[Anchor], due: Round) -> None:
        """Before a round is sent, let fragments that are not in flight take their own outer steps, if due."""
        for anchor in anchors:
            fragment = anchor.fragment
            work = self.work[fragment]
            sync = fragment.sync_in(due.period, signs=False)
            steps = work.steps - work.treated_steps
            if work.written or not own_steps.is_due(sync, fragment.sender, steps, leaves=fragment in due.fragments):
                continue
            if work.treated is None:
                work.treated = own_steps.no_change(anchor.values)
            values = await self.read(fragment)
            vectors = (anchor.values, values, work.treated)
            await asyncio.to_thread(
                own_steps.take, sync, fragment.sender, fragment.fields, *vectors, self.peaks, due.step, fragment.device
            )
            work.treated_steps = work.steps
            await self.write(fragment, values)

    async def read(self, fragment: FlatFragment) -> Tensor:
        """Return a copy of the values of a fragment."""
        return fragment.flatten(await self.weights.read(fragment.names))

    async def write(self, fragment: FlatFragment, values: Tensor) -> None:
        """Overwrite the values of a fragment."""
        await self.weights.write(fragment.tensors(values))

    async def as_anchors(self, sends: bool) -> dict[FlatFragment, Anchor]:
        """Return new anchors with the present values."""
        return {fragment: Anchor(fragment, await self.read(fragment), sends) for fragment in self.fragments}

    async def merge(self, anchor: Anchor, sent: Tensor | None, keeps_steps: bool) -> None:
        """Combine a new anchor with the steps since its fragment was ``sent``. Without ``keeps_steps``, drop those."""
        fragment = anchor.fragment
        if self.work[fragment].written:  # the anchor is older than the live tensors
            return
        if not keeps_steps:
            anchor.clear_feedback()
        if not keeps_steps or isinstance(fragment.merge, Replace):
            values = anchor.values
        else:
            values = await self.read(fragment)
            with phase("merge"):
                fragment.merge(values, anchor.values, sent)
        await self.write(fragment, values)

    async def restart(self, anchors: Mapping[FlatFragment, Anchor]) -> None:
        """Continue from the anchors, after the run has moved on without this site."""
        for fragment, anchor in anchors.items():
            if not self.work[fragment].written:
                self.work[fragment] = FragmentWork()
                await self.write(fragment, anchor.values)

    async def rebase(self, anchor: Anchor, before: Tensor, kept: float) -> None:
        """Continue from an anchor, with a share of the unsent steps, which began at the values ``before``."""
        fragment = anchor.fragment
        work = self.work[fragment]
        if work.written:
            return
        self.work[fragment] = FragmentWork(kept * work.samples, math.ceil(kept * work.steps))
        values = anchor.values
        if kept and not fragment.buffers:
            values = (await self.read(fragment)).sub_(before).mul_(kept).add_(anchor.values)
        await self.write(fragment, values)

    async def reset(self, anchors: Mapping[FlatFragment, Anchor]) -> None:
        """Drop all that this site has of its own, also weights that the user's code has written."""
        for fragment, anchor in anchors.items():
            self.work[fragment] = FragmentWork()
            anchor.clear_feedback()
        await self.restart(anchors)

    async def state_of(self, anchor: Anchor, copies: bool, copies_live: bool) -> dict[str, Any]:
        """Return what only this site has of a fragment; see :meth:`~.modes.Mode.state_dict`."""
        fragment = anchor.fragment
        work = self.work[fragment]
        differs_from_anchor = work.steps > 0 or work.written or not isinstance(fragment.merge, Replace)
        live = {}
        if differs_from_anchor:
            live = dict(await self.weights.read(fragment.names))
        if copies or copies_live:
            live = {name: tensor.clone() for name, tensor in live.items()}
        residuals = dict(anchor.residuals)
        if copies:
            residuals = {name: tensor.clone() for name, tensor in residuals.items()}
            work = copy.deepcopy(work)
        peaks = {name: self.peaks[name].cpu() for name in fragment.names if name in self.peaks}
        return {"live": live or None, "residuals": residuals, "peaks": peaks, **vars(work)}

    async def load(self, anchor: Anchor, saved: Mapping[str, Any]) -> None:
        """Continue a fragment from the result of :meth:`state_of`."""
        fragment = anchor.fragment
        self.work[fragment] = FragmentWork(saved["samples"], saved["steps"], saved.get("written", False))
        if saved.get("treated") is not None:
            self.work[fragment].treated = saved["treated"].to("cpu", copy=True)
            self.work[fragment].treated_steps = saved["treated_steps"]
        self.peaks |= saved.get("peaks", {})
        for name, residual in anchor.residuals.items():
            residual.copy_(saved["residuals"][name])
        await self.weights.write(saved["live"] or fragment.tensors(anchor.values))


def tensors_of(anchors: Mapping[FlatFragment, Anchor]) -> dict[str, Tensor]:
    """Return the values of anchors by the names of their tensors."""
    tensors: dict[str, Tensor] = {}
    for fragment, anchor in anchors.items():
        tensors |= fragment.tensors(anchor.values)
    return tensors
