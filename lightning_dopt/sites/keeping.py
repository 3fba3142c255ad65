"""When a machine updates its own copy of the run; :mod:`.own_copy` has the files."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from lightning_dopt_command.store import log
from lightning_dopt_command.store.log import Record

from . import states
from .own_copy import OwnCopy, folder_for_dropped
from .pretrained import Lookup, nothing

if TYPE_CHECKING:
    from .site import Site


class CopyKeeper:
    """Keeps the copy of a site. Without a launcher it does nothing, and at the host it keeps only dropped models."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.copy: OwnCopy | None = None
        self.frozen: Lookup = nothing
        """Finds the frozen weights that this machine has, and need not download."""
        self._describing: list[asyncio.Future[None]] = []

    async def begin(self, model: Mapping[str, Any], at_once: bool) -> None:
        """Begin the copy of a run. It is written ``at_once`` if the store has no model yet."""
        site = self.site
        # The host's folder has the whole run.
        if site.options.folder is None or site.entry.hosts:
            return
        self.copy = self._new_copy(site.options.folder / "own" / model["creator"])
        if at_once:
            await self.save(reads_module=False)
            await self.wait()

    def _new_copy(self, folder: Path) -> OwnCopy:
        copy = OwnCopy(self.site.entry, folder, self.site.tasks)
        self._describing.append(self.site.tasks.spawn(copy.describe_run(self.frozen)))
        return copy

    async def save(self, reads_module: bool = True) -> None:
        """Take the site's present model, and write it in the background."""
        if self.copy is not None:
            await self._save(self.copy, reads_module)

    async def _save(self, copy: OwnCopy, reads_module: bool) -> None:
        site = self.site
        mode = site.mode
        async with mode.unchanging():
            head = site.head
            record = Record(mode.step, head.digest, reached=mode.step)
            for feature in site.features:
                record = await feature.keep(record, copy if reads_module else None)
            await copy.save(mode.anchors.values(), record, mode.apart, head)

    async def keep_dropped(self) -> None:
        """Keep the site's present model, which the run has not taken."""
        if folder := folder_for_dropped(self.site.entry, self.site.mode.step):
            copy = self._new_copy(folder)
            await self._save(copy, reads_module=True)
            await copy.wait()

    async def keep_replaced(self) -> None:
        """Keep the run's present model, which that of this site is about to replace."""
        site = self.site
        head = site.head
        if folder := folder_for_dropped(site.entry, head.reached):
            copy = self._new_copy(folder)
            record = Record(head.reached, head.digest, reached=head.reached)
            await copy.save(site.history.anchors.values(), record, None, head)
            await copy.save_state(head.reached, site.member.site, (await states.newest(site.client)).tensors)
            await copy.wait()

    async def save_if_due(self) -> None:
        """Save during training, if it is time to."""
        if self.copy is not None and self.copy.is_due:
            await self.save()

    async def give_up_missing_constants(self) -> None:
        """At the end, stop waiting for constants that no site has stored."""
        if self._describing and not await self.site.client.names(log.CONSTANTS):
            for task in self._describing:
                task.cancel()

    async def wait(self) -> None:
        """Wait until the last state is on the disk."""
        if self.copy is not None:
            await self.copy.wait()
