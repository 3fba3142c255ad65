"""The network interfaces of this machine. No outside service is asked."""

from __future__ import annotations

import socket
from pathlib import Path

import psutil

_ROUTES = Path("/proc/self/net/route")
"""Linux's routing table, for which psutil has no function."""
_METRIC = 6
_MASK = 7


def addresses(family: socket.AddressFamily) -> dict[str, list[str]]:
    """Return the addresses of one family by interface, without the scopes of IPv6. Interfaces with none are left out."""
    found: dict[str, list[str]] = {}
    for name, entries in psutil.net_if_addrs().items():
        for entry in entries:
            if entry.family == family:
                found.setdefault(name, []).append(entry.address.partition("%")[0])
    return found


def running() -> list[str]:
    """Return the interfaces that are up, without loopback."""
    return [name for name, state in psutil.net_if_stats().items() if state.isup and "loopback" not in state.flags]


def by_widest_route() -> list[str]:
    """Return the interfaces with an IPv4 route, that of the default route first. Outside Linux, all that are up."""
    try:
        rows = [line.split() for line in _ROUTES.read_text(encoding="utf-8").splitlines()[1:]]
    except OSError:
        return running()
    rows.sort(key=lambda row: (int(row[_MASK], 16).bit_count(), int(row[_METRIC])))
    return [row[0] for row in rows if row[0] != "lo"]
