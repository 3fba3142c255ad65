"""Share the tensors that no round averages: frozen weights, integer buffers, flags, and the averages of callbacks.

``model.json`` has the hashes of their first values, and the constants have those values. A site downloads only what differs.
Tensors that change, such as a teacher's, are updated by each site itself. One site, the **keeper**, stores its own from time to
time (:mod:`..states`), as rank 0 does under DDP. Sites take them when they join, and at the end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor
from typing_extensions import override

from lightning_dopt.errors import RefusalError
from lightning_dopt.sites import snapshots, states, trees
from lightning_dopt.sites.features.base import SiteFeature
from lightning_dopt.sites.joining import polled
from lightning_dopt.sites.own_copy import OwnCopy, Saved
from lightning_dopt.sites.patience import SilentStoreError
from lightning_dopt.sites.snapshots import Blob
from lightning_dopt.sites.start import Start
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import Offer, Record

COST = 0.02
"""Largest part of the time that the keeper spends on looking for changes and uploading them."""
SMALL = 1 << 20
"""Bytes up to which a host stores the tensors in every period. They do not cross a link there."""
SLOWER = 1.5
"""A site that is slower than the fastest by this factor is not the keeper: its moving averages miss the steps that it skips."""
KEEPER_SECONDS = 15.0
"""The head start of the keeper for the last state, besides the time of its upload."""
CONSTANTS_SECONDS = 120.0
"""Time without a new part of the constants, after which a joining site stops waiting for them."""


class UntrainedTensors(Protocol):
    """The tensors of a site that have no anchors."""

    hashes: dict[str, int]
    """Hashes of those in the module, before the site has joined."""
    optional: Collection[str]
    """Buffers that are not a part of the saved model, such as caches."""

    @property
    def nbytes(self) -> int:
        """The size of all that may change."""

    def peek(self, name: str) -> Tensor | None:
        """Return a frozen weight in any thread, unless that needs other ranks."""

    def restored(self, run: str) -> Collection[str]:
        """Return the names of those that may have changed before a checkpoint of this run, from which they were loaded."""

    async def take(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite those that the site has with the same shape."""

    async def begin(self, changed: Collection[str], taken: states.State) -> None:
        """Look for changes from now on. ``changed`` differ from their first values already, and ``taken`` are the run's."""

    async def changed(self, without: Collection[str]) -> Mapping[str, Tensor]:
        """Return those that have changed since the run began."""


def keeper_of(record: Record) -> Offer | None:
    """Return the offer of the site with the lowest number, among the healthy and fast ones in a round."""
    offers = [offer for offer in record.on_time.values() if not offer.problem]
    if record.usual is not None:
        for number in reversed(record.usual.suspects):
            offers = [offer for offer in offers if offer.number != number] or offers
    timed = [offer for offer in offers if offer.step_seconds]
    if timed:
        fastest = min(offer.step_seconds for offer in timed)
        offers = [offer for offer in timed if offer.step_seconds <= SLOWER * fastest]
    return min(offers, key=lambda offer: offer.number, default=None)


