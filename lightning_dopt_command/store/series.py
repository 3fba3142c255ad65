"""The runs of a command with several fits. The first lies at the store's address, the n-th below ``runs/<n>``."""

from __future__ import annotations

from collections.abc import Sequence

from typing_extensions import override

from lightning_dopt_command.errors import RefusalError
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.kept import BUDGET
from lightning_dopt_command.store.log import FOUNDER, MACHINES, RUN
from lightning_dopt_command.store.stores import Store

RUNS = "runs"
HELP = "which run, if the command has had several fits: 1 is that of the first (default: the latest)"
_SELECTS = "#run="


def prefix(number: int) -> str:
    """Return the beginning of all keys of a run. With the zeros, keys sort like their runs."""
    if number == 1:
        return ""
    return f"{RUNS}/{number:04}/"


def address_of(address: str, number: int | None) -> str:
    """Return an address that selects one run of a store, as ``--run`` does. ``None`` selects none.

    Raises:
        ValueError: the number is below 1.
    """
    if number is None:
        return address
    if number < 1:
        raise RefusalError(f"--run {number}: must be at least 1")
    return f"{address}{_SELECTS}{number}"


def split(address: str) -> tuple[str, int | None]:
    """Return the arguments of :func:`address_of`."""
    whole, found, number = address.rpartition(_SELECTS)
    if found and number.isdecimal():
        return whole, int(number)
    return address, None


def number_of(store: Store) -> int:
    """Return the number of the run in a store."""
    return store.number if isinstance(store, LaterRun) else 1


def store_of(store: Store, number: int) -> Store:
    """Return the store of a run, given that of the first."""
    if number == 1:
        return store
    return LaterRun(store, number)


async def count(client: Client) -> int:
    """Return the number of runs in the store of a client."""
    known = number_of(client.store)
    if isinstance(client.store, LaterRun):
        whole = Client(client.store.whole, client.timeout, client.warn)
        whole.gives_up = client.gives_up
        client = whole
    while await client.read_as_stored(prefix(known + 1) + RUN) is not None:
        known += 1
    return known


class LaterRun(Store):
    """The part of a store that holds one of the runs after the first. All runs share the options of their host."""

    def __init__(self, whole: Store, number: int) -> None:
        self.whole = whole
        self.number = number
        self.url = f"{whole.url.rstrip('/')}/{prefix(number).rstrip('/')}"
        self.pushes = whole.pushes
        self.bills = whole.bills
        self._prefix = prefix(number)

    @property
    @override
    def witness(self) -> str | None:
        if self.whole.witness is None:
            return None
        return self.whole.witness.removeprefix(self._prefix)

    @witness.setter
    def witness(self, key: str | None) -> None:
        self.whole.witness = None if key is None else self._key(key)

    def _key(self, key: str) -> str:
        if key in (FOUNDER, MACHINES, BUDGET):
            return key
        return (self._prefix + key).rstrip("/")

    @override
    async def put(self, key: str, data: bytes) -> None:
        await self.whole.put(self._key(key), data)

    @override
    async def create(self, key: str, data: bytes) -> bool:
        return await self.whole.create(self._key(key), data)

    @override
    async def get(self, key: str) -> bytes | None:
        return await self.whole.get(self._key(key))

    @override
    async def keys(self, folder: str) -> list[str]:
        return [key.removeprefix(self._prefix) for key in await self.whole.keys(self._key(folder))]

    @override
    async def keys_after(self, folder: str, key: str) -> list[str]:
        keys = await self.whole.keys_after(self._key(folder), self._key(key))
        return [found.removeprefix(self._prefix) for found in keys]

    @override
    def is_full(self) -> bool:
        return self.whole.is_full()

    @override
    async def lengths(self, folder: str) -> dict[str, int]:
        lengths = await self.whole.lengths(self._key(folder))
        return {key.removeprefix(self._prefix): length for key, length in lengths.items()}

    @override
    async def delete(self, keys: Sequence[str]) -> None:
        await self.whole.delete([self._key(key) for key in keys])

    @override
    async def changed(self, seconds: float) -> None:
        await self.whole.changed(seconds)

    @override
    def silence(self) -> float | None:
        return self.whole.silence()

    @override
    def served(self) -> int | None:
        return self.whole.served()

    @override
    async def clock(self) -> float | None:
        return await self.whole.clock()

    @override
    async def close(self) -> None:
        await self.whole.close()
