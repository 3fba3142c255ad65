"""When a machine updates its own copy of the run; :mod:`.own_copy` has the files."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

from lightning_dopt_command.store import log
from lightning_dopt_command.store.log import Record

from .own_copy import OwnCopy
from .pretrained import Lookup, nothing

if TYPE_CHECKING:
    from .site import Site


class CopyKeeper:
    """Keeps the copy of a site. Without a launcher, and at the host, it does nothing."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.copy: OwnCopy | None = None
        self.frozen: Lookup = nothing
        """Finds the frozen weights that this machine has, and need not download."""
        self._describing: asyncio.Future[None] | None = None

    async def begin(self, model: Mapping[str, Any], at_once: bool) -> None:
        """Begin the copy of a run. It is written ``at_once`` if the store has no model yet."""
        site = self.site
        # The host's folder has the whole run.
        if site.options.folder is None or site.entry.hosts:
            return
        self.copy = OwnCopy(site.entry, model, site.tasks)
        self._describing = site.tasks.spawn(self.copy.describe_run(self.frozen))
        if at_once:
            await self.save(reads_module=False)
            await self.wait()

    async def save(self, reads_module: bool = True) -> None:
        """Take the site's present model, and write it in the background."""
        if self.copy is None:
            return
        site = self.site
        mode = site.mode
        async with mode.unchanging():
            head = site.head
            record = Record(mode.step, head.digest, reached=mode.step)
            for feature in site.features:
                record = await feature.keep(record, reads_module)
            await self.copy.save(mode.anchors.values(), record, mode.apart, head)

    async def save_if_due(self) -> None:
        """Save during training, if it is time to."""
        if self.copy is not None and self.copy.is_due:
            await self.save()

    async def give_up_missing_constants(self) -> None:
        """At the end, stop waiting for constants that no site has stored."""
        if self._describing is not None and not await self.site.client.names(log.CONSTANTS):
            self._describing.cancel()

    async def wait(self) -> None:
        """Wait until the last state is on the disk."""
        if self.copy is not None:
            await self.copy.wait()
