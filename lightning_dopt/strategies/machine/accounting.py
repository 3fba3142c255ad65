"""The bytes and waits of a site, for the ledger and the logs."""

from __future__ import annotations

import time

from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.sites.options import OWNER
from lightning_dopt.sites.site import Site

LABEL = "store"
"""Entry of the ledger."""
ADVICE_SECONDS = 120.0
"""Time that a site must have waited before it advises longer rounds."""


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
        self._has_advised = False

    def start_clock(self) -> None:
        """Measure waits from now on, when the site has joined."""
        self._joined_at = time.perf_counter()
        self._waited_before = self._ledger.entry(LABEL).stall_s

    @property
    def waited(self) -> float:
        """Seconds for which training has waited for rounds since the site has joined."""
        return self._ledger.entry(LABEL).stall_s - self._waited_before

    @property
    def sent(self) -> int:
        """Bytes that have left this machine in this start."""
        return self._payload + self._overhead

    def count_wait(self, seconds: float) -> None:
        """Add the time of a sync, and tell the user once if syncs take much of the time."""
        self._ledger.stalled(LABEL, seconds)
        passed = time.perf_counter() - self._joined_at
        if self.waited > max(ADVICE_SECONDS, passed / 3) and not self._has_advised:
            self._has_advised = True
            rank_zero_warn(
                f"{OWNER}: this machine has waited for rounds {self.waited / passed:.0%} of the time; make them longer; "
                "`dopt simulate --store s3` forecasts the wait on its link"
            )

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


def metrics_of(site: Site) -> dict[str, float]:
    """Return the counts that are logged after a sync."""
    return {
        "comm/sites": len({offer.number for offer in site.head.counted}),
        "comm/late_rounds": site.standing.late,
        "comm/missed_rounds": site.standing.missed,
        "comm/dropped_samples": site.standing.dropped,
        "comm/skipped_steps": site.skipped,
        "comm/received_bytes": site.client.traffic.received,
    }


_COUNTS = (
    "sites",
    "late_rounds",
    "missed_rounds",
    "dropped_samples",
    "skipped_steps",
    "received_bytes",
    f"bytes/{LABEL}",
)
BEFORE_FIRST_SYNC = {f"comm/{name}": 0.0 for name in _COUNTS}
"""These let the columns of a log begin in its first row."""
