"""The mean of the sites' live weights, for validations that come more often than rounds. Training never sees it.

The shared model moves only in rounds, and a monitor would take its repeated score for a plateau. So each site uploads its distance
from the anchors, and waits for the others for a limited time. The first to finish fixes the list for all::

    interim/offers/<step>/<head>/<site>          written after the pieces
    interim/data/<step>/<head>/<site>/<piece>    in the codec of means, which needs no error feedback
    interim/counted/<step>/<head>                the weight of each site

A site that cannot get these pieces validates its own weights.
"""

from __future__ import annotations

import asyncio
import json
import math
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, TypeVar

from torch import Tensor

from lightning_dopt_command.store.client import DamagedError, each
from lightning_dopt_command.store.log import SITE, Offer, at, number_of, step_of, to_json

from . import closing, snapshots, trees
from .anchors import message_of, norm_of, with_sizes
from .fragments import StoredPiece
from .joining import polled, registered
from .patience import SilentStoreError
from .screening import Screen

if TYPE_CHECKING:
    from .site import Site

T = TypeVar("T")
Messages = dict[int, Tensor]

FOLDER = "interim"
OFFERS, DATA, COUNTED = f"{FOLDER}/offers", f"{FOLDER}/data", f"{FOLDER}/counted"


class InterimMean:
    """Chooses the weights for each validation of a site that has joined its run."""

    def __init__(self, site: Site) -> None:
        self.site = site
        self.client = site.client
        self.tensors: dict[str, Tensor] = {}
        """The mean, until the next step or sync; empty if the last validation had the shared model."""
        self.name = ""
        """Names the mean alike on all sites that have it."""
        self._has_joined_late = site.step > site.member.start
        self._step = -math.inf if self._has_joined_late else site.step
        """The step of the last validation."""
        self._model_id = "" if self._has_joined_late else site.mode.model_id
        self._needed_at = -math.inf
        """The step of the last validation that has come too soon for the rounds."""

    def forget(self) -> None:
        """Free the mean, since the weights have moved on."""
        self.tensors = {}
        self.name = ""

    async def take(self) -> bool:
        """Form the mean if the validation that begins now needs one, and return whether it does."""
        site = self.site
        # In pooled rounds the live weights stand still too.
        if site.step == self._step or site.mode.has_last_model or site.layout.plan.pools:
            return False
        if self._has_joined_late:
            self._has_joined_late = False
            names = await self._attempt(lambda: self.client.names(COUNTED))
            self._step = max(filter(None, map(step_of, names or ())), default=-math.inf)
        due = site.history.round
        if site.mode.model_id == self._model_id or site.step - self._step < due.following - due.step:
            self._needed_at = site.step
        # Until the shared model has the steps of that validation, its score would look like a setback.
        is_needed = min(due.earlier, site.mode.step) < self._needed_at
        if is_needed:
            await self._form()
        self._step = site.step
        self._model_id = site.mode.model_id
        return is_needed

    async def _attempt(self, make: Callable[[], Awaitable[T]]) -> T | None:
        """Return the result of work at the store; ``None`` if that is silent, or has lost an object."""
        if not self.site.mode.is_online or self.client.is_cut_off:
            return None
        try:
            return await self.site.rounds.patience.for_seconds(make(), 0.0)
        except SilentStoreError as silence:
            silence.task.cancel()
        except DamagedError:
            pass
        return None

    async def _form(self) -> None:
        site = self.site
        async with site.mode.unchanging():
            offer, messages = await self._encode()
            weights = await self._attempt(lambda: self._agree(offer, messages))
            mean = None if weights is None else await self._attempt(lambda: self._mean(weights or {}, messages))
            if mean is None:
                weights = {offer.site: 1.0} if messages else {}
                mean = await self._mean(weights, messages)
        self.tensors = mean
        self.name = f"{site.step} {weights}"

    async def _encode(self) -> tuple[Offer, Messages]:
        """Return this site's distance from the anchors. It has no messages if it is not finite."""
        site = self.site
        member = site.member
        works = [*site.live.work.values(), *(pending.work for pending in site.rounds.pending)]
        # The weights follow the steps, so that a newcomer does not pull the mean back to the anchors.
        steps = sum(work.steps for work in works)
        offer = Offer(member.site, member.options.name, site.step, samples=steps, steps=steps, rate=member.rate)
        messages: Messages = {}
        for fragment, anchor in site.mode.anchors.items():
            values = await site.live.read(fragment, anchor.values.device)
            if not anchor.is_finite(values, written=False):
                return replace(offer, samples=0.0), {}
            sizes = with_sizes(offer, site.mode.anchors, {fragment: values})
            change = values.sub_(anchor.values).nan_to_num_(0.0, 0.0, 0.0)  # buffers may be infinite on purpose
            if fragment.buffers:
                offer = replace(offer, buffers=sizes.buffers)
            else:
                norm = math.hypot(offer.norm, norm_of(change))
                offer = replace(offer, norm=norm, scale=math.hypot(offer.scale, sizes.scale))
            for piece in fragment.pieces:
                part = change[piece.start : piece.stop]
                messages[piece.number] = await asyncio.to_thread(piece.encode, part, site.step, member.number, True)
        return member.with_data(offer), messages

    async def _agree(self, own: Offer, messages: Messages) -> dict[str, float]:
        """Upload this site's part, and return the weights of the sites that count."""
        site = self.site
        client = self.client

        async def upload(number: int) -> None:
            await client.write(self._key(DATA, own.site, number), trees.pack(messages[number]))

        # Even a site that is too late writes an offer, so that the others wait for it next time.
        counted = await client.read(self._key(COUNTED))
        if counted is None:
            await each(upload, messages, snapshots.UPLOADS)
        await client.write(self._key(OFFERS, own.site), to_json(own.plain()))
        if counted is None:
            await polled(client, self._have_arrived, "the weights of other machines", self._patience())
            counted = to_json(await self._weigh())
            if site.member.rules.store_decides:
                counted = await client.decide(self._key(COUNTED), counted)
        site.tasks.spawn(self._delete_before(min(self._step, site.step)))
        return dict(json.loads(counted))

    def _patience(self) -> float:
        """Return the grace period of a round, and the time in which the slowest link fetches the last mean and sends its part."""
        site = self.site
        nbytes = sum(piece.mean_bytes for fragment in site.layout.fragments for piece in fragment.pieces)
        rate = min([site.member.home_rate, *(offer.upload for offer in site.head.counted if offer.upload)])
        return site.pace.timing().grace + max(len(site.head.offers), 2) * nbytes / rate

    async def _have_arrived(self) -> bool | None:
        """Return ``True`` once no site is awaited. One that has missed the last mean is not, so a dead one costs one wait."""
        site = self.site
        before, arrived = set(), set()
        for name in await self.client.names(OFFERS):
            step = step_of(name)
            if step is None or not SITE.fullmatch(sender := name.rpartition("/")[2]):
                continue
            if step == self._step:
                before.add(number_of(sender))
            if step == site.step or (step > site.step and site.head.digest in name):
                arrived.add(number_of(sender))
        expected = before or set(closing.expected(site.head) or await registered(self.client))
        return expected <= arrived or None

    async def _weigh(self) -> dict[str, float]:
        """Weigh the offers as a round would, which leaves out those of diverged sites."""
        site = self.site
        offers = []
        for sender in filter(SITE.fullmatch, await self.client.names(self._key(OFFERS))):
            offers.append(
                Offer.parse(await snapshots.needed(self.client, self._key(OFFERS, sender)), sender, site.step)
            )
        screen = Screen(site.head.usual, site.layout.fragments, site.layout.rounds_per_period)
        weighed = closing.weighed(screen.checked(offers, site.step), site.step, site.layout.period, by_majority=False)
        return {offer.site: offer.weight for offer in weighed if offer.weight}

    async def _mean(self, weights: Mapping[str, float], own: Messages) -> dict[str, Tensor]:
        site = self.site
        values = {fragment: anchor.values.to("cpu", copy=True) for fragment, anchor in site.mode.anchors.items()}

        async def add(piece: StoredPiece) -> None:
            out = values[piece.fragment][piece.start : piece.stop]
            for sender, weight in weights.items():
                if sender == site.member.site:
                    message = own[piece.number]
                else:
                    content = await snapshots.needed(self.client, self._key(DATA, sender, piece.number))
                    message = message_of(content, piece.mean_bytes)
                await asyncio.to_thread(piece.decode_add, message, site.step, out, weight, True)

        await each(add, [piece for fragment in values for piece in fragment.pieces], snapshots.DOWNLOADS)
        return {name: tensor for fragment, flat in values.items() for name, tensor in fragment.tensors(flat).items()}

    async def _delete_before(self, step: float) -> None:
        names = await self.client.names(FOLDER)
        old = [name for name in names if (step_of(name.partition("/")[2]) or math.inf) < step]
        await self.client.delete([f"{FOLDER}/{name}" for name in old])

    def _key(self, folder: str, *more: object) -> str:
        return at(folder, self.site.step, self.site.head.digest, *more)
