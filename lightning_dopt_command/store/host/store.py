"""The store of a host, as its clients use it."""

from __future__ import annotations

import asyncio
import weakref
from collections.abc import Sequence
from typing import Any

from typing_extensions import override

from lightning_dopt_command.errors import RefusalError, as_refusal
from lightning_dopt_command.store.host import wire
from lightning_dopt_command.store.host.dialer import proxy_for
from lightning_dopt_command.store.host.index import Index
from lightning_dopt_command.store.host.invitation import Invitation
from lightning_dopt_command.store.host.link import ClientLink
from lightning_dopt_command.store.host.transfers import ObjectTransfers
from lightning_dopt_command.store.stores import RefusedError, Store


class HostStore(Store):
    """Answers listings and reads of small objects from a mirror, which the host keeps current. Connects at its first use.

    A client reads its own writes at once, and those of others half a round trip after the host has stored them.

    Args:
        invitation: Names the host.
        name: The name under which the host lists this machine; empty if it only looks.

    Raises:
        ValueError: the name or ``HTTPS_PROXY`` is not valid.
    """

    pushes = True

    def __init__(self, invitation: Invitation, name: str = "") -> None:
        if name and not wire.NAME.fullmatch(name):
            raise RefusalError(f"the machine's name {name!r} must have 1 to 80 letters, digits, '.', '_' and '-'")
        self.url = invitation.url
        self._settings = invitation, proxy_for(invitation), name
        self._link: ClientLink | None = None
        self._transfers: ObjectTransfers
        self._seen: weakref.WeakKeyDictionary[asyncio.Task[Any], int] = weakref.WeakKeyDictionary()
        """How many objects had appeared when each task began its present look at the store."""

    @override
    async def put(self, key: str, data: bytes) -> None:
        await self._write("/put", key, data)

    @override
    async def create(self, key: str, data: bytes) -> bool:
        return await self._write("/create", key, data)

    @override
    async def get(self, key: str) -> bytes | None:
        self._check(key)
        index = await self._index()
        length = None
        if index is not None and index.knows(key):
            if key not in index.entries:
                return None
            content = index.content(key)
            length = index.entries[key].length
            if content is not None:
                return content
        return await self._transfers.download(key, length)

    @override
    async def keys_after(self, folder: str, key: str) -> list[str]:
        self._check(folder)
        index = await self._index()
        if index is not None and key >= index.floor:
            return [found for found in index.lengths(folder) if found > key]
        return await super().keys_after(folder, key)

    @override
    def is_full(self) -> bool:
        return self._link is not None and self._link.is_full

    @override
    async def lengths(self, folder: str) -> dict[str, int]:
        if folder:
            self._check(folder)
        index = await self._index()
        if index is not None and index.can_list(folder):
            return index.lengths(folder)
        return dict(await self._linked().ask("GET", "/list", {"key": folder}))

    @override
    async def delete(self, keys: Sequence[str]) -> None:
        for key in keys:
            self._check(key)
        for start in range(0, len(keys), wire.DELETIONS):
            body = "\n".join(keys[start : start + wire.DELETIONS]).encode()
            await self._linked().ask("POST", "/delete", {}, data=body)

    @override
    async def changed(self, seconds: float) -> None:
        """Wait for a new object. One that has appeared during the calling task's last look counts too."""
        link = self._linked()
        seen = self._seen.setdefault(_task(), link.mirror.appeared)
        await asyncio.sleep(0)  # a loop over the mirror must let other tasks run
        await link.until(lambda: link.mirror.appeared != seen, seconds)
        self._seen[_task()] = link.mirror.appeared

    @override
    def silence(self) -> float:
        if self._link is None:
            return 0.0
        return self._link.silence()

    @override
    def served(self) -> int | None:
        """Return the bytes sent to other machines, from this client's first contact to the host's last answer."""
        if self._link is None:
            return None
        return self._link.served

    @override
    async def clock(self) -> float:
        return float(await self._linked().ask("GET", "/clock", {}))

    @override
    async def close(self) -> None:
        """Say goodbye, so that the host no longer lists this machine."""
        link, self._link = self._link, None
        if link is not None and not link.is_closed:
            await link.close()

    def _linked(self) -> ClientLink:
        if self._link is None or self._link.is_closed or self._link.loop is not asyncio.get_running_loop():
            self._link = ClientLink(*self._settings)
            self._transfers = ObjectTransfers(self._link)
        self._link.keeps_history = self.witness is not None
        return self._link

    async def _index(self) -> Index | None:
        """Return the mirror's index; ``None`` if only the host can answer."""
        link = self._linked()
        is_current = await link.is_current()
        self._seen.setdefault(_task(), link.mirror.appeared)
        if not is_current:
            return None
        self._require_run(link)
        return link.mirror.index

    async def _write(self, path: str, key: str, data: bytes) -> bool:
        self._check(key)
        if len(data) > wire.LARGEST:
            raise RefusedError(f"{self.url}: {key} has {len(data)} bytes; an object may have at most {wire.LARGEST}")
        link = self._linked()
        if self.witness is not None and self.witness not in link.mirror.index.entries:
            # This updates the mirror, and raises an error if the host no longer has the run.
            await self._index()
        return await self._transfers.upload(path, key, bytes(data))

    def _require_run(self, link: ClientLink) -> None:
        if self.witness is not None and self.witness not in link.mirror.index.entries:
            raise as_refusal(
                OSError(f"{self.url}: the host no longer has {self.witness}; start it with the folder of this run")
            )

    def _check(self, key: str) -> None:
        if not wire.is_key(key):
            raise RefusedError(
                f"{self.url}: the key {key!r} is not a relative path of letters, digits, '.', '_' and '-'"
            )


def _task() -> asyncio.Task[Any]:
    task = asyncio.current_task()
    assert task is not None
    return task
