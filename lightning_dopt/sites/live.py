"""The weights that a site trains, and how much it has trained each fragment since that was last sent."""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, Protocol, TypeVar

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.engine import own_steps, staging
from lightning_dopt.flat import stacks
from lightning_dopt.flat.slots import add_each
from lightning_dopt.outer.bounded import Peaks
from lightning_dopt.outer.pooled import TensorStep
from lightning_dopt.sync.apply import Rebase, Replace

from .anchors import Anchor
from .fragments import LARGEST, FlatFragment
from .layout import Round

T = TypeVar("T")


class SiteWeights(Protocol):
    """The live tensors of a site, however they are spread over its ranks."""

    async def read(self, names: Sequence[str]) -> Mapping[str, Tensor]:
        """Return whole tensors in CPU memory."""

    async def use(self, names: Sequence[str], function: Callable[[Mapping[str, Tensor]], T], changes: bool) -> T:
        """Call a function with whole parameters, which stay on their device. With ``changes`` it may change them in place."""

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
        self.samples = self.lost = 0.0
        """The samples of this start, and those of them that were dropped before they were sent."""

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
        self.samples += samples
        for work in self.work.values():
            work.samples += samples

    def overwritten(self) -> None:
        """Note that the user's code has overwritten the weights."""
        for fragment in self.fragments:
            self.work[fragment].written = True
        self.peaks.clear()

    def take_work(self, fragments: Sequence[FlatFragment]) -> FragmentWork:
        """Return the work of fragments that are sent together, and count it from zero again."""
        work = self.work[fragments[0]]
        if (gradients := fragments[0].sender.gradients) is not None:
            gradients.count_round(fragments[0].fields, work.written)
        self.work |= {fragment: FragmentWork() for fragment in fragments}
        return work

    def give_back(self, anchors: Iterable[Anchor], taken: FragmentWork, sent: Mapping[FlatFragment, Tensor]) -> None:
        """Undo :meth:`take_work` for a change that is still in the live tensors. ``sent`` has their values at that time."""
        for anchor in anchors:
            work = self.work[anchor.fragment]
            work.samples += taken.samples
            work.steps += taken.steps
            work.written |= taken.written
            # Without the sent values the change is treated a second time, within the rule's bound.
            if taken.treated_steps and anchor.fragment in sent and not anchor.fragment.buffers:
                work.treated = (anchor.values - sent[anchor.fragment].to(anchor.values.device)).to(own_steps.DTYPE)
                work.treated_steps = taken.treated_steps

    async def own_steps(self, anchors: Iterable[Anchor], due: Round) -> None:
        """Before a round is sent, let fragments that are not in flight take their own outer steps, if due."""
        for anchor in anchors:
            fragment = anchor.fragment
            work = self.work[fragment]
            sync = fragment.sync_in(due.period, signs=False)
            leaves = fragment in due.fragments
            if work.written or not own_steps.is_due(sync, fragment.sender, work.steps - work.treated_steps, leaves):
                continue
            if work.treated is None:
                work.treated = own_steps.no_change(anchor.values)
            work.treated = work.treated.to(anchor.values.device)
            take = partial(
                own_steps.take,
                sync,
                fragment.sender,
                fragment.fields,
                anchor.values,
                treated=work.treated,
                peaks=self.peaks,
                step=due.step,
                device=fragment.device,
                leaves=leaves,
                at_once=_at_once(anchor),
            )
            await self.weights.use(fragment.names, take, changes=True)
            work.treated_steps = work.steps
            if leaves:
                work.treated = None

    async def read(self, fragment: FlatFragment, device: torch.device | str = "cpu") -> Tensor:
        """Return a copy of the values of a fragment."""
        if fragment.buffers:
            return fragment.flatten(await self.weights.read(fragment.names))
        return await self.weights.use(fragment.names, partial(fragment.flatten, device=device), changes=False)

    async def take_gradients(self, fragment: FlatFragment, values: Tensor, period: int) -> list[TensorStep]:
        """In pooled rounds, overwrite ``values`` with the mean gradients, and return the settings of their step."""
        gradients = fragment.sender.gradients
        if gradients is None or fragment.buffers:
            return []
        return await self.weights.use([], lambda _: gradients.send(fragment.fields, values, period), changes=False)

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
            await self.write(fragment, anchor.values)
        elif type(fragment.merge) is Rebase and sent is not None:
            await self.weights.use(fragment.names, partial(_rebase, anchor, sent), changes=True)
        else:
            values = await self.read(fragment, anchor.values.device)
            with phase("merge"):
                fragment.merge(values, anchor.values, sent)
            await self.write(fragment, values)

    async def restart(self, anchors: Mapping[FlatFragment, Anchor]) -> None:
        """Continue from the anchors, after the run has moved on without this site."""
        for fragment, anchor in anchors.items():
            if not self.work[fragment].written:
                anchor.clear_feedback()
                self._keep(fragment, 0.0)
                await self.write(fragment, anchor.values)

    async def rebase(self, anchor: Anchor, before: Tensor, kept: float) -> None:
        """Continue from an anchor, with a share of the unsent steps, which began at the values ``before``."""
        fragment = anchor.fragment
        if self.work[fragment].written:
            return
        self._keep(fragment, kept)
        values = anchor.values
        if kept and not fragment.buffers:
            steps = (await self.read(fragment, before.device)).sub_(before)
            values = steps.mul_(kept).add_(anchor.values.to(before.device))
        await self.write(fragment, values)

    def _keep(self, fragment: FlatFragment, share: float) -> None:
        work = self.work[fragment]
        if fragment.sender.gradients is not None and not share:
            fragment.sender.gradients.clear(fragment.names)
        self.lost += (1 - share) * work.samples / len(self.work)
        self.work[fragment] = FragmentWork(share * work.samples, math.ceil(share * work.steps))

    async def reset(self, anchors: Mapping[FlatFragment, Anchor]) -> None:
        """Drop all that this site has of its own, also weights that the user's code has written."""
        for fragment in anchors:
            self._keep(fragment, 0.0)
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
        residuals = {name: tensor.to("cpu", copy=copies) for name, tensor in anchor.residuals.items()}
        if work.treated is not None:
            work = replace(work, treated=work.treated.to("cpu", copy=copies))
        peaks = {name: self.peaks[name].cpu() for name in fragment.names if name in self.peaks}
        state = {"live": live or None, "residuals": residuals, "peaks": peaks, **vars(work)}
        if (gradients := fragment.sender.gradients) is not None:
            state["gradients"] = await self.weights.use([], lambda _: gradients.state_of(fragment.names), changes=False)
        return state

    async def load(self, anchor: Anchor, saved: Mapping[str, Any]) -> None:
        """Continue a fragment from the result of :meth:`state_of`."""
        fragment = anchor.fragment
        self.work[fragment] = FragmentWork(saved["samples"], saved["steps"], saved.get("written", False))
        if saved.get("treated") is not None:
            self.work[fragment].treated = saved["treated"].to("cpu", copy=True)
            self.work[fragment].treated_steps = saved["treated_steps"]
        if fragment.sender.gradients is not None:
            fragment.sender.gradients.load(saved["gradients"], fragment.device)
        self.peaks |= saved.get("peaks", {})
        for name, residual in anchor.residuals.items():
            residual.copy_(saved["residuals"][name])
        await self.weights.write(saved["live"] or fragment.tensors(anchor.values))


