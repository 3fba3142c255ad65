"""Base of all strategies: ranks watch each other during a fit, and stop together."""

from __future__ import annotations

from abc import abstractmethod
from typing import Any, TypeVar

import torch.distributed as dist

from lightning_dopt.comm import outside, plain
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.lightning import TrainerFn, TrainerStatus
from lightning_dopt.strategies.options import KnownOptions
from lightning_dopt.strategies.processes.devices import OnDevice
from lightning_dopt.strategies.processes.stop_signal import StopSignal
from lightning_dopt.strategies.processes.watch import Watch
from lightning_dopt.strategies.resume.rank_files import HasStore

T = TypeVar("T")


class WatchedRanks(KnownOptions, OnDevice, HasStore):
    """A strategy with a :class:`Watch` during ``fit``, and a :class:`StopSignal` once :meth:`setup` has made one."""

    _watch: Watch | None = None
    _signal: StopSignal | None = None

    @property
    @abstractmethod
    def _step(self) -> int:
        """The optimizer step, for errors."""

    @property
    def interrupted(self) -> bool:
        """Whether the run has failed, so that other ranks may no longer answer."""
        trainer = getattr(self.lightning_module, "_trainer", None)
        failed = trainer is not None and trainer.state.status == TrainerStatus.INTERRUPTED
        return failed and not self._stopped_together

    @property
    def _stopped_together(self) -> bool:
        """Whether all ranks have agreed to stop after the same step, so that they can still communicate."""
        return self._signal is not None and self._signal.agreed

    def gather(self, value: T) -> dict[int, T]:
        """Return plain data of all ranks, by rank. Collective."""
        return dict(enumerate(plain.all_gather(value))) if dist.is_initialized() else {self.global_rank: value}

    def _start_watch(self, **options: Any) -> None:
        """Watch the other ranks, if this is a fit.

        Args:
            **options: Those of :class:`Watch`.
        """
        assert self.lightning_module is not None
        if self.lightning_module.trainer.state.fn == TrainerFn.FITTING:
            outside.begin()
            self._watch = Watch(default_store(), self.global_rank, self.world_size, **options)
            self._watch.start()

    def _end_watch(self) -> None:
        """Stop watching and handling signals."""
        if self._watch is not None:
            self._watch.stop()
        signal, self._signal = self._signal, None
        if signal is not None:
            signal.undo()

    def on_exception(self, exception: BaseException) -> None:
        """Note the error for other ranks, unless all have agreed to stop."""
        super().on_exception(exception)
        if self._watch is not None and not (self._signal is not None and self._signal.agreed):
            self._watch.failed(exception, self._step)

    def teardown(self) -> None:
        """End the watch."""
        self._end_watch()
        super().teardown()
