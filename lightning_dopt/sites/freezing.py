"""Weights that are unfrozen or frozen during a run.

A site that unfreezes weights uploads their values, and then asks in its offers to add them. The record that grants this gives
all sites new fragments with these values as anchors. Until then each site trains them by itself, and loses none of those steps.

Weights that are frozen later keep their anchors. Offers name them, and the outer step skips those that all offers name.
Offers also name the weights that have had no gradient, so that a site learns whether another one trains them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Collection, Mapping, Sequence

import torch
from torch import Tensor

from lightning_dopt_command.store import log
from lightning_dopt_command.store.log import Record

from . import added, snapshots
from .anchors import Anchor
from .fragments import FlatFragment
from .history import History
from .tasks import Tasks

SMALL = 1 << 20
"""Bytes of unfrozen weights up to which a round waits for their upload."""
DISAGREEMENTS = 3
"""Rounds of a fragment in a row in which only some sites train a weight, before that is a warning."""


class Freezing:
    """Tells the run which weights this site has unfrozen and frozen.

    Args:
        history: History of this site.
        tasks: Background tasks of this site.
    """

    def __init__(self, history: History, tasks: Tasks) -> None:
        self.history = history
        self.tasks = tasks
        self.member = history.member
        self.frozen: Mapping[str, torch.dtype] = {}
        """The types of the weights that have anchors, and are frozen now."""
        self.idle: Mapping[str, torch.dtype] = {}
        """The same for those that have had no gradient on this site."""
        self.trained_elsewhere: set[str] = set()
        """The idle weights that another site has moved."""
        self._unfrozen: dict[str, Tensor] = {}
        """The values of the weights that wait for anchors."""
        self._upload: asyncio.Future[None] | None = None
        self._fragments = 0
        """The number of fragments that the run had when the upload began."""
        self._disagreements: Counter[FlatFragment] = Counter()

    @property
    def waiting(self) -> Collection[str]:
        """The names of the weights that wait for anchors."""
        return self._unfrozen.keys()

    def unfreeze(self, values: Mapping[str, Tensor]) -> None:
        """Ask the run to train more weights, which have these values before their first step."""
        self._unfrozen |= values

    async def follow_run(self) -> None:
        """Forget the weights that the run has added, and begin to upload the others."""
        layout = self.member.layout
        if self._upload is not None and self._fragments == len(layout.fragments):
            return
        self.cancel()
        if not self._unfrozen:
            return
        known = {name for fragment in layout.fragments for name in fragment.names}
        self._unfrozen = {name: values for name, values in self._unfrozen.items() if name not in known}
        if self._unfrozen:
            await self._start_upload()

    async def _start_upload(self) -> None:
        member = self.member
        self._fragments = len(member.layout.fragments)
        fragments = added.fragments_for(member.layout, {name: value.shape for name, value in self._unfrozen.items()})
        anchors = (Anchor(fragment, fragment.flatten(self._unfrozen), sends=False) for fragment in fragments)
        blobs = await snapshots.blobs_of(anchors, member.client.warn, self.history.pretrained())
        member.unfrozen = blobs
        index = log.at(log.ADDED, self._fragments, member.site)
        folder = log.at(log.ADDED_PARTS, self._fragments, member.site)
        self._upload = self.tasks.spawn(snapshots.write_blobs(member.client, index, folder, blobs, closes=False))

    def cancel(self) -> None:
        """Cancel an upload that no record will name, and free its files."""
        if self._upload is not None:
            self._upload.cancel()
        self._upload = None
        self.member.unfrozen = []

    def can_add(self, may_wait: bool) -> bool:
        """Return whether an offer can ask to add this site's fragments, if need be after a short :meth:`wait`."""
        if self._upload is None or self._fragments != len(self.member.layout.fragments):
            return False
        if self._upload.done():
            self._upload.result()  # raises its error
            return True
        return may_wait and sum(blob.size for blob in self.member.unfrozen) <= SMALL

    async def wait(self) -> None:
        """Wait until the store has this site's fragments."""
        if self._upload is not None:
            await asyncio.shield(self._upload)

    def compare(self, still: Collection[int], record: Record, fragments: Sequence[FlatFragment]) -> None:
        """Warn if other sites keep training a weight that this one has offered as ``still``."""
        names = added.names_at(set(still).difference(record.still), fragments)
        if record.counted:
            self.trained_elsewhere |= self.idle.keys() & names
        names = [name for name in names if name in self.frozen]
        if not names or not record.counted:
            self._disagreements.pop(fragments[0], None)
            return
        self._disagreements[fragments[0]] += 1
        if self._disagreements[fragments[0]] == DISAGREEMENTS:
            self.member.client.warn(
                f"{names[0]!r} is frozen here, but another machine trains it; late and slow machines skip steps, so freeze "
                "and unfreeze by epoch, compare global_step with >=, or use `dopt host --machines N --lockstep`"
            )

    def still(self, live: Mapping[FlatFragment, Tensor], anchors: Mapping[FlatFragment, Anchor]) -> tuple[int, ...]:
        """Return the positions, among the tensors of a round, of the frozen and idle ones with no change left to send."""
        fields = [(fragment, field) for fragment in live for field in fragment.fields]
        types = {**self.frozen, **self.idle}
        positions = []
        for position, (fragment, field) in enumerate(fields):
            if field.name not in types:
                continue
            anchor = field.of(anchors[fragment].values)
            # A GAN's weights may be frozen between its steps, and have changed all the same.
            if _is_unchanged(field.of(live[fragment]), anchor, types[field.name]):
                positions.append(position)
        return tuple(positions)


def _is_unchanged(live: Tensor, anchor: Tensor, dtype: torch.dtype) -> bool:
    """Return whether weights of a type equal their anchor, but for the rounding of that type and of a merge."""
    if not live.numel():
        return True
    rounding = 2 * torch.finfo(anchor.dtype).eps * anchor.abs().max()
    is_equal = live == anchor.to(dtype)
    return bool((is_equal | ((live - anchor).abs() <= rounding)).all())