def _at_once(anchor: Anchor) -> int:
    """Return the elements of a batch of own steps."""
    if anchor.values.device != anchor.fragment.device:
        return stacks.at_once(anchor.fragment.device, offloaded=True)
    return 1 << 18 if anchor.values.is_cpu else LARGEST


def _rebase(anchor: Anchor, sent: Tensor, live: Mapping[str, Tensor]) -> None:
    """Apply :class:`Rebase` to the live tensors in place. Only the difference goes to their device."""
    fields = anchor.fragment.fields
    with phase("merge"):
        # A device that holds the state has room for one more vector, and takes all tensors in few launches.
        if not sent.is_cpu and all(tensor.device == sent.device for tensor in (anchor.values, *live.values())):
            difference = anchor.values - sent
            add_each([live[field.name] for field in fields], [field.of(difference) for field in fields])
            return
        for field in fields:
            weights = live[field.name]
            weights.add_(staging.to(field.of(anchor.values), weights.device, minus=field.of(sent)))


def tensors_of(anchors: Mapping[FlatFragment, Anchor]) -> dict[str, Tensor]:
    """Return the values of anchors by the names of their tensors."""
    tensors: dict[str, Tensor] = {}
    for fragment, anchor in anchors.items():
        tensors |= fragment.tensors(anchor.values)
    return tensors
