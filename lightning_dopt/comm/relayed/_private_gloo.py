"""The record in which gloo publishes the address of a rank. It is no public interface, so :func:`check` tries it first.

A record has the host name, the address, and a sequence number for each rank. The first two have their length before them.
The address is a ``sockaddr_storage`` and one more sequence number.
"""

from __future__ import annotations

import re
import socket
import struct
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Any

import torch
import torch.distributed as dist

from lightning_dopt.errors import RefusalError

_LENGTH = struct.Struct("=Q")
_ADDRESS = struct.Struct("!2sH4s120x8s")
_KEY = re.compile(r".*//\d+/\d+")
_LOOPBACK = socket.inet_aton("127.0.0.1")
# Of two ranks, the one with the larger address dials. Both of these lead to this machine.
_SMALLER, _LARGER = socket.inet_aton("0.0.0.0"), socket.inet_aton("127.0.0.2")
_TRIAL = timedelta(seconds=30)


def holds_record(key: str) -> bool:
    """Return whether gloo publishes a record under a key of the store."""
    return _KEY.fullmatch(key) is not None


def is_of_nccl(key: str) -> bool:
    """Return whether NCCL uses a key. Its values hold addresses too."""
    return "/cuda//" in key and not holds_record(key)


@dataclass(frozen=True)
class Record:
    """The fields of a record."""

    host: bytes
    family: bytes
    port: int
    ip: bytes
    sequence: bytes
    pairs: bytes

    @classmethod
    def parse(cls, content: bytes) -> Record:
        """Read the record of a rank that listens on loopback.

        Raises:
            ValueError: it has another layout or address.
        """
        try:
            host, rest = _take_field(content)
            address, pairs = _take_field(rest)
            family, port, ip, sequence = _ADDRESS.unpack(address)
        except struct.error:
            raise _refusal("has an unknown form") from None
        if ip != _LOOPBACK:
            raise _refusal("is not 127.0.0.1")
        return cls(host, family, port, ip, sequence, pairs)

    def to_dial(self, machine: int, port: int) -> Record:
        """Return the record of a rank on another machine, which gloo then dials at a port of this one."""
        return replace(self, host=b"%b/%d" % (self.host, machine), ip=_SMALLER, port=port)

    def to_await(self, machine: int) -> Record:
        """Return the record of a rank on another machine, for which gloo then waits."""
        return replace(self.to_dial(machine, 0), ip=_LARGER)

    def encode(self) -> bytes:
        """Return the record as gloo reads it."""
        address = _ADDRESS.pack(self.family, self.port, self.ip, self.sequence)
        return b"".join(_LENGTH.pack(len(field)) + field for field in (self.host, address)) + self.pairs


def _take_field(content: bytes) -> tuple[bytes, bytes]:
    end = _LENGTH.size + _LENGTH.unpack_from(content)[0]
    return content[_LENGTH.size : end], content[end:]


def _refusal(problem: str) -> RefusalError:
    return RefusalError(
        f"torch {torch.__version__} cannot train through `dopt host` with fixed ranks here, since gloo's address {problem}; "
        'update lightning_dopt, use a torch from 2.4 to 2.14, or use strategy="slow_link"'
    )


class _TrialStore(dist.Store):  # type: ignore[name-defined]
    """Shows one of two ranks in this process to the other as if it were on another machine."""

    def __init__(self, shared: Any, rank: int) -> None:
        super().__init__()
        self._shared = shared
        self._rank = rank
        self._own_key = ""

    def set(self, key: str, value: bytes) -> None:
        if not holds_record(key):
            raise _refusal("has an unknown key")
        self._own_key = key
        self._shared.set(key, Record.parse(value).encode())

    def wait(self, keys: list[str], timeout: timedelta = _TRIAL) -> None:
        self._shared.wait(keys, timeout)

    def get(self, key: str) -> bytes:
        record = Record.parse(self._shared.get(key))
        if key != self._own_key:
            record = record.to_dial(0, record.port) if self._rank else record.to_await(1)
        return record.encode()


def check() -> None:
    """Connect two ranks within this process through replaced records.

    Raises:
        ValueError: gloo does not work as this file expects.
    """
    c10d: Any = dist
    shared = c10d.HashStore()
    stores = [_TrialStore(shared, rank) for rank in range(2)]

    def connect(rank: int) -> Any:
        group = c10d.ProcessGroupGloo(c10d.PrefixStore("cpu/", stores[rank]), rank, 2, _TRIAL)
        group.barrier().wait()
        return group

    try:
        with ThreadPoolExecutor(2) as pool:
            list(pool.map(connect, range(2)))
    except RuntimeError as error:
        raise _refusal("cannot be replaced") from error
