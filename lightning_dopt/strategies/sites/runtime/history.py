"""A site's copy of the run: anchors that follow from a snapshot and the records after it."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from itertools import count

from . import anchors, pretrained, snapshots, trees
from .anchors import Anchor
from .client import DamagedError
from .closer import Member, Messages
from .joining import Reminder, polled
from .layout import Fragment
from .log import ForkError, Record, at, parse_record, read_record, steps_in
from .pretrained import Lookup
from .results import Result
from .snapshots import Blob

PASSES = 6
"""Times in a row that a replaying site may find itself no nearer to the run."""
CREATOR_SECONDS = 15.0
"""Time without a sign of life from the creator of a run, after which another site uploads the first snapshot."""


class History:
    """The anchors after the record :attr:`head`.

    Args:
        member: This site.
        held: The anchors, with this site's own initial weights.
        on_record: Called with each result that is applied.
    """

    head: Record

    def __init__(self, member: Member, held: dict[Fragment, Anchor], on_record: Callable[[Result], None]) -> None:
        self.member, self.client, self.anchors, self.on_record = member, member.client, held, on_record
        self.reloads = 0
        """Times that the anchors differed from those of the other sites."""
        self.pretrained: Callable[[], Lookup] = lambda: pretrained.nothing
        """Creates a lookup in the weights that all sites can load themselves. Its weights are freed with it."""
        self.next_step = 0
        """The step of the round after :attr:`head`."""

    async def begin(self, creator: bool) -> None:
        """Start the run from this site's weights if no site has, and load its present state."""
        member, client = self.member, self.client
        first = await read_record(client, member.start)
        progress = -1
        while first is None and not (member.decides and creator):
            parts = len(await client.names(at("parts", member.start)))
            if member.decides and parts == progress:
                break
            # Jitter keeps waiting sites from all taking over at once.
            progress, seconds = parts, CREATOR_SECONDS * (1.0 + client.jitter.random())
            first = await polled(client, lambda: read_record(client, member.start), "the first snapshot", seconds)
        if first is None:
            first = await self._propose_start()
        if first.snapshot == member.site:
            self._move_to(first)
        else:
            own = await asyncio.to_thread(
                list, (snapshots.digest_of(trees.stream(a.shared())) for a in self.anchors.values())
            )
            await self._load(member.start, own)
        await self.catch_up()

    async def _propose_start(self) -> Record:
        member = self.member

        async def show_life() -> None:
            """Write signs of life: on a slow link, one part takes longer to upload than the other sites wait."""
            for number in count():
                await asyncio.sleep(CREATOR_SECONDS / 2)
                await self.client.write(at("parts", member.start, member.site, f"alive.{number}"), b"")

        signs = asyncio.ensure_future(show_life())
        try:
            await snapshots.write(self.client, member.start, member.site, await self.blobs(self.pretrained()))
        finally:
            signs.cancel()
        proposal = Record(member.start, reached=member.start, snapshot=member.site, time=round(time.time(), 1))
        return parse_record(await member.decide(at("rounds", member.start), proposal.encode()))

    async def blobs(self, lookup: Lookup = pretrained.nothing) -> list[Blob]:
        """Return the content of a snapshot at :attr:`head`, without the tensors that ``lookup`` has."""
        held, warn = self.anchors.values(), self.client.warn
        return await asyncio.to_thread(lambda: [Blob.of(trees.stream(anchor.shared(lookup)), warn) for anchor in held])

    def fingerprint(self, step: int) -> tuple[float, ...]:
        """Return the fingerprint of the anchors that the round at a step changes."""
        return anchors.fingerprint(self.anchors[fragment] for fragment in self.member.layout.due(step))

    async def result(self, record: Record, messages: Messages) -> Result | None:
        """Download the result of the round after :attr:`head`; ``None`` if a snapshot has taken its place.

        Raises:
            ForkError: the record builds on another one.
            TimeoutError: an object stays missing or damaged.
        """
        if record.parent != self.head.digest:
            raise ForkError(self.client.store.url, self.head.step)
        result, wait = Result(self.member, record, messages), Reminder(self.client.warn)
        while True:
            try:
                await result.collect()
                return result
            except DamagedError as error:
                if any(step >= record.step for step, _ in await snapshots.complete(self.client, self.member.start)):
                    return None
                await self._pause(wait, f"the result of step {record.step}", error)

    async def apply(self, record: Record, result: Result | None, compare: bool = False) -> bool:
        """Take the outer step of a round. Return ``False`` if the anchors were loaded from a snapshot instead."""
        if result is None:
            await self._load(record.step)
            return False
        if compare and not anchors.agrees(self.fingerprint(record.step), record.fingerprint):
            self.reloads += 1
            self.client.warn(f"its anchors differ from those of the others at step {record.step}, and are loaded again")
            await self._load(self.member.start)
            return False
        await result.apply(self.anchors)
        self._move_to(record)
        self.on_record(result)
        return True

    async def catch_up(self) -> None:
        """Apply all rounds that are closed.

        Raises:
            TimeoutError: the run closes rounds faster than this site replays them.
        """
        goal, nearest, passes = self.head.step, float("inf"), 0
        while (record := await read_record(self.client, self.next_step)) is not None:
            if record.step > goal:
                behind = [step for step in steps_in(await self.client.names("rounds")) if step > self.head.step]
                goal = max(behind, default=record.step)
                passes = passes + 1 if len(behind) >= max(nearest, 2) else 0
                nearest = min(nearest, len(behind))
                if passes >= PASSES:
                    raise TimeoutError(
                        f"{self.client.store.url}: this site cannot catch up, it stays {len(behind)} rounds behind; it needs a "
                        "faster link, or a run with longer rounds or smaller messages"
                    )
            await self.apply(record, await self.result(record, {}))

    async def _load(self, least: int, known: Sequence[str] = ()) -> None:
        """Load the newest snapshot that is whole, of step ``least`` or later."""
        client, wait = self.client, Reminder(self.client.warn)
        while True:
            problem = DamagedError(f"{client.store.url} lists no snapshot")
            for step, site in await snapshots.complete(client, self.member.start):
                try:
                    record = await read_record(client, step, expected=True) if step >= least else None
                    if record is not None:
                        await snapshots.load(client, step, site, self.anchors.values(), self.pretrained(), known)
                        self._move_to(record)
                        return
                except DamagedError as error:
                    problem = error
            await self._pause(wait, "a snapshot", problem)

    async def _pause(self, wait: Reminder, what: str, problem: DamagedError) -> None:
        if wait.slept >= self.client.timeout:
            raise TimeoutError(f"gave up on {what} after {wait.slept:.0f} s: {problem}") from problem
        wait.remind(f"{what}: {problem}")
        await asyncio.sleep(pause := min(max(wait.slept / 4, 0.05), 5.0))
        wait.slept += pause

    def _move_to(self, record: Record) -> None:
        self.head, self.next_step = record, self.member.layout.after(record.step)
