"""The values of ``self.log(..., sync_dist=True)`` cross the link together, and those of steps only when they are needed.

In its first batches, a fit reduces each value when it is logged, as DDP does. From then on, that holds for the names that any
code has read. The other values wait for the next row of the logger, checkpoint, validation or end of an epoch.

All reductions are the same exchange, which matches values by name. An exchange begins either where a value is logged or read, or
at a **fixed point** that depends only on what all ranks share. A rank stays at a fixed point until all have come, so it also
answers the exchanges for values that it does not log itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, ExitStack
from enum import IntEnum
from typing import Any, NamedTuple

import torch
from torch import Tensor

from lightning_dopt._utils.user_code import SourceLine
from lightning_dopt.comm import direct, plain
from lightning_dopt.lightning import _private_logging, rank_zero_info, rank_zero_warn
from lightning_dopt.lightning._private_logging import SyncedValue
from lightning_dopt.strategies.base.log_rows import HeldRow
from lightning_dopt.strategies.replica.metric_reads import MetricReads, monitored_in_steps

FIRST_BATCHES = 10
"""The batches in which all values are exact, so that their readers show. They are rounded up to whole steps."""


class _Point(IntEnum):
    """The places from which a rank begins an exchange, in the order of a batch."""

    VALUE = 0
    AFTER_TRAINING_STEP = 1
    AFTER_HOOKS = 2


class _Report(NamedTuple):
    """The part of one rank in an exchange."""

    point: int
    steps: dict[str, float]
    epochs: dict[str, list[float]]
    reads: list[tuple[str, bool, tuple[str, int] | None]]
    monitored: list[str]
    """Is sent at the start, since a callback may exist on one rank only."""


class LoggedValues:
    """Reduces the logged values of one fit.

    While a value waits, all ranks see its last exact result, so that none takes a branch alone.

    Args:
        trainer: The Trainer of the fit.
        store: A key-value store of all ranks, with keys of this fit only.
        communicating: Makes the context of each communication.
    """

    def __init__(self, trainer: Any, store: Any, communicating: Callable[[], AbstractContextManager[None]]) -> None:
        self.defers = False
        """Whether the values of steps may wait."""
        self.shares_epochs = True
        """Whether all ranks must end each epoch together, even if they log nothing."""
        self._trainer = trainer
        self._store = store
        self._communicating = communicating
        self._save_periods = _private_logging.save_periods(trainer)

        self._latest: dict[str, tuple[SyncedValue, Tensor]] = {}
        """This rank's values since the last :meth:`reduce`."""
        self._shown: dict[str, Tensor] = {}
        self._reads = MetricReads()
        self._row = HeldRow(trainer)

        # These change only in an exchange or with the count of batches, so they are equal on all ranks.
        self._keys: set[str] = set()
        """The values of steps that any rank has reported."""
        self._read = monitored_in_steps(trainer)
        self._batches = 0
        self._is_starting = True
        self._is_saving = False
        self._has_unreduced_batch = False
        self._ranks_differ = False
        """Whether ranks have logged different names, or in different orders."""

        self._patches = ExitStack()
        _private_logging.take_step_values(self._patches, trainer, self._on_step_value)
        _private_logging.take_epoch_values(self._patches, trainer, self._on_epoch_values, self._end_epoch)
        _private_logging.around_step_row(self._patches, trainer, self._after_batch)
        _private_logging.replace_metrics(self._patches, trainer, self._reads.watched)

    def close(self) -> None:
        """Leave the values to Lightning."""
        self._reads.waiting.clear()
        self._patches.close()

    @property
    def has_news(self) -> bool:
        """Whether this rank has a read or a name that the others lack. It asks for :meth:`reduce` at the next agreement."""
        return self._reads.has_news or not self._keys.issuperset(self._latest)

    # ------------------------------------------------------------------ steps

    def _on_step_value(self, value: SyncedValue) -> None:
        if not self.defers:
            # A plan may be replaced during a fit.
            self._latest.pop(value.key, None)
            value.of_step = self._trainer.strategy.reduce(value.of_step, reduce_op=value.operation)
            return
        self._latest[value.key] = (value, value.of_step)
        self._row.drop(value.names)
        is_needed = self._is_saving or not self._read.isdisjoint(value.names)
        if not is_needed:
            self._reads.waiting |= dict.fromkeys(value.names, True)
        if is_needed or self._is_starting:
            self._exchange(_Point.VALUE)
            return
        if value.key not in self._shown:
            self._shown[value.key] = self._first_of_any_rank(value)
        value.of_step = self._shown[value.key]

    def _first_of_any_rank(self, value: SyncedValue) -> Tensor:
        """Return one value of a new name for all ranks. A collective would hang if a name depends on a rank's batch."""
        with self._communicating():
            first = self._store.compare_set(f"logged/{value.key}", "", repr(value.of_step.item()))
        return torch.full_like(value.of_step, float(first))

    @property
    def _may_wait_alone(self) -> bool:
        """Whether a rank may begin an exchange in this batch for a value that the others do not log."""
        return self.defers and (self._is_starting or (self._ranks_differ and bool(self._read)))

    def after_training_step(self) -> None:
        """Answer the ranks that have logged more values, before any waits for their gradients. Collective."""
        if self._may_wait_alone:
            self._meet(_Point.AFTER_TRAINING_STEP)

    @property
    def is_due(self) -> bool:
        """Whether :meth:`before_callbacks` has something to do after this batch."""
        return self.defers and (self._saves or self._writes_values)

    @property
    def _saves(self) -> bool:
        return any(self._trainer.global_step % period == 0 for period in self._save_periods)

    @property
    def _writes_values(self) -> bool:
        return bool(self._keys) and _private_logging.row_is_due(self._trainer)

    def before_callbacks(self) -> None:
        """Give the hooks at the end of a batch exact values, if the batch is written or saved. Collective."""
        if self._saves:
            self.before_save()
        elif self.is_due:
            self.reduce()

    def before_save(self) -> None:
        """Make all values of this batch exact, also those that its remaining hooks log. Collective."""
        if self.defers:
            self.reduce()
            self._is_saving = True

    def _after_batch(self, write_row: Callable[[], None]) -> None:
        if self.defers:
            self._end_batch()
        else:
            self._reads.waiting.clear()
        old = {name for name, is_old in self._reads.waiting.items() if is_old}
        self._row.write_or_hold(write_row, old)

    def _end_batch(self) -> None:
        """Answer the ranks that have logged more values, and reduce what the last hooks have logged for a row. Collective."""
        self._has_unreduced_batch = True
        if self._writes_values and any(key.startswith("on_train_batch_end.") for key in self._keys):
            self.reduce()
        elif self._may_wait_alone or self._is_saving:
            self._meet(_Point.AFTER_HOOKS)
        self._is_saving = False
        self._batches += 1
        has_stepped = not _private_logging.accumulates(self._trainer)
        # A module that has logged no such value in a whole step is not held up any longer.
        if has_stepped and (self._batches >= FIRST_BATCHES or not self._keys):
            self._is_starting = False

    def after_batches(self) -> None:
        """Give the hooks of a validation or of an epoch's end exact values. Collective."""
        if self._has_unreduced_batch and self._keys:
            self.reduce()

    def reduce(self) -> None:
        """Make the latest values of steps exact, so that reading them needs nothing further. Collective."""
        self._meet(_Point.AFTER_HOOKS)
        self._latest.clear()
        self._reads.waiting.clear()
        self._has_unreduced_batch = False

    # ------------------------------------------------------------------ epochs

    def _on_epoch_values(self, values: list[SyncedValue]) -> None:
        self._exchange(_Point.VALUE, values)

    def _end_epoch(self, values: list[SyncedValue]) -> None:
        if self.shares_epochs:
            self._meet(_Point.AFTER_HOOKS, values)

    # ------------------------------------------------------------------ the exchange

    def _meet(self, point: _Point, of_epoch: Sequence[SyncedValue] = ()) -> None:
        """Exchange until all ranks have reached a fixed point."""
        while self._exchange(point, of_epoch) < point:
            pass

    def _exchange(self, point: _Point, of_epoch: Sequence[SyncedValue] = ()) -> int:
        """Reduce each value over the ranks that have it. Return the earliest point at which a rank takes part."""
        own = _Report(
            point=int(point),
            steps={key: number.item() for key, (_, number) in self._latest.items()},
            epochs={value.key: [total.item() for total in value.totals] for value in of_epoch},
            reads=self._reads.take(),
            monitored=sorted(self._read) if self._is_starting else [],
        )
        with self._communicating():
            gathered: list[Any] = plain.all_gather(tuple(own))
        reports = [_Report(*fields) for fields in gathered]
        for value in of_epoch:
            columns = zip(*(report.epochs[value.key] for report in reports if value.key in report.epochs), strict=True)
            pairs = zip(columns, value.totals, strict=True)
            value.end_epoch(*(_reduced(column, value.operation, total) for column, total in pairs))
        self._show_steps([report.steps for report in reports])
        self._follow_reads(reports)
        return min(report.point for report in reports)

    def _show_steps(self, numbers_of_ranks: list[dict[str, float]]) -> None:
        self._keys.update(*numbers_of_ranks)
        self._ranks_differ |= len({tuple(numbers) for numbers in numbers_of_ranks}) > 1
        if not self._latest:
            return
        for key, (value, own) in self._latest.items():
            column = [numbers[key] for numbers in numbers_of_ranks if key in numbers]
            value.of_step = self._shown[key] = _reduced(column, value.operation, own)
        values = [value for value, _ in self._latest.values()]
        _private_logging.publish(self._trainer, values)
        self._reads.waiting = dict.fromkeys(self._reads.waiting, False)
        self._row.complete({name: value.of_step for value in values for name in value.names})

    def _follow_reads(self, reports: list[_Report]) -> None:
        """Reduce the names that any rank has read in every step from now on, and say so."""
        self._read.update(*(report.monitored for report in reports))
        reads = [read for report in reports for read in report.reads if read[0] not in self._read]
        if not reads:
            return
        names = sorted({name for name, _, _ in reads})
        self._read.update(names)
        if not self._trainer.is_global_zero:
            return
        listed = ", ".join(map(repr, names))
        late = [line for _, was_old, line in reads if was_old]
        if late:
            rank_zero_warn(
                f"this line has read an old value of {listed}, since sync_dist=True waits for the logger while no code reads a "
                f"value. It is exact from step {self._trainer.global_step} on; pass sync_dist='always' to the strategy to have "
                "it exact from the start",
                SourceLine(*late[0]) if late[0] else None,
            )
        else:
            rank_zero_info(f"Code reads {listed} during training, so each step waits for the mean over all ranks.")


def _reduced(numbers: Sequence[float], operation: str, like: Tensor) -> Tensor:
    values = torch.tensor(numbers, dtype=like.dtype, device="cpu")
    return direct.fold(values.unbind(), operation).to(like.device)
