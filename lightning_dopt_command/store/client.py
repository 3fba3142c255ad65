"""Requests to a store: with retries, a checksum or a seal on every object, and counters."""

from __future__ import annotations

import asyncio
import hashlib
import math
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import TypeVar

from typing_extensions import override

from lightning_dopt_command.errors import Refusal, as_refusal
from lightning_dopt_command.store.failures import Interruptions, Streak
from lightning_dopt_command.store.stores import EXTRA, NoCreateError, RefusedError, RewoundError, Store

T = TypeVar("T")

READS = 3
"""Reads of an object before it counts as damaged: a transfer may have damaged it, not the store."""
DELETE_SECONDS = 10.0
"""Time for which a running site repeats a deletion. It can train without."""
CUT_OFF_FROM_HOST, CUT_OFF_FROM_BUCKET = 4.0, 15.0
"""Seconds of silence. A host sends signs of life, while a bucket only answers, and sometimes slowly."""
QUIET = 1.5
"""Seconds of a host's silence that the pauses between its signs of life explain."""
_LARGE = 1 << 18  # bytes above which a thread hashes or encrypts an object, so that the event loop stays free
_CHECKSUM_LINE = 79  # bytes
_NONCE = 12  # bytes; the cipher's standard size


class DamagedError(OSError, Refusal):
    """An object is not what a site of this run has written under its key."""


class Checksum:
    """Appends a line of JSON with the SHA-256 of key and content. It shows accidents, not forgery."""

    def wrap(self, key: str, content: bytes) -> bytes:
        """Return the object that holds ``content`` under ``key``."""
        return content + self._line(key, content)

    def unwrap(self, key: str, data: bytes) -> bytes | None:
        """Return the content of an object; ``None`` if it is damaged."""
        content = data[:-_CHECKSUM_LINE]
        line = data[-_CHECKSUM_LINE:]
        if line != self._line(key, content):
            return None
        return content

    @staticmethod
    def _line(key: str, content: bytes) -> bytes:
        digest = hashlib.sha256(key.encode() + b"\0")  # with the key, a copy under another name is damaged
        digest.update(content)
        return b'\n{"sha256":"%s"}\n' % digest.hexdigest().encode()


class Seal(Checksum):
    """Encrypts and authenticates with AES-256-GCM: a random nonce, and the object's key as associated data.

    Args:
        secret: Shared by all sites.
        salt: Salt of the run; scrypt derives the cipher's key from both.

    Raises:
        ImportError: ``cryptography`` is not installed.
    """

    def __init__(self, secret: str, salt: bytes) -> None:
        try:
            from cryptography.exceptions import InvalidTag
            from cryptography.hazmat.primitives.ciphers.aead import AESGCM
            from cryptography.hazmat.primitives.kdf.scrypt import Scrypt
        except ImportError as error:
            raise ImportError(f"DOPT_SECRET needs cryptography: {EXTRA}") from error
        self._cipher = AESGCM(Scrypt(salt, length=32, n=2**15, r=8, p=1).derive(secret.encode()))
        self._invalid = InvalidTag

    @override
    def wrap(self, key: str, content: bytes) -> bytes:
        nonce = os.urandom(_NONCE)
        return nonce + self._cipher.encrypt(nonce, content, key.encode())

    @override
    def unwrap(self, key: str, data: bytes) -> bytes | None:
        try:
            return self._cipher.decrypt(data[:_NONCE], data[_NONCE:], key.encode())
        except (self._invalid, ValueError):
            return None


@dataclass
class StoreTraffic:
    """The bytes that a site has exchanged with the store."""

    sent: int = 0
    received: int = 0


def now() -> float:
    """Return the time of the running event loop: monotonic, or virtual."""
    return asyncio.get_running_loop().time()


class Stopwatch:
    """Counts the time for which this process is awake, until :meth:`stop`: a gap between two ticks counts as two at most."""

    def __init__(self, tick: float) -> None:
        self._tick = tick
        self._last = now()
        self._sum = 0.0
        self._count()

    @property
    def seconds(self) -> float:
        """Seconds that have been counted so far."""
        return self._sum + min(now() - self._last, 2 * self._tick)

    def _count(self) -> None:
        self._sum = self.seconds
        self._last = now()
        self._timer = asyncio.get_running_loop().call_later(self._tick, self._count)

    def stop(self) -> None:
        """End the ticks."""
        self._timer.cancel()


class Busy:
    """Adds up the time in which at least one of several overlapping operations runs."""

    def __init__(self) -> None:
        self.seconds = 0.0
        """The sum of the periods that have ended."""
        self.running = 0
        self.since = 0.0
        """When the present period began."""

    @contextmanager
    def during(self) -> Iterator[None]:
        """Count the block as an operation."""
        clock = asyncio.get_running_loop().time  # a coroutine may be closed after its loop has stopped
        if not self.running:
            self.since = clock()
        self.running += 1
        try:
            yield
        finally:
            self.running -= 1
            if not self.running:
                self.seconds += clock() - self.since


