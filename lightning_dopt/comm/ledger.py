"""Counters of sent bytes and of waiting time, per sync."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass, field
from typing import Any

from lightning_dopt.comm.outside import Tally
from lightning_dopt.comm.waits import Waits

_OUTSIDE = "(outside)"
"""Entry of a saved ledger with the bytes outside the plan; no sync has this label."""


@dataclass
class Entry:
    """Communication cost of one sync on this rank so far."""

    bytes: int = 0
    """Payload bytes sent: values, indices and scales."""
    overhead: int = 0
    """Bytes sent that are not payload, such as flags and checksums."""
    messages: int = 0
    """Collectives or neighbor exchanges started."""
    stall_s: float = 0.0
    """Seconds that this rank was blocked, waiting for communication."""
    skipped: int = 0
    """Exchanges with a neighbor that were skipped because the neighbor is lost or the link is paused."""


@dataclass
class Ledger:
    """Per-sync counters of one rank; saved in every checkpoint."""

    entries: dict[str, Entry] = field(default_factory=dict)
    neighbors: Counter[int] = field(default_factory=Counter, compare=False)
    """Payload bytes sent to single ranks, by rank, since the fit began here. Collectives take ways of their own."""
    latencies: int = field(default=0, compare=False)
    """How often, since then, the latency of a link has passed while payload traveled: ``2 (n-1)`` times in a ring all-reduce."""
    crossing: int = field(default=0, compare=False, kw_only=True)
    """The bytes that have left this rank's machine since then, with overhead. A collective counts as a ring over the ranks."""
    _spans: list[tuple[str, Any, Any]] = field(default_factory=list, repr=False, compare=False)
    waits: Waits = field(default_factory=Waits, repr=False, compare=False)
    outside: Tally | None = field(default=None, repr=False, compare=False)
    """The bytes that the strategy sends outside the plan; ``None`` without a strategy."""

    def entry(self, label: str) -> Entry:
        """Return the counters of one sync; they are created on first use."""
        try:
            return self.entries[label]
        except KeyError:
            return self.entries.setdefault(label, Entry())

    def sent(self, label: str, payload: int, overhead: int = 0, latencies: int = 1) -> None:
        """Count one collective or exchange, with its payload and overhead in bytes, and the latencies that it takes."""
        entry = self.entry(label)
        entry.bytes += payload
        entry.overhead += overhead
        entry.messages += 1
        if payload:
            self.latencies += latencies

    def count(self, label: str, nbytes: int, is_overhead: bool, latencies: int = 1) -> None:
        """Count one collective that has either only payload or only overhead."""
        if is_overhead:
            self.sent(label, 0, nbytes, latencies)
        else:
            self.sent(label, nbytes, 0, latencies)

    def stalled(self, label: str, seconds: float) -> None:
        """Add waiting time."""
        self.entry(label).stall_s += seconds

    def stalled_between(self, label: str, start: Any, end: Any) -> None:
        """Add the time between two accelerator events, as soon as the second has been reached."""
        self._spans.append((label, start, end))
        self._collect()

    def _collect(self) -> None:
        while self._spans and self._spans[0][2].query():  # query() does not wait for the device
            label, start, end = self._spans.pop(0)
            self.stalled(label, start.elapsed_time(end) / 1000.0)

    def skip(self, label: str, count: int) -> None:
        """Count skipped exchanges with neighbors."""
        if count:
            self.entry(label).skipped += count

    @property
    def skipped(self) -> int:
        """Skipped exchanges with neighbors, over all syncs."""
        return sum(e.skipped for e in self.entries.values())

    @property
    def bytes(self) -> int:
        """Payload bytes that this rank has sent, over all syncs."""
        return sum(e.bytes for e in self.entries.values())

    @property
    def overhead(self) -> int:
        """Overhead bytes that this rank has sent, over all syncs."""
        return sum(e.overhead for e in self.entries.values())

    @property
    def total(self) -> int:
        """All bytes that this package has sent on this rank, without the headers of the network."""
        total = self.bytes + self.overhead
        if self.outside is not None:
            total += self.outside.bytes
        return total

    @property
    def stall_s(self) -> float:
        """Seconds that this rank has waited, over all syncs. Measured on the accelerator where the process itself does
        not block."""
        self._collect()
        return sum(e.stall_s for e in self.entries.values())

    def state_dict(self) -> dict[str, dict[str, int | float]]:
        """Return the counters as plain numbers for a checkpoint."""
        self._collect()
        state = {label: dict(vars(e)) for label, e in self.entries.items()}
        if self.outside is not None:
            state[_OUTSIDE] = {"overhead": self.outside.bytes, "fit": self.outside.fit}
        return state

    def load_state_dict(self, state: dict[str, dict[str, int | float]]) -> None:
        """Restore saved counters."""
        self.entries = {label: Entry(**values) for label, values in state.items() if label != _OUTSIDE}  # type: ignore[arg-type]
        if self.outside is not None and _OUTSIDE in state:
            self.outside.continues(int(state[_OUTSIDE]["fit"]), int(state[_OUTSIDE]["overhead"]))


def all_reduce_bytes(nbytes: int, size: int) -> int:
    """Return the bytes a rank sends in a ring all-reduce of ``nbytes``: ``2 (n-1)/n nbytes`` (reduce-scatter, then all-gather)."""
    return -(-2 * (size - 1) * nbytes // size)


SENT_AT_ONCE = 16
"""Largest world with flags sent directly to all others: one latency, where a ring takes ``2 (n-1)`` but sends fewer bytes."""


def flag_bytes(nbytes: int, size: int) -> int:
    """Return the bytes a rank sends for the maximum of ``nbytes`` of flags over all ranks."""
    if size <= SENT_AT_ONCE:
        return (size - 1) * nbytes
    return all_reduce_bytes(nbytes, size)


def all_gather_bytes(nbytes: int, size: int) -> int:
    """Return the bytes a rank sends in a ring all-gather of ``nbytes`` per rank: ``(n-1) nbytes``."""
    return (size - 1) * nbytes
