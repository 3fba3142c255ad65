"""The rounds that a site takes by itself while it cannot reach the store."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Collection, Mapping
from dataclasses import dataclass, replace

from torch import Tensor

from lightning_dopt.sync.ladder import LONGEST_FOR_DEVICE
from lightning_dopt_command.store.log import Offer, Record, Usual

from . import added, fitting
from .anchors import Anchor, norm_of, with_sizes
from .fragments import FlatFragment
from .layout import Layout, Round
from .screening import Screen

STALE = 0.1
"""If the link fails again, and the site meanwhile adds this part to the steps of the uploaded model, it uploads a new one."""


@dataclass
class Apart:
    """How far a site's model has moved away from the run's. Checkpoints and the site's own copy keep it."""

    step: int
    """The step of the run at which they parted."""
    shared: float
    """The samples that both models have seen."""
    samples: float = 0.0
    """The samples that only the site's model has seen."""


class Alone:
    """A copy of the anchors that takes outer steps with this site's changes alone, uncompressed and at once.

    Args:
        layout: Layout of the model.
        anchors: The copies.
        apart: Where they have parted from the run's.
        step: The step of the site.
    """

    def __init__(self, layout: Layout, anchors: Mapping[FlatFragment, Anchor], apart: Apart, step: int) -> None:
        self.layout = layout
        self.anchors = anchors
        self.apart = apart
        self.step = step
        """The step of the last round."""
        self.stepping = asyncio.Lock()
        """Held while the anchors change, and while they are copied."""
        self.usual: Usual | None = None
        """The history against which its rounds are judged; ``None`` if the run has none."""
        self.holds = False
        """Whether the anchors are on their way to the run. Later steps stay in the live weights, for the run's rounds."""
        self.lead = 0
        """The steps by which the site's return has moved the run on. No other site has taken them."""
        self.is_written = False
        """Whether the user's code has overwritten the weights."""
        self.delivered: set[FlatFragment] = set()
        """The fragments with live weights that still hold a change which the run has counted."""
        self._stepped: set[FlatFragment] = set()
        self.is_dropped = False
        self.is_spoiled = False
        """Whether the model was dropped because it is far off."""
        self._steps_cut_off = 0
        self._seen = step
        self._setting = fitting.first_setting(step)
        self.round = self._next_round()

    def _next_round(self) -> Round:
        if self.layout.fitted:
            return self.layout.round_of(self._setting)
        return self.layout.round_at(self.layout.after(self.step))

    def keep_interval(self, steps: int) -> None:
        """Keep the run's steps between two rounds as far as the device needs them. No link asks for more now."""
        self._setting = replace(self._setting, interval=min(steps, LONGEST_FOR_DEVICE))
        self.round = self._next_round()

    async def hold(self, step: int) -> None:
        """Take no rounds from the present step on."""
        async with self.stepping:
            self.holds = True
            self._steps_cut_off = 0
            self._seen = step

    def follow_link(self, step: int, is_cut_off: bool) -> None:
        """Take rounds again if the store has been silent for long during the return."""
        if is_cut_off:
            self._steps_cut_off += step - self._seen
        self._seen = step
        if self._steps_cut_off > STALE * (self.step - self.apart.step):
            self.holds = False

    def excess(self, change: Offer, live: Mapping[FlatFragment, Tensor]) -> float:
        """Judge a finite change as the closer of a round would; see :meth:`Screen.excess`."""
        # No other site can confirm written weights now.
        if self.usual is None or change.written:
            return 0.0
        norms = [
            norm_of(values if f.pools else self.anchors[f].values - values)
            for f, values in live.items()
            if not f.buffers
        ]
        change = with_sizes(replace(change, norm=math.hypot(*norms)), self.anchors, live)
        screen = Screen(self.usual, live, self.layout.rounds_per_period)
        excess = screen.excess(change)
        self.usual = screen.following([replace(change, excess=excess, weight=float(not excess))])
        return excess

    async def outer_step(
        self, fragment: FlatFragment, live: Tensor, step: int, written: bool, still: Collection[str] = ()
    ) -> None:
        """Move the anchor of a fragment by the change of its live values."""
        anchor = self.anchors[fragment]
        is_tail = step < self.round.step
        self.is_written |= written
        self._stepped.add(fragment)
        self.delivered.discard(fragment)
        with added.holding_still(anchor, still):
            await asyncio.to_thread(anchor.step_alone, live, self.round, is_tail, written)

    def advance(self, samples: float, step: int) -> None:
        """Count the ``samples`` of the round that was taken, and move on to the next one."""
        self.apart.samples += samples / self.layout.rounds_per_period  # each fragment counts them again
        self.step = self.round.step
        if self.layout.fitted:
            self._setting = fitting.following(self._setting, self.layout.slots)
        self.round = self._next_round()
        # The last rounds are due after the step at which training has ended.
        self.step = min(self.step, step)

    def on_applied(self, record: Record, fragments: Collection[FlatFragment], site: str) -> None:
        """Count the samples that a record has taken over from this site as seen by both models."""
        # A change that was in flight when the store fell silent may have arrived.
        for offer in record.counted:
            if offer.site != site:
                continue
            samples = offer.samples / self.layout.rounds_per_period
            self.apart.shared += samples
            if self._stepped.isdisjoint(fragments):
                self.delivered.update(fragments)
            else:
                self.apart.samples -= samples
        if site in record.returns:
            brought = record.on_time[site].samples_alone
            self.apart.samples -= brought
            self.apart.shared += brought
