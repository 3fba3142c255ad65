"""A site's copy of the run: anchors that follow from a snapshot and the records after it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import count

from lightning_dopt.errors import as_refusal
from lightning_dopt_command.store.client import DamagedError, running
from lightning_dopt_command.store.log import ForkError, Record, at, parse_record, read_record, steps_after

from . import added, anchors, fitting, pretrained, shortcuts, snapshots, stored, trees
from .anchors import Anchor
from .fragments import FlatFragment
from .heartbeats import Heartbeats
from .joining import WaitReminder, polled
from .layout import Round
from .member import Member, Messages
from .own_copy import Saved
from .pretrained import Lookup
from .results import Result
from .snapshots import Blob

PASSES = 6
"""Times in a row that a replaying site may find itself no nearer to the run."""
CREATOR_SECONDS = 15.0
"""Time without a sign of life from the creator of a run, after which another site uploads the first snapshot."""
REPLAYS, REPLAY_BYTES = 16, 1 << 25
"""Most rounds that a site downloads at once when it replays fitted ones, and the most memory that their results may take."""


class History:
    """The anchors after the record :attr:`head`.

    Args:
        member: This site.
        initial: The anchors, with this site's own initial weights.
    """

    head: Record
    round: Round
    """The round after :attr:`head`."""

    def __init__(self, member: Member, initial: dict[FlatFragment, Anchor]) -> None:
        self.member = member
        self.client = member.client
        self.anchors = initial
        self.on_record: Callable[[Result], None] = lambda result: None
        """Called with each result that is applied."""
        self.has_calendar = False
        """Whether this site ends with the run's calendar."""
        self.reloads = 0
        """Times that the anchors differed from those of the other sites."""
        self.pretrained: Callable[[], Lookup] = lambda: pretrained.nothing
        """Creates a lookup in the weights that all sites can load themselves. Its weights are freed with it."""
        self.changing = False
        """Whether the anchors are between two records at this moment."""
        self.merges: list[Record] = []
        """The records that have brought the model of a returning site, for as long as the store keeps that."""
        self.continues: Record | None = None
        """The record that had ended the run, if this site continues it."""
        self.heartbeats = Heartbeats(self.client, member.site)
        self.is_loaded = False
        """Whether the anchors are those of :attr:`head`, as far as this site knows."""
        self.breaks = 0
        """Times that the anchors were replaced or averaged with a whole model, rather than moved by a change."""
        self.first_upload: tuple[Record, list[Blob]] | None = None
        """The first record with its snapshot, if this site is to upload that during training."""

    @property
    def stopped(self) -> bool:
        """Whether no round follows: ``dopt stop`` has ended the run, or it has reached the end of its calendar."""
        is_over = self.head.stopped or (self.head.ends_run and self.has_calendar)
        return is_over and self.head != self.continues

    async def begin(self, creator: bool, saved: Saved | None = None) -> None:
        """Start the run from this site's weights if no site has, and load its present state, from a ``saved`` one on."""
        first = await read_record(self.client, self.member.start)
        if first is None and not (self.member.decides and creator):
            first = await self._wait_for_start()
        if first is None:
            first = await self._propose_start()
        if first.snapshot == self.member.site:
            self._move_to(first)
        elif saved is None or not await self._holds(saved.head) or not await self.continue_from(saved):
            await self._begin_without_copy(first)
        has_loaded = self.breaks > 0
        await self.catch_up(may_load=not has_loaded and (self.member.is_large or saved is not None))

    async def continue_from(self, saved: Saved, as_placeholder: bool = False) -> bool:
        """Take the state in this machine's own copy, without the store. Return ``False`` if it is damaged, or not the run's.

        With ``as_placeholder``, a model that was trained alone is taken too. :meth:`catch_up` then replaces it.
        """
        is_shared = saved.apart is None
        if saved.head is None or not (is_shared or as_placeholder):
            return False
        self.changing = True
        if not await saved.load(self.anchors, self.member.layout):
            self.changing = False
            return False
        self._move_to(saved.head)
        self.is_loaded = is_shared
        return True

    async def verify(self) -> None:
        """Let :meth:`catch_up` load the run again if the store has lost :attr:`head`, as after a power cut."""
        self.is_loaded &= await self._holds(self.head)

    async def _holds(self, record: Record | None) -> bool:
        if record is None:
            return False
        found = await read_record(self.client, record.step, expected=True)
        return found is not None and found.digest == record.digest

    async def _begin_without_copy(self, first: Record) -> None:
        member = self.member
        known = await asyncio.to_thread(self._hashes)
        if list(first.hashes) != known:
            # Fragments that this site has already, as after the same seed, are not downloaded.
            await self._load_cheapest(known)
            return
        self._move_to(first)
        if not first.compact:
            return
        await self._round(first)
        # With pretrained weights the parts are small, and may differ between sites.
        if not first.exact and not await snapshots.exists_from(self.client, member.start, member.start):
            self.first_upload = first, await self.blobs()

    async def _round(self, first: Record) -> None:
        self.changing = True
        for anchor in self.anchors.values():
            await asyncio.to_thread(anchor.round, first.exact)
        self.changing = False

    async def _load_cheapest(self, known: Sequence[str] = ()) -> None:
        if self.member.compacts:
            await shortcuts.snapshot_to_load(self.member, self.heartbeats, None)
        await self._load(self.member.start, known)

    def _hashes(self) -> list[str]:
        return [snapshots.digest_of(trees.stream(anchor.shared())) for anchor in self.anchors.values()]

    async def _wait_for_start(self) -> Record | None:
        """Wait for the first record; ``None`` if the upload of the first snapshot has stalled, and this site takes over."""
        member = self.member
        client = self.client
        parts_before = -1
        while True:
            parts = len(await client.names(at("parts", member.start)))
            if member.may_found and parts == parts_before:
                return None
            parts_before = parts
            # Jitter keeps waiting sites from all taking over at once.
            seconds = CREATOR_SECONDS * (1.0 + client.jitter.random())
            first = await polled(client, lambda: read_record(client, member.start), "the first snapshot", seconds)
            if first is not None:
                return first

    async def _propose_start(self) -> Record:
        """Propose this site's weights as the first model, and return the first record, which may be another site's."""
        member = self.member
        lookup = self.pretrained()
        proposal = Record(member.start, reached=member.start, snapshot=member.site, time=round(time.time(), 1))
        if member.is_large:
            proposal = replace(proposal, hashes=tuple(await asyncio.to_thread(self._hashes)))
        if member.home_transfer:
            proposal = replace(proposal, setting=replace(fitting.first_setting(member.start), bits=1))
        # At a host, this machine's own copy keeps the model until the upload is complete.
        if member.compacts and self.client.store.pushes and not member.hosts:
            exact = {*member.unmoving, *await asyncio.to_thread(self._pretrained_names, lookup)}
            proposal = replace(proposal, compact=True, exact=tuple(sorted(exact)))
        else:
            await self._upload_first(lookup)
        first = parse_record(await member.decide(at("rounds", member.start), proposal.encode()))
        if first.compact and first.snapshot == member.site:
            await self._round(first)
            blobs = await snapshots.blobs_of(self.anchors.values(), self.client.warn, lookup, packs=True)
            self.first_upload = first, blobs
        return first

    def _pretrained_names(self, lookup: Lookup) -> list[str]:
        return [name for anchor in self.anchors.values() for name in anchor.shared(lookup).get("pretrained", ())]

    async def _upload_first(self, lookup: Lookup) -> None:
        member = self.member

        async def show_life() -> None:
            """Write signs of life: on a slow link, one part takes longer to upload than the other sites wait."""
            for number in count():
                await asyncio.sleep(CREATOR_SECONDS / 2)
                await self.client.write(at("parts", member.start, member.site, f"alive.{number}"), b"")

        with running(show_life()):
            blobs = await snapshots.blobs_of(self.anchors.values(), self.client.warn, lookup)
            await snapshots.write(self.client, member.start, member.site, blobs)

    async def blobs(self) -> list[Blob]:
        """Return the content of a snapshot at :attr:`head`."""
        return await snapshots.blobs_of(self.anchors.values(), self.client.warn, pretrained.nothing, self.head.compact)

    def fingerprint(self) -> tuple[float, ...]:
        """Return the fingerprint of the anchors that the next round changes."""
        return anchors.fingerprint(self.anchors[fragment] for fragment in self.round.fragments)

    async def result(self, record: Record, messages: Messages, parent: Record | None = None) -> Result | None:
        """Download the result of the round after ``parent`` or :attr:`head`; ``None`` if a snapshot has taken its place.

        Raises:
            ForkError: the record builds on another one.
            TimeoutError: an object stays missing or damaged.
        """
        parent = parent or self.head
        if record.parent != parent.digest:
            raise ForkError(self.client.store.url, parent.step)
        result = Result(self.member, self.member.layout.round_after(parent), record, messages)
        wait = WaitReminder(self.client.warn)
        while True:
            try:
                await result.collect()
                return result
            except DamagedError as error:
                # Snapshots delete the pieces of old rounds.
                if await snapshots.exists_from(self.client, self.member.start, record.step):
                    return None
                await self._pause(wait, f"the result of step {record.step}", error)

    async def apply(self, record: Record, result: Result | None, compare: bool = False) -> bool:
        """Take the outer step of a round. Return ``False`` if the anchors were loaded from a snapshot instead."""
        if result is None:
            await self._load(record.step)
            return False
        if compare and not anchors.agrees(self.fingerprint(), record.fingerprint):
            self.reloads += 1
            self.client.warn(f"its copy of the shared model has diverged at step {record.step}; reloading it")
            await self._load(self.member.start)
            return False
        with stored.applying(self.member, self.head, record, self.anchors):
            self.changing = True
            await result.apply(self.anchors)
        if record.added:
            await result.add_fragments(self.anchors, self.pretrained())
        self._move_to(record)
        if record.merged:
            self.merges.append(record)
        if record.is_written or not all(offer.difference for offer in record.merged):
            self.breaks += 1
        self.on_record(result)
        return True

    async def catch_up(self, may_load: bool | None = None) -> None:
        """Apply all rounds that are closed.

        Args:
            may_load: Whether a snapshot is taken if that costs fewer bytes; by default for a large model.

        Raises:
            TimeoutError: the run closes rounds faster than this site replays them.
        """
        if may_load is None:
            may_load = self.member.is_large
        if not self.is_loaded:
            await self._load_cheapest()
        elif may_load and await read_record(self.client, self.round.step) is not None:
            step = await shortcuts.snapshot_to_load(self.member, self.heartbeats, self.head)
            if step is not None and step > self.head.step:
                await self._load(self.member.start)
        goal = self.head.step
        nearest = float("inf")
        passes = 0
        behind: list[int] = []
        while (record := await read_record(self.client, self.round.step)) is not None:
            # A pass replays all rounds that were closed when it began. Each should leave fewer than the one before.
            if record.step > goal:
                behind = await steps_after(self.client, self.head.step)
                goal = max(behind, default=record.step)
                if len(behind) >= max(nearest, 2):
                    passes += 1
                else:
                    passes = 0
                nearest = min(nearest, len(behind))
                if passes >= PASSES:
                    problem = f"this machine cannot catch up and stays {len(behind)} rounds behind"
                    advice = "it needs a faster link, or a run with longer rounds or smaller messages"
                    raise as_refusal(TimeoutError(f"{self.client.store.url}: {problem}; {advice}"))
            await self._replay(record, [step for step in behind if step > record.step])

    async def _replay(self, first: Record, later: Sequence[int]) -> None:
        """Apply a record, and with it some of the ``later`` ones: fitted rounds may be shorter than a request takes."""
        layout = self.member.layout
        records = [first]
        if layout.fitted:
            at_once = min(REPLAYS, REPLAY_BYTES * layout.rounds_per_period // layout.snapshot_bytes)
            for record in await asyncio.gather(*(read_record(self.client, step) for step in later[:at_once])):
                if record is None or record.parent != records[-1].digest:  # listings may have gaps
                    break
                if records[-1].added:  # the pieces of later rounds are not known yet
                    break
                records.append(record)
        parents = [self.head, *records[:-1]]
        pairs = zip(records, parents, strict=True)
        with running(*(self.result(record, {}, parent) for record, parent in pairs)) as results:
            for record, result in zip(records, results, strict=True):
                if not await self.apply(record, await result):
                    return

    async def _load(self, least: int, known: Sequence[str] = ()) -> None:
        """Load the newest snapshot that is whole, of step ``least`` or later."""
        client = self.client
        wait = WaitReminder(self.client.warn)
        while True:
            problem = DamagedError(f"{client.store.url} lists no snapshot")
            for step, site in await snapshots.complete(client, self.member.start):
                if step < least:
                    continue
                try:
                    record = await read_record(client, step, expected=True)
                    if record is None:
                        continue
                    # The anchors change only after the whole download, so a damaged part leaves them as they are.
                    async with snapshots.downloaded(client, at("snapshots", step, site), known) as files:
                        self.changing = True
                        added.match_snapshot(self.member.layout, self.anchors, files)
                        await snapshots.restore(self.anchors.values(), files, self.pretrained())
                    self._move_to(record)
                    self.breaks += 1
                    return
                except DamagedError as error:
                    problem = error
            await self._pause(wait, "a snapshot", problem)

    async def _pause(self, wait: WaitReminder, what: str, problem: DamagedError) -> None:
        if wait.slept >= self.client.timeout:
            raise as_refusal(TimeoutError(f"gave up on {what} after {wait.slept:.0f} s: {problem}")) from problem
        wait.remind(f"{what}: {problem}")
        await wait.sleep(min(max(wait.slept / 4, 0.05), 5.0))

    def _move_to(self, record: Record) -> None:
        following = self.member.layout.round_after(record)
        self.head = record
        self.round = following
        self.is_loaded = True
        self.changing = False
