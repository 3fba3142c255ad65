"""The bytes and waits of a site, for the ledger and the logs."""

from __future__ import annotations

from collections.abc import Callable

from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.sites.site import Site

LABEL = "store"
"""Entry of the ledger."""


class StoreAccount:
    """Keeps the ledger's entry for the store.

    Args:
        ledger: The ledger, which may have counts of earlier starts.
    """

    def __init__(self, ledger: Ledger) -> None:
        self._ledger = ledger
        self._payload = 0
        self._overhead = 0
        """Bytes of snapshots, offers and records."""
        self._waited_before = ledger.entry(LABEL).stall_s

    @property
    def waited(self) -> float:
        """Seconds for which training has waited for rounds since the site has joined."""
        return self._ledger.entry(LABEL).stall_s - self._waited_before

    @property
    def sent(self) -> int:
        """Bytes that have left this machine in this start."""
        return self._payload + self._overhead

    def count_wait(self, seconds: float) -> None:
        """Add the time of a sync."""
        self._ledger.stalled(LABEL, seconds)

    def count_bytes(self, site: Site) -> None:
        """Add what has left this machine since the last call."""
        encoded = site.rounds.sender.payload
        served = site.client.store.served()
        if served is None:
            payload = encoded
            # Messages count before their upload, so the difference may fall for a while.
            overhead = max(self._overhead, site.client.traffic.sent - encoded)
        else:
            # The host writes to its own disk, and sends only what other machines fetch.
            payload = min(encoded, served - self._overhead)
            overhead = served - payload
        self._ledger.sent(LABEL, payload - self._payload, overhead - self._overhead)
        self._payload = payload
        self._overhead = overhead


COUNTS: dict[str, Callable[[Site], float]] = {
    "comm/sites": lambda site: len({offer.number for offer in site.head.counted}),
    "comm/late_rounds": lambda site: site.standing.late,
    "comm/missed_rounds": lambda site: site.standing.missed,
    "comm/dropped_samples": lambda site: site.standing.dropped,
    "comm/skipped_steps": lambda site: site.skipped,
    "comm/received_bytes": lambda site: site.client.traffic.received,
}
"""The counts that are logged after a sync."""
BEFORE_FIRST_SYNC = dict.fromkeys([*COUNTS, f"comm/bytes/{LABEL}"], 0.0)
"""These let the columns of a log begin in its first row."""
