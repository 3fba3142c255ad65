"""Whether the other machines of a run still answer, and why a connection to them has broken."""

from __future__ import annotations

import socket
import threading
import time
from contextlib import suppress
from datetime import timedelta
from typing import Any

import torch.distributed as dist

from lightning_dopt.processes import rendezvous

_BEAT = 2.0
"""Seconds between two heartbeats."""
MISSED = 6.0
"""Seconds without a heartbeat after which a rank counts as silent."""
_MAX_RANKS = 64
"""Ranks up to which there are heartbeats. Rank 0 reads each of them."""
_CONNECT_SECONDS = 5.0
"""Seconds for a new connection to the store."""
_LOST = "dopt/lost"
ADVICE = f"Start all machines again, or use {rendezvous.HOST_AND_JOIN}, which survive this"


class Contact:
    """Heartbeats between rank 0 and the other ranks, through the store of a run on several machines.

    A link that drops all packets may come back, so silence is only reported. A connection that was reset never comes back.
    Often only one side learns of it, as when a NAT router forgets it. That side tells rank 0 on a new connection.

    Args:
        store: The ``TCPStore`` of the run, without prefixes.
        rank: This rank.
        size: Number of ranks.
    """

    def __init__(self, store: Any, rank: int, size: int) -> None:
        self.store = store
        self.rank = rank
        self.size = size
        self._address = (store.host, store.port)
        self._heard: dict[int, float] = {}
        self._counts: dict[int, int] = {}
        self._next_beat = 0.0
        self._calling = threading.Lock()
        self._cause: str | None = None

    @classmethod
    def of(cls, store: Any, rank: int, size: int) -> Contact | None:
        """Return the contact through the store of a process group; ``None`` on one machine, or with another kind of store."""
        while isinstance(store, dist.PrefixStore):  # type: ignore[attr-defined]
            store = store.underlying_store
        if isinstance(store, dist.TCPStore) and rendezvous.apart(size):  # type: ignore[attr-defined]
            return cls(store, rank, size)
        return None

    def begin(self) -> None:
        """Forget what an earlier fit has left in the store."""
        self.store.set(f"dopt/beat/{self.rank}", "0")
        if self.rank == 0:
            self.store.delete_key(_LOST)

    def end(self) -> None:
        """Tell rank 0 that no more heartbeats come."""
        self.store.set(f"dopt/beat/{self.rank}", "-1")

    def beat(self, now: float) -> None:
        """Send or read heartbeats if they are due. Blocks while the link drops packets."""
        if now < self._next_beat or self.size > _MAX_RANKS:
            return
        self._next_beat = now + _BEAT
        if self.rank != 0:
            self.store.add(f"dopt/beat/{self.rank}", 1)
            self._heard[0] = time.monotonic()
            return
        for other in range(1, self.size):
            count = int(self.store.add(f"dopt/beat/{other}", 0))
            if count < 0:
                # That rank has called end().
                self._heard.pop(other, None)
            elif count != self._counts.get(other):
                self._heard[other] = now
            self._counts[other] = count

    def silent(self, now: float) -> tuple[int, ...]:
        """Return the ranks that have missed their heartbeats. Any thread may ask."""
        return tuple(rank for rank, heard in list(self._heard.items()) if now - heard > MISSED)

    def reported(self) -> str:
        """On rank 0, name the rank that has reported a lost connection; empty if none has."""
        if self.rank != 0 or not self.store.check([_LOST]):
            return ""
        named = rendezvous.named([int(self.store.get(_LOST))], self.rank, self.size)
        return f"{named}, which has lost its connection to this machine. {ADVICE}"

    def call_back(self) -> str:
        """After the connection to the store has broken, try a new one and report the loss on it.

        Returns:
            Rank 0 and what has happened, in words; empty if its port is closed, as after the end of its process.
        """
        with self._calling:
            if self._cause is None:
                self._cause = self._call()
            return self._cause

    def _call(self) -> str:
        host, _ = self._address
        named = f"rank 0 at {host}"
        try:
            socket.create_connection(
                self._address, _CONNECT_SECONDS
            ).close()  # the store itself would not tell why it fails
        except (ConnectionRefusedError, ConnectionResetError):
            return ""
        except OSError:
            return f"{named}: the connection to it is lost, and a new one gets no answer. {ADVICE}"
        with suppress(RuntimeError):
            store = dist.TCPStore(*self._address, timeout=timedelta(seconds=_CONNECT_SECONDS))  # type: ignore[attr-defined]
            store.set(_LOST, str(self.rank))
            store.check([_LOST])  # set() does not wait until it has arrived
            return f"{named}, which still runs: the connection to it was lost. {ADVICE}"
        return ""