class Untrained(SiteFeature):
    """Gives a site the run's untrained tensors, and stores its own while it is the keeper.

    Args:
        tensors: The tensors of this site.
    """

    name = "untrained"
    _due: float

    def __init__(self, tensors: UntrainedTensors) -> None:
        self.tensors = tensors
        self.epoch: int | None = None
        """The present epoch, if the loop has hooks for epochs."""
        self._is_shared = False
        """Whether the site has the run's tensors. A run that a site without this feature has begun has none."""
        self._hosted: Saved | None = None
        self._agreed_hash: str | None = None
        self._upload: asyncio.Future[None] | None = None
        self._looked_at: int | None = None
        """The step of the record after which this site has last looked for changes."""
        self._stored_hash = ""
        self._behind: set[int] = set()

    @property
    def _trained(self) -> set[str]:
        """The weights that only the rounds change. A stored state may have buffers, if the script assigns them."""
        return {name for fragment in self.site.history.anchors if not fragment.buffers for name in fragment.names}

    @property
    def _is_keeper(self) -> bool:
        member = self.site.member
        if member.options.closer is not None:
            return member.decides
        keeper = keeper_of(self.site.head)
        if keeper is None:
            return self.site.head.snapshot == member.site
        return keeper.site == member.site

    async def changed(self) -> Mapping[str, Tensor]:
        """Return this site's values of the tensors that have changed since the run began."""
        return await self.tensors.changed(without=self._trained)

    async def hash(self) -> str:
        """Return a hash of :meth:`changed`."""
        changed = dict(await self.changed())
        return await asyncio.to_thread(lambda: snapshots.digest_of(trees.chunks(changed)))

    # ------------------------------------------------------------------ start

    @override
    def describe(self, hosted: Saved | None) -> dict[str, Any]:
        if hosted is None or self.name not in hosted.model:
            return {self.name: self.tensors.hashes}
        self._hosted = hosted
        return {self.name: hosted.model[self.name]}

    @override
    async def download(self, start: Start) -> None:
        # The first machine stores the constants only after the wait for the machines that start with it.
        if self.site.created or self.site.head.step > self.site.member.start:
            await self._load_once(start, self._hosted)

    @override
    async def prepare(self, start: Start) -> None:
        if start.is_offline:
            self._is_shared = False  # the silence may have interrupted the download
        await self._load_once(start, start.copy if start.is_offline else self._hosted)
        if self._is_shared:
            self.site.keeper.frozen = self.tensors.peek

    async def _load_once(self, start: Start, copy: Saved | None) -> None:
        if self._is_shared or self.name not in start.model:
            return
        self._is_shared = True
        self._due = now()
        if copy is not None:
            await self._load(copy.client, copy.model, start.resumed.step)
        elif self.tensors.hashes or self.tensors.nbytes:
            await self._load(self.site.client, start.model, start.resumed.step)
            await self.site.history.catch_up()

    async def _load(self, source: Client, model: Mapping[str, Any], step: int) -> None:
        """Give the site the tensors of a run.

        Args:
            source: The client of the run, or of this machine's copy from which the run begins.
            model: The description of that run's model.
            step: The step of the checkpoint that this site resumes from.

        Raises:
            ValueError: weights differ that the store does not hold, such as pretrained ones.
        """
        tensors = self.tensors
        state = await states.newest(source)
        restored = set(tensors.restored(model["creator"]))
        kept = self._trained
        if step >= min(state.step, self.site.head.reached):
            kept |= restored
        taken = {name: values for name, values in state.tensors.items() if name not in kept}

        first = model[self.name]
        differing = [name for name, own in tensors.hashes.items() if first.get(name, own) != own]
        known = kept | restored | set(taken)
        await self._load_first(source, [name for name in differing if name not in known])
        await tensors.take(taken)
        await tensors.begin({*state.tensors, *restored.intersection(differing)}, state._replace(tensors=taken))

    async def _load_first(self, source: Client, names: Sequence[str]) -> None:
        """Give tensors the values with which the run began."""
        if not names:
            return
        member = self.site.member
        is_first_again = member.number == 0 and self.site.head.step > member.start
        # The run's first machine would wait for itself.
        if source is self.site.client and not is_first_again and member.founder != member.options.name:
            await self._wait_for_constants()
        constants = await snapshots.read_constants(source, names) or {}
        values = constants.get("first", {})
        lacking = [name for name in names if name not in values]
        for name in lacking:
            if name not in self.tensors.optional:
                raise RefusalError(
                    f"{source.store.url}: the run has different frozen weights, such as {name!r}, which machines do not "
                    "exchange; load the same ones, or use the same seed"
                )
        if lacking:
            self.site.client.warn(
                f"its buffer {lacking[0]!r} differs from the run's; if it is random, use the same seed"
            )
        await self.tensors.take(values)
        taken = [name for name in names if name in values and name not in self.tensors.optional]
        if taken:
            self.site.client.warn(
                f"{len(taken)} of its frozen weights and buffers differ from the run's, such as {taken[0]!r}; it uses the "
                "run's, as DDP uses those of rank 0"
            )

    async def _wait_for_constants(self) -> None:
        """Wait for as long as their upload makes progress."""
        client = self.site.client

        async def look() -> list[str] | None:
            return await snapshots.sites_with_constants(client) or None

        parts_before = -1
        while (parts := len(await client.names(log.CONSTANT_PARTS))) > parts_before:
            parts_before = parts
            if await polled(client, look, "the run's frozen weights and buffers", CONSTANTS_SECONDS):
                return

    # ------------------------------------------------------------------ training

    @override
    async def after_sync(self) -> None:
        """Begin to upload the tensors that have changed, if this site is the keeper and it is time to."""
        site = self.site
        if not self._is_shared or not site.mode.is_online or site.ended:
            return
        behind = site.pace.heartbeats.behind()
        is_uploading = self._upload is not None and not self._upload.done()
        if not self.tensors.nbytes or is_uploading or not self._is_keeper or not self._is_due(behind):
            return
        began = now()
        self._behind = behind
        self._looked_at = step = self.site.head.step
        changed = await self.tensors.changed(without=self._trained.union(site.rounds.freezing.waiting))
        blob = await states.blob_of(site.client, changed, self.epoch if site.member.options.has_launcher else None)
        self._rest(began)
        # An empty state replaces one with weights that are trained again.
        if (changed or self._stored_hash) and blob.digest != self._stored_hash:
            self._stored_hash = blob.digest
            self._upload = self.site.tasks.spawn(self._store(step, blob, began))

    def _is_due(self, behind: set[int]) -> bool:
        if self._looked_at is None:
            return True
        steps = self.site.head.step - self._looked_at
        if steps <= 0:
            return False
        # A joining site reads the state after the model, so it gets this one.
        if behind - self._behind:
            return True
        if steps < self.site.history.round.period:
            return False
        is_host = self.site.member.founder == self.site.member.options.name and self.site.client.store.pushes
        return now() >= self._due or (is_host and self.tensors.nbytes <= SMALL)

    async def _store(self, step: int, blob: Blob, began: float) -> None:
        await states.write(self.site.client, step, self.site.member.site, self.site.member.site, blob)
        self._rest(began)

    def _rest(self, began: float) -> None:
        self._due = now() + (now() - began) / COST

    # ------------------------------------------------------------------ end

    @override
    async def keep(self, record: Record, copy: OwnCopy | None) -> Record:
        if self._is_shared and copy is not None:
            await copy.save_state(self.site.step, self.site.member.site, await self.changed())
        return record

    @override
    async def finish(self) -> None:
        await self.agree_on_changed(states.LAST)

    async def agree_on_changed(self, name: str) -> None:
        """Call :meth:`agree_on` for the tensors that have changed, unless sites have agreed on these values."""
        if not (self._is_shared and self.tensors.nbytes and self.site.head.last):
            return
        if self._agreed_hash is None or self._agreed_hash != await self.hash():
            await self.agree_on(name, await self.changed())
            self._agreed_hash = await self.hash()

    async def agree_on(self, name: str, own: Mapping[str, Tensor], is_best: bool = False) -> None:
        """After the run's last round, give these tensors the values that all sites end with; see :mod:`..states`.

        If ``own`` is this site's best model, the sites have settled by their scores which goes first.
        """
        site = self.site
        if not (self._is_shared and site.head.last and site.mode.is_online):
            return
        try:
            agreed = await site.rounds.patience.at_the_end(self._agreed(name, own, is_best))
        except SilentStoreError as error:
            error.task.cancel()
            site.client.warn("keeps its own moving averages and buffers, since the store is unreachable")
            return
        # Caches may have another shape on each rank by now.
        await self.tensors.take({key: values for key, values in agreed.items() if key not in self.tensors.optional})
        if site.keeper.copy is not None and name == states.RESULT:
            await site.keeper.copy.save_state(site.head.reached, name, agreed or own)

    async def _agreed(self, name: str, own: Mapping[str, Tensor], is_best: bool) -> dict[str, Tensor]:
        """Return the state with a name that all sites end with; nothing if that is this site's ``own``.

        It is the keeper's, unless that does not come in time.
        """
        client = self.site.client
        member = self.site.member
        head = self.site.head
        if not own and not await client.names(log.STATES):
            return {}
        blob = await states.blob_of(client, own)

        async def look() -> bool | None:
            return await states.exists(client, head.step, name) or None

        wait = 0.0 if is_best and member.options.store_decides else self._head_start(blob.size)
        if not await polled(client, look, "the last weights of another machine", wait):
            await states.write(client, head.step, member.site, name, blob, alone=member.options.closer is not None)
        return await states.read(client, head.step, name, known=[blob.digest])

    def _head_start(self, nbytes: int) -> float:
        keeper = keeper_of(self.site.head)
        if self._is_keeper or keeper is None:
            return 0.0
        if not keeper.upload:
            return KEEPER_SECONDS
        return KEEPER_SECONDS + 2 * nbytes / keeper.upload
