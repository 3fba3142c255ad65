"""Link speeds, and a virtual clock: how long a run would take on a network of given bandwidth and latency.

All forecasts use this model of a link. Its ``latency`` is a round trip, which is twice the one-way time of ``--ms``, because a
gloo sender waits for its receiver:

| operation | seconds |
|---|---|
| all-reduce of ``B`` bytes over ``n`` ranks | ``2 (n - 1) latency + 2 (n - 1) / n B / bandwidth`` |
| all-gather of ``p`` bytes per rank | ``(n - 1) (latency + p / bandwidth)`` |
| exchange with neighbors | ``latency + bytes / bandwidth``, the larger of sent and received |

``link.all_reduce(B, n)``, ``link.all_gather(p, n)`` and ``link.exchange(bytes)`` return these times.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from lightning_dopt._utils.checks import check_float
from lightning_dopt._utils.part import Part
from lightning_dopt.errors import RefusalError


class Link(Part):
    """Speed of the full-duplex link between a rank and the network.

    Costs follow the usual latency-bandwidth model: a ring all-reduce of ``B`` bytes over ``n`` ranks takes
    ``2 (n-1) latency + 2 (n-1)/n B / bandwidth``, a ring all-gather of ``p`` bytes per rank
    ``(n-1) (latency + p / bandwidth)``, an exchange with neighbors ``latency + bytes sent / bandwidth``. The latency of a message
    is a round trip, as with gloo: a sender waits until its receiver is ready.

    Args:
        mbit: Bandwidth of a rank in each direction, in 10^6 bit per second; 0 means unlimited.
        ms: One-way latency in milliseconds.

    Raises:
        ValueError: a negative bandwidth or latency.
    """

    def __init__(self, mbit: float = 0.0, ms: float = 0.0) -> None:
        self.mbit = check_float("Link", "mbit", mbit, 0.0)
        self.ms = check_float("Link", "ms", ms, 0.0)

    @property
    def latency(self) -> float:
        """Seconds until an empty message has arrived: a round trip."""
        return 2e-3 * self.ms

    def transfer(self, nbytes: float) -> float:
        """Return the seconds that ``nbytes`` occupy the link, without latency."""
        if self.mbit:
            return nbytes * 8e-6 / self.mbit
        return 0.0

    def all_reduce(self, nbytes: int, size: int) -> float:
        """Return the seconds of a ring all-reduce of ``nbytes``."""
        if size > 1:
            return 2 * (size - 1) * (self.latency + self.transfer(nbytes / size))
        return 0.0

    def all_gather(self, nbytes: int, size: int) -> float:
        """Return the seconds of a ring all-gather of ``nbytes`` per rank."""
        return (size - 1) * (self.latency + self.transfer(nbytes))

    def exchange(self, nbytes: int) -> float:
        """Return the seconds until neighbors have received all of ``nbytes``; 0 if nothing is sent."""
        if nbytes:
            return self.latency + self.transfer(nbytes)
        return 0.0


def one_per_rank(owner: str, link: Link | Sequence[Link] | None, n: int) -> list[Link] | None:
    """Return the link of each rank, given one for all ranks or a list.

    Raises:
        ValueError: the list does not have one link per rank.
    """
    if link is None or isinstance(link, Link):
        if link is None:
            return None
        return [link] * n
    links = list(link)
    if len(links) != n or not all(isinstance(each, Link) for each in links):
        raise RefusalError(
            f"{owner}(link=<list of {len(links)}>): must be one Link(...), or a list of {n}, one per rank"
        )
    return links


def slowest(links: Sequence[Link]) -> Link:
    """Return the smallest bandwidth and the largest latency of all links."""
    return Link(min((each.mbit for each in links if each.mbit), default=0.0), max(each.ms for each in links))


@dataclass
class LinkClock:
    """Virtual clock of one rank. Computation advances the time, transfers use the link one after another."""

    link: Link
    now: float = 0.0
    """Virtual seconds since the start."""
    free: float = 0.0
    """Time at which the link has finished all transfers posted so far."""
    stall_s: float = 0.0
    """Virtual seconds spent waiting."""

    def compute(self, seconds: float) -> None:
        """Advance the clock by a computation."""
        self.now += seconds

    def post(self, seconds: float, ready: float | None = None) -> float:
        """Start a transfer of ``seconds``, not before ``ready``. Return the time at which it completes."""
        if ready is None:
            ready = self.now
        start = max(ready, self.free)
        self.free = start + seconds
        return self.free

    def wait(self, done: float) -> None:
        """Wait until ``done``."""
        self.stall_s += max(0.0, done - self.now)
        self.now = max(self.now, done)

    def state_dict(self) -> dict[str, float]:
        """Return the times as plain numbers for a checkpoint."""
        return {"now": self.now, "free": self.free, "stall_s": self.stall_s}

    def load_state_dict(self, state: dict[str, float]) -> None:
        """Restore saved times."""
        self.now = state["now"]
        self.free = state["free"]
        self.stall_s = state["stall_s"]
