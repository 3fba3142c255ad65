"""torch's ``Store`` for relayed ranks. The launcher of the first machine holds the values."""

from __future__ import annotations

import atexit
import json
import threading
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from lightning_dopt.comm.relayed import _private_gloo as gloo
from lightning_dopt_command.relay import client


class LauncherStore:
    """A client of :mod:`lightning_dopt_command.relay.key_values`, with the methods of torch's stores. Threads may share it.

    Args:
        prefix: Stands before each key.
        timeout: How long :meth:`get` waits; ``None`` for ever.
        is_shared: Whether this is the store of all machines, or that of this one.
    """

    def __init__(self, prefix: str, timeout: timedelta | None, is_shared: bool = True) -> None:
        self.prefix = prefix
        self._seconds = None if timeout is None else timeout.total_seconds()
        self._is_shared = is_shared
        self.lock = threading.RLock()
        self._request: client.Request | None = None

    def set(self, key: str, value: str | bytes) -> None:
        """Set a value, without waiting for the link."""
        self._ask("set", key, _as_text(value))

    def get(self, key: str, timeout: timedelta | None = None) -> bytes:
        """Return a value, once it is there."""
        value = self._ask("get", key)
        if value is None:
            # On a connection of its own, this wait holds up no other thread.
            with _as_store_error(), closing(client.Request("store", is_shared=self._is_shared)) as request:
                request.send(["wait", self.prefix + key])
                value = request.receive(timeout.total_seconds() if timeout else self._seconds)
        return str(value).encode("latin-1")

    def add(self, key: str, amount: int) -> int:
        """Increase a count, and return it."""
        return int(self._ask("add", key, str(amount)))

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys have values."""
        return all(self._ask("check", key) for key in keys)

    def compare_set(self, key: str, expected: str | bytes, desired: str | bytes) -> bytes:
        """Replace a value if it is the expected one, and return the value."""
        value = self._ask("compare_set", key, _as_text(desired), _as_text(expected))
        return (_as_text(expected) if value is None else str(value)).encode("latin-1")

    def delete_key(self, key: str) -> bool:
        """Delete a value, and return whether there was one."""
        return bool(self._ask("delete", key))

    def close(self) -> None:
        """End the connection. A further request opens another."""
        with self.lock:
            request, self._request = self._request, None
            if request is not None:
                request.close()

    def _ask(self, operation: str, key: str, *arguments: str) -> Any:
        with self.lock, _as_store_error():
            if self._request is None:
                self._request = client.Request("store", is_shared=self._is_shared)
            try:
                self._request.send([operation, self.prefix + key, *arguments])
                return None if operation == "set" else self._request.receive(self._seconds)
            except BaseException:
                self.close()  # or the next request would get this one's answer
                raise


def _as_text(value: str | bytes) -> str:
    return (value.encode() if isinstance(value, str) else bytes(value)).decode("latin-1")


@contextmanager
def _as_store_error() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise dist.DistStoreError(f"the store of the ranks does not answer: {error}") from None


class RelayedStore(dist.Store):  # type: ignore[name-defined]
    """The store of the default process group. No address that another machine writes into it reaches gloo or NCCL.

    Args:
        shared: The store of all machines.
        own: The store of this machine.
        machine: The number of this machine.
    """

    def __init__(self, shared: LauncherStore, own: LauncherStore, machine: int) -> None:
        super().__init__()
        self._shared = shared
        self._own = own
        self._machine = machine
        self._records: list[gloo.Record] = []
        """This rank's records of the group that is being created."""
        atexit.register(self._hold_threads)

    def set(self, key: str, value: bytes) -> None:
        """Set a value. Of gloo's record, other machines get only the port and the sequence numbers."""
        if not gloo.holds_record(key):
            self._of(key).set(key, value)
            return
        record = gloo.Record.parse(value)
        self._records.append(record)
        client.ask("announce", port=record.port)
        self._own.set(key, value)
        self._shared.set(key, json.dumps([self._machine, record.port, record.pairs.hex()]))

    def get(self, key: str) -> bytes:
        """Return a value, once it is there."""
        if not gloo.holds_record(key):
            return self._of(key).get(key)
        if self._own.check([key]):
            return self._own.get(key)
        machine, port, pairs = json.loads(self._shared.get(key))
        if machine == self._machine:
            return self._own.get(key)
        record = replace(self._records[-1], pairs=bytes.fromhex(pairs))
        if len(record.pairs) != len(self._records[-1].pairs) or machine < 0:
            raise dist.DistStoreError(f"machine {machine} has published an address for another group")
        if machine > self._machine:
            return record.to_await(machine).encode()
        return record.to_dial(machine, client.ask("forward", machine=machine, port=port)).encode()

    def withdraw_ports(self) -> None:
        """Close this rank's ports to other machines, once its group is connected. Another program may get them later."""
        while self._records:
            client.ask("withdraw", port=self._records.pop().port)

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        """Wait for values."""
        for key in keys:
            if not gloo.holds_record(key):  # gloo gets it next, which waits too
                self._of(key).get(key, timeout)

    def add(self, key: str, amount: int) -> int:
        """Increase a count, and return it."""
        return self._of(key).add(key, amount)

    def check(self, keys: list[str]) -> bool:
        """Return whether all keys have values."""
        return all(self._of(key).check([key]) for key in keys)

    def compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        """Replace a value if it is the expected one, and return the value."""
        return self._of(key).compare_set(key, expected, desired)

    def delete_key(self, key: str) -> bool:
        """Delete a value, and return whether there was one."""
        return self._of(key).delete_key(key)

    deleteKey = delete_key  # noqa: N815  # the name under which torch's C++ looks for it

    def clone(self) -> RelayedStore:
        """Return a store for another thread."""
        return self

    def _of(self, key: str) -> LauncherStore:
        return self._own if gloo.is_of_nccl(key) else self._shared

    def _hold_threads(self) -> None:
        """Let no further request of another thread return: one that returns into torch while Python exits aborts it."""
        self._shared.lock.acquire(timeout=5.0)
        time.sleep(0.05)
