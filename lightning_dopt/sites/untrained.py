"""Share the tensors that no round averages: frozen weights, integer buffers, flags, and the averages of callbacks.

``model.json`` has the hashes of their first values, and the constants have those values. A site downloads only what differs.
Tensors that change, such as a teacher's, are updated by each site itself. One site, the **keeper**, stores its own from time to
time (:mod:`.states`), as rank 0 does under DDP. Sites take them when they join, and at the end.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from torch import Tensor

from lightning_dopt.errors import RefusalError
from lightning_dopt_command.store import log
from lightning_dopt_command.store.client import Client, now
from lightning_dopt_command.store.log import Offer, Record

from . import snapshots, states, trees
from .history import History
from .joining import polled
from .snapshots import Blob
from .tasks import Tasks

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
    nbytes: int

    def peek(self, name: str) -> Tensor | None:
        """Return a frozen weight in any thread, unless that needs other ranks."""

    def restored(self, run: str) -> Collection[str]:
        """Return the names of those that may have changed before a checkpoint of this run, from which they were loaded."""

    async def take(self, values: Mapping[str, Tensor]) -> None:
        """Overwrite those that the site has with the same shape."""

    async def begin(self, changed: Collection[str], taken: Mapping[str, Tensor]) -> None:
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


class Untrained:
    """Gives a site the run's untrained tensors, and stores its own while it is the keeper.

    Args:
        tensors: The tensors of this site.
        history: History of this site.
        tasks: Background tasks of this site.
    """

    def __init__(self, tensors: UntrainedTensors, history: History, tasks: Tasks) -> None:
        self.tensors = tensors
        self.history = history
        self.tasks = tasks
        self.member = history.member
        self.client = history.client
        self._upload: asyncio.Future[None] | None = None
        self._due = now()
        self._looked_at: int | None = None
        """The step of the record after which this site has last looked for changes."""
        self._stored_hash = ""
        self._behind: set[int] = set()

    @property
    def _trained(self) -> set[str]:
        """The weights that only the rounds change. A stored state may have buffers, if the script assigns them."""
        return {name for fragment in self.history.anchors if not fragment.buffers for name in fragment.names}

    @property
    def _is_keeper(self) -> bool:
        member = self.member
        if member.options.closer is not None:
            return member.decides
        keeper = keeper_of(self.history.head)
        if keeper is None:
            return self.history.head.snapshot == member.site
        return keeper.site == member.site

    async def changed(self) -> Mapping[str, Tensor]:
        """Return this site's values of the tensors that have changed since the run began."""
        return await self.tensors.changed(without=self._trained)

    async def hash(self) -> str:
        """Return a hash of :meth:`changed`."""
        changed = dict(await self.changed())
        return await asyncio.to_thread(lambda: snapshots.digest_of(trees.chunks(changed)))

    # ------------------------------------------------------------------ start

    async def load(self, source: Client, model: Mapping[str, Any], step: int) -> None:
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
        if step >= min(state.step, self.history.head.reached):
            kept |= restored
        taken = {name: values for name, values in state.tensors.items() if name not in kept}

        first = model["untrained"]
        differing = [name for name, own in tensors.hashes.items() if first.get(name, own) != own]
        known = kept | restored | set(taken)
        await self._load_first(source, [name for name in differing if name not in known])
        await tensors.take(taken)
        await tensors.begin({*state.tensors, *restored.intersection(differing)}, taken)

    async def _load_first(self, source: Client, names: Sequence[str]) -> None:
        """Give tensors the values with which the run began."""
        if not names:
            return
        member = self.member
        is_first_again = member.number == 0 and self.history.head.step > member.start
        # The run's first machine would wait for itself.
        if source is self.client and not is_first_again and member.founder != member.options.name:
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
            self.client.warn(f"its buffer {lacking[0]!r} differs from the run's; if it is random, use the same seed")
        await self.tensors.take(values)
        taken = [name for name in names if name in values and name not in self.tensors.optional]
        if taken:
            self.client.warn(
                f"{len(taken)} of its frozen weights and buffers differ from the run's, such as {taken[0]!r}; it uses the "
                "run's, as DDP uses those of rank 0"
            )

    async def _wait_for_constants(self) -> None:
        """Wait for as long as their upload makes progress."""
        client = self.client

        async def look() -> list[str] | None:
            return await snapshots.sites_with_constants(client) or None

        parts_before = -1
        while (parts := len(await client.names(log.CONSTANT_PARTS))) > parts_before:
            parts_before = parts
            if await polled(client, look, "the run's frozen weights and buffers", CONSTANTS_SECONDS):
                return

    # ------------------------------------------------------------------ training

    async def store_if_due(self, behind: set[int], unfrozen: Collection[str]) -> None:
        """Begin to upload the tensors that have changed, if this site is the keeper and it is time to.

        Args:
            behind: The numbers of the sites that are loading the run.
            unfrozen: Weights that are about to get anchors.
        """
        is_uploading = self._upload is not None and not self._upload.done()
        if not self.tensors.nbytes or is_uploading or not self._is_keeper or not self._is_due(behind):
            return
        began = now()
        self._behind = behind
        self._looked_at = step = self.history.head.step
        changed = await self.tensors.changed(without=self._trained.union(unfrozen))
        blob = await states.blob_of(self.client, changed)
        self._rest(began)
        if changed and blob.digest != self._stored_hash:
            self._stored_hash = blob.digest
            self._upload = self.tasks.spawn(self._store(step, blob, began))

    def _is_due(self, behind: set[int]) -> bool:
        if self._looked_at is None:
            return True
        steps = self.history.head.step - self._looked_at
        if steps <= 0:
            return False
        # A joining site reads the state after the model, so it gets this one.
        if behind - self._behind:
            return True
        if steps < self.history.round.period:
            return False
        is_host = self.member.founder == self.member.options.name and self.client.store.pushes
        return now() >= self._due or (is_host and self.tensors.nbytes <= SMALL)

    async def _store(self, step: int, blob: Blob, began: float) -> None:
        await states.write(self.client, step, self.member.site, self.member.site, blob)
        self._rest(began)

    def _rest(self, began: float) -> None:
        self._due = now() + (now() - began) / COST

    # ------------------------------------------------------------------ end

    async def agree(self, name: str, own: Mapping[str, Tensor]) -> dict[str, Tensor]:
        """Return the state with a name that all sites end with; nothing if that is this site's ``own``.

        It is the keeper's, unless that does not come in time.
        """
        client = self.client
        member = self.member
        head = self.history.head
        if not own and not await client.names(log.STATES):
            return {}
        blob = await states.blob_of(client, own)

        async def look() -> bool | None:
            return await states.exists(client, head.step, name) or None

        if not await polled(client, look, "the last weights of another machine", self._head_start(blob.size)):
            await states.write(client, head.step, member.site, name, blob, alone=member.options.closer is not None)
        return await states.read(client, head.step, name, known=[blob.digest])

    def _head_start(self, nbytes: int) -> float:
        keeper = keeper_of(self.history.head)
        if self._is_keeper or keeper is None:
            return 0.0
        if not keeper.upload:
            return KEEPER_SECONDS
        return KEEPER_SECONDS + 2 * nbytes / keeper.upload
