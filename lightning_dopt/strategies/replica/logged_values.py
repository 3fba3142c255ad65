"""Reduces the values of ``self.log(..., sync_dist=True)``, and matches them by name.

The value of a step is reduced when it is logged, as under DDP. The wait cannot be left to its reader: the Trainer's dictionaries
are plain ones, which code may keep and read unnoticed. The values of an epoch cross the link together.
"""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from typing import Any

import torch
from torch import Tensor

from lightning_dopt.comm import direct, groups, plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import _private_logging
from lightning_dopt.lightning._private_logging import SyncedValue

_REMARK = (
    ' Steps waited for values with sync_dist=True; the strategy\'s sync_dist="logged" reduces them only for the '
    "logger's rows."
)


class LoggedValues:
    """Reduces the logged values of one fit.

    Args:
        trainer: The Trainer of the fit.
        only_rows: Whether steps have their values only if the logger writes a row.
        communicating: Makes the context of a communication, from its description.
    """

    def __init__(
        self, trainer: Any, only_rows: bool, communicating: Callable[[str], AbstractContextManager[None]]
    ) -> None:
        self.shares_epochs = True
        """Whether all ranks must end each epoch together, even if they log nothing."""
        self.remark = ""
        """A sentence for the last line of the fit, if steps could have waited less."""
        self._trainer = trainer
        self._only_rows = only_rows
        self._communicating = communicating

        self._batch = -1
        self._own: dict[int, SyncedValue] = {}
        """The values that this rank has logged in the batch, by the hash of their key."""
        self._numbers: dict[int, dict[int, float]] = {}
        """The numbers that all ranks have logged in the batch, by that hash and the rank."""

        self._patches = ExitStack()
        _private_logging.take_step_values(self._patches, trainer, self._on_step_value)
        _private_logging.take_epoch_values(self._patches, trainer, self._exchange_epoch, self._end_epoch)

    def close(self) -> None:
        """Leave the values to Lightning."""
        self._patches.close()

    # ------------------------------------------------------------------ steps

    def _on_step_value(self, value: SyncedValue) -> None:
        if not self._only_rows:
            self._exchange_step(value)
            self.remark = _REMARK
        elif _private_logging.row_is_due(self._trainer):
            self._exchange_step(value)
        else:
            value.drop_step(self._trainer)

    def _exchange_step(self, value: SyncedValue) -> None:
        """Send one value to all ranks, and get one from each. They may log their names in different orders. Collective."""
        batch = self._trainer.fit_loop.total_batch_idx
        if batch != self._batch:
            self._batch = batch
            self._own.clear()
            self._numbers.clear()
        own_key = _hash(value.key)
        self._own[own_key] = value

        message = torch.tensor([batch, own_key, value.of_step.item()], dtype=torch.float64, device=groups.device_of())
        with self._communicating(f"reduction of {value.name!r}, which all ranks must log"):
            reports = [report.tolist() for report in direct.gather(message, direct.Tag.LOGGED_VALUE)]
        batches, keys, numbers = zip(*reports, strict=True)
        if min(batches) != max(batches):
            raise RefusalError(
                f"self.log({value.name!r}, sync_dist=True): rank {batches.index(min(batches))} has logged more values "
                f"than rank {batches.index(max(batches))} in batch {min(batches):.0f}; log them on all ranks, or with "
                "on_step=False and on_epoch=True"
            )

        for rank, (key, number) in enumerate(zip(keys, numbers, strict=True)):
            self._numbers.setdefault(int(key), {})[rank] = number
        for key in self._own.keys() & keys:
            own = self._own[key]
            column = [number for _, number in sorted(self._numbers[key].items())]
            own.of_step = _reduced(column, own.operation, own.of_step)

    # ------------------------------------------------------------------ epochs

    def _end_epoch(self, values: list[SyncedValue]) -> None:
        """Exchange until all ranks have ended the epoch, since the hooks of some may still read values. Collective."""
        while self.shares_epochs and not self._exchange_epoch(values, has_ended=True):
            pass

    def _exchange_epoch(self, values: list[SyncedValue], has_ended: bool = False) -> bool:
        """Reduce each value over the ranks that have it. Return whether all have ended the epoch. Collective."""
        own = {value.key: [total.item() for total in value.totals] for value in values}
        with self._communicating("reduction of a metric"):
            reports = plain.all_gather((has_ended, own))
        for value in values:
            columns = zip(*(totals[value.key] for _, totals in reports if value.key in totals), strict=True)
            pairs = zip(columns, value.totals, strict=True)
            value.end_epoch(*(_reduced(column, value.operation, total) for column, total in pairs))
        return all(ended for ended, _ in reports)


def _hash(key: str) -> int:
    """Return a number for a key that is equal in all processes, and that a float64 holds exactly."""
    return int.from_bytes(hashlib.sha256(key.encode()).digest()[:6], "little")


def _reduced(numbers: Sequence[float], operation: str, like: Tensor) -> Tensor:
    values = torch.tensor(numbers, dtype=like.dtype, device="cpu")
    return direct.fold(values.unbind(), operation).to(like.device)