@contextmanager
def running(*works: Awaitable[T]) -> Iterator[Sequence[asyncio.Future[T]]]:
    """Start tasks, and cancel those that have not ended after the block."""
    tasks = [asyncio.ensure_future(work) for work in works]
    try:
        yield tasks
    finally:
        for task in tasks:
            task.cancel()


async def each(function: Callable[[T], Awaitable[object]], items: Iterable[T], at_once: int) -> None:
    """Await a function for all items, a few at a time. The first error cancels the rest."""
    waiting = iter(items)  # shared, so that each item goes to one worker

    async def work() -> None:
        for item in waiting:
            await function(item)

    with running(*(work() for _ in range(at_once))) as tasks:
        await asyncio.gather(*tasks)


async def _in_thread_if_large(convert: Callable[[str, bytes], T], key: str, data: bytes) -> T:
    if len(data) > _LARGE:
        return await asyncio.to_thread(convert, key, data)
    return convert(key, data)


class Client:
    """Reads and writes the objects of one run.

    Args:
        store: The store.
        timeout: Seconds for which a failing request is repeated.
        warn: Called with a line when requests keep failing.
    """

    def __init__(self, store: Store, timeout: float, warn: Callable[[str], None]) -> None:
        self.store = store
        self.timeout = timeout
        self.warn = warn
        self.envelope = Checksum()
        self.traffic = StoreTraffic()
        self.jitter = random.Random()
        """Spreads the retries of many sites; the global generator belongs to training."""
        self.say: Callable[[str], None] = lambda line: None
        """Called with a line of information."""
        self.gives_up = True
        """Whether a failing request ends after ``timeout``."""
        self._warned = -math.inf
        self._requests = Busy()
        self._answered = -math.inf
        self._streaks: set[Streak] = set()
        self._interruptions = Interruptions()

    @property
    def is_cut_off(self) -> bool:
        """Whether the store has been silent or failing for longer than a working link explains."""
        if self.store.pushes:
            return self.silence() >= CUT_OFF_FROM_HOST
        return self.silence() >= CUT_OFF_FROM_BUCKET

    def silence(self) -> float:
        """Return the seconds for which the store has not answered, or has answered a request only with errors."""
        return max([self._unanswered(), *(streak.seconds for streak in self._streaks)])

    def interruption(self) -> float:
        """Return the seconds for which the link to a host keeps failing; 0 unless that happens frequently."""
        return self._interruptions.expected(now())

    def _unanswered(self) -> float:
        known = self.store.silence()
        if known is not None:
            if known > QUIET:
                self._interruptions.add(now() - known, now())
            return known
        if not self._requests.running:
            return 0.0
        return now() - max(self._requests.since, self._answered)

    def establish(self, witness: str) -> None:
        """Note that the store works and holds the object ``witness``. From now on its refusals are repeated too."""
        self.store.witness = witness

    async def write(self, key: str, content: bytes) -> int:
        """Write an object that no other site writes, and return its length."""
        data = await self._outgoing(key, content)
        await self._retried(key, partial(self.store.put, key, data))
        return len(data)

    async def incomplete(self, folder: str, written: Mapping[str, int]) -> list[str]:
        """Return the keys below a folder that the store lacks, or has with another length than they were ``written`` with."""
        listed = await self.lengths(folder)
        found = []
        for key, length in written.items():
            if key not in listed:  # listings may lag
                data = await self._retried(key, partial(self.store.get, key))
                listed[key] = len(data or b"")
            if listed[key] != length:
                found.append(key)
        if found:
            self._warn_now_and_then(f"the store has cut or dropped {found[0]} without an error; writing it again")
        return found

    async def create(self, key: str, content: bytes) -> bool:
        """Write an object unless it exists; see :meth:`Store.create`."""
        data = await self._outgoing(key, content)
        return await self._retried(key, partial(self.store.create, key, data))

    async def decide(self, key: str, content: bytes, alone: bool = False) -> bytes:
        """Propose the content of an object, and return the one that all sites read. ``alone``: no other site writes it.

        The answer to ``create`` does not decide: it can be lost, or report this site's own earlier try as another's.
        """
        slept = 0.0
        while slept <= self.timeout:
            if alone:
                await self.write(key, content)
                is_writer = True
            else:
                is_writer = await self.create(key, content)
            try:
                # Only its writer may repair a damaged object. The others wait until it is whole.
                if is_writer:
                    found = await self.read(key)
                else:
                    found = await self.read_whole(key)
            except DamagedError:  # no site has read it, and no other can create it
                self._warn_now_and_then(f"the store has damaged {key} without an error; writing it again")
                await self.write(key, content)
                found = None
            if found is not None:
                return found
            pause = min(0.2 + slept / 2, 10.0)
            await asyncio.sleep(pause)
            slept += pause
        raise as_refusal(
            TimeoutError(
                f"{self.store.url}: {key} was written, but cannot be read; is the store full? NFS needs lookupcache=positive"
            )
        )

    async def read(self, key: str) -> bytes | None:
        """Return the content of an object; ``None`` if there is none.

        Raises:
            DamagedError: it is cut short, changed, or not sealed with the secret.
        """
        for _ in range(READS):
            data = await self.read_as_stored(key)
            if data is None:
                return None
            content = await _in_thread_if_large(self.envelope.unwrap, key, data)
            if content is not None:
                return content
        raise DamagedError(f"{self.store.url}: {key} is damaged")

    async def read_as_stored(self, key: str) -> bytes | None:
        """Return an object with its checksum or seal, unchecked; ``None`` if there is none."""
        data = await self._retried(key, partial(self.store.get, key))
        self.traffic.received += len(data or b"")
        return data

    async def read_expected(self, key: str) -> bytes | None:
        """Read an object that should exist; ``None`` only if it is missing while the store is there.

        A proxy may answer 404 for a store that is away. So a missing object is read again once the witness is found.
        """
        content = await self.read(key)
        witness = self.store.witness
        if content is not None or witness is None:
            return content

        async def look() -> None:
            if await self.store.get(witness) is None:
                raise as_refusal(OSError(f"404: not even {witness} is found"))

        await self._retried(key, look)
        return await self.read(key)

    async def read_whole(self, key: str, expected: bool = False) -> bytes | None:
        """Read an object, and try again while it is damaged: a synchronized folder may still be copying it."""
        read = self.read_expected if expected else self.read
        return await self._retried(key, partial(read, key), only=DamagedError)

    async def names(self, folder: str, after: str = "") -> list[str]:
        """List the keys below a folder, sorted and relative to it; with ``after``, only those after that name."""
        request = partial(self.store.keys, folder)
        if after:
            request = partial(self.store.keys_after, folder, f"{folder}/{after}")
        keys = await self._retried(folder, request)
        return sorted(key[len(folder) + 1 :] for key in keys)

    async def lengths(self, folder: str) -> dict[str, int]:
        """Return the lengths of the objects below a folder, by key."""
        return await self._retried(folder, partial(self.store.lengths, folder))

    async def delete(self, keys: Sequence[str]) -> None:
        """Delete objects. Once the store is established, a failure is only a warning."""
        if not keys:
            return
        try:
            await self._retried(keys[0], partial(self.store.delete, keys), limit=DELETE_SECONDS)
        except TimeoutError as error:
            if self.store.witness is None:
                raise
            if not self.is_cut_off:  # else other lines say so
                self._warn_now_and_then(f"old objects stay, since they cannot be deleted: {error}")

    async def _outgoing(self, key: str, content: bytes) -> bytes:
        data = await _in_thread_if_large(self.envelope.wrap, key, content)
        self.traffic.sent += len(data)
        return data

    async def _retried(
        self, key: str, request: Callable[[], Awaitable[T]], only: type[OSError] = OSError, limit: float = math.inf
    ) -> T:
        with self._requests.during():
            result = await self._repeated(key, request, only, limit)
        self._answered = now()
        return result

    async def _repeated(self, key: str, request: Callable[[], Awaitable[T]], only: type[OSError], limit: float) -> T:
        """Repeat a request after errors of the class ``only``, with growing pauses.

        A finite ``limit`` in seconds ends the tries even if this client otherwise never gives up.
        """
        may_fail = limit < math.inf
        longest_pause = 1.0 if self.store.pushes else 10.0  # requests to a host are not billed
        limit = min(limit, self.timeout)
        pause = 0.05
        failing: Stopwatch | None = None
        streak = Streak()
        try:
            while True:
                try:
                    return await request()
                except only as error:
                    # Before the store has ever worked, a refusal means a wrong address or wrong keys.
                    is_misconfigured = isinstance(error, RefusedError) and self.store.witness is None
                    if is_misconfigured or isinstance(error, NoCreateError | RewoundError):
                        raise
                    if only is OSError and not may_fail:
                        self._note_failure(streak)
                    if failing is None:
                        failing = Stopwatch(tick=min(max(limit / 8, 0.01), 1.0))
                    waited = failing.seconds
                    why = str(error).removeprefix(f"{self.store.url}: ")
                    if waited >= limit and (self.gives_up or may_fail):
                        raise as_refusal(
                            TimeoutError(f"{self.store.url}: gave up on {key} after {waited:.0f} s ({why})")
                        ) from error
                    if waited > 10.0:
                        self._warn_now_and_then(
                            f"requests for {key} have failed for {waited:.0f} s; still retrying ({why})"
                        )
                await asyncio.sleep(pause * (0.5 + self.jitter.random()))
                pause = min(2 * pause, longest_pause)
        finally:
            self._streaks.discard(streak)
            if failing is not None:
                failing.stop()

    def _note_failure(self, streak: Streak) -> None:
        """Tell a store that answers with errors, as with a full disk, from a link that is down."""
        silence = self.store.silence()
        if silence is not None:
            self._interruptions.add(now() - silence, now())
        if silence is not None and silence > QUIET:
            streak.count = 0
        elif self.store.pushes or not self.gives_up:
            streak.add(now())
            self._streaks.add(streak)

    def _warn_now_and_then(self, line: str) -> None:
        if now() - self._warned > 60.0:
            self._warned = now()
            self.warn(line)
