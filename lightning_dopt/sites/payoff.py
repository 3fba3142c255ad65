"""Warn once if the rounds that fit the link are too long for the other machines to pay off."""

from __future__ import annotations

from collections.abc import Callable

from lightning_dopt.sync import payoff
from lightning_dopt.sync.ladder import FRAGMENTS
from lightning_dopt_command.store.log import Record

RECORDS = 3
"""Records in a row that must call for the warning."""


class PayoffNotice:
    """Follows the records of a run, and calls ``warn`` at most once."""

    def __init__(self, warn: Callable[[str], None]) -> None:
        self.warn = warn
        self._in_a_row = 0

    def on_applied(self, record: Record) -> None:
        """Take the next record."""
        setting = record.setting
        samples = [offer.samples for offer in record.counted if offer.step == record.step]
        # Stretched rounds last only while a machine catches up.
        if self._in_a_row >= RECORDS or setting is None or setting.stretched or not any(samples):
            return
        line = payoff.warning(sum(samples) / max(samples), FRAGMENTS * setting.interval)
        if line is None:
            self._in_a_row = 0
            return
        self._in_a_row += 1
        if self._in_a_row == RECORDS:
            self.warn(f"step {record.reached}: {line}")
