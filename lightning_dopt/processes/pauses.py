"""Relayed ranks find a common step at which they save or stop. Until rank 0 wants one, no step waits for the link."""

from __future__ import annotations

import threading
import time
from contextlib import suppress
from datetime import timedelta

from lightning_dopt.comm import relayed
from lightning_dopt.comm.relayed.stores import LauncherStore
from lightning_dopt.processes import launcher
from lightning_dopt.processes.save_times import SaveTimes
from lightning_dopt.processes.stop_step import StepAgreement

SAVE, STOP = "save", "stop"
SHORTEST = 10.0
"""Fewest seconds between two saves."""
_LOOK_SECONDS = 1.0


class Pauses:
    """Tells all ranks after the same step that a save is due, or that ``dopt stop`` has asked them to end.

    Args:
        fit: The number of the fit.
        rank: This rank.
        size: The number of ranks.
        step: The step from which they train.
        timeout: How long they wait for each other.
    """

    _reason: str
    _store: LauncherStore
    _agreement: StepAgreement

    def __init__(self, fit: int, rank: int, size: int, step: int, timeout: timedelta) -> None:
        self._fit = fit
        self._rank = rank
        self._size = size
        self._timeout = timeout
        self._looked = time.monotonic()
        self.times = SaveTimes(SHORTEST)
        self._listen(step)

    def after_step(self, step: int) -> str:
        """Return :data:`SAVE`, :data:`STOP` or nothing. Every rank calls this once after each step."""
        if self._rank == 0 and not self._reason:
            self._reason = self._find_reason()
            if self._reason:
                self._store.set("reason", self._reason)
        if not self._agreement.is_due(step):
            return ""
        reason = self._store.get("reason").decode()
        self._store.close()
        self._listen(step)
        return reason

    def close(self) -> None:
        """End the threads of all ranks, once all have taken their last step."""
        with suppress(RuntimeError):
            self._store.set("reason", "")
        self._store.close()

    def _find_reason(self) -> str:
        now = time.monotonic()
        if now - self._looked >= _LOOK_SECONDS:
            self._looked = now
            if launcher.is_stopped():
                return STOP
        return SAVE if self.times.is_due else ""

    def _listen(self, step: int) -> None:
        """Begin the agreement on the first pause after a step."""
        self._reason = ""
        store = self._store = relayed.store(f"pauses/{self._fit}/{step}")
        is_wanted = threading.Event()
        patience = self._timeout.total_seconds()
        agreement = StepAgreement(
            store, self._rank, self._size, patience, lambda: is_wanted.is_set() or bool(self._reason)
        )
        agreement.is_due(step)
        self._agreement = agreement

        def offer_when_wanted() -> None:
            with suppress(RuntimeError):  # training reports a lost store
                if store.get("reason"):
                    is_wanted.set()
                    agreement.poll()

        if self._rank:
            threading.Thread(target=offer_when_wanted, name="dopt-pauses", daemon=True).start()
