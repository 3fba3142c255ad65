"""Ctrl-C and the signals of schedulers: all ranks stop, or save for a requeue, after the same step."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable
from typing import Any

from lightning_dopt.comm.reminder import say
from lightning_dopt.lightning import SIGTERMException, _private
from lightning_dopt.processes.acknowledge import Acknowledgment
from lightning_dopt.processes.stop_step import StepAgreement, store_of_run
from lightning_dopt.processes.watch import Watch
from lightning_dopt_command.system import signals

PATIENCE = 10.0
"""Seconds from the signal until a rank stops on its own; schedulers kill after 30 s, and a checkpoint takes time."""
LATE_BATCHES = 12
"""Batches that a rank still trains after the signal, however long they take, where ranks need two syncs to agree."""
_TRIES = 2
"""The same where all ranks are in each sync. A request may travel with one sync, and be answered before the next."""
INTERRUPT_PATIENCE = 5.0
"""The same as :data:`PATIENCE`, for Ctrl-C."""
ANSWER_SECONDS = 10.0
"""Seconds for which a rank waits until the threads of all others have offered a step to stop after."""
STOP_EARLY = 2.0
"""Seconds from SIGTERM until ranks synchronize for it between two syncs of the plan."""
REQUEUE_PATIENCE = 20.0
"""Seconds from SLURM's warning, usually 60 to 120 s before the end, until ranks synchronize for it between two syncs."""
ONCE = 60.0
"""Seconds after a save for a requeue during which a late warning of this rank counts as the same one."""
INTERRUPTED = "\nAll ranks stop after the same step. Ctrl-C again stops at once."
TERMINATED = "SIGTERM received: training stops within a few steps, and saves first if it can."


class StopSignal:
    """Handles SIGTERM, Ctrl-C and SLURM's warning of the time limit during ``fit``; signal handlers do not communicate.

    A signal is only noted. Before the next step with a sync of all ranks, they exchange whether one of them has got a signal.
    After SIGTERM all then raise ``SIGTERMException``, or ``KeyboardInterrupt`` where Ctrl-C was pressed, so that replicas
    saved by a callback are of the same step; a second Ctrl-C stops a rank at once. After SLURM's warning (``#SBATCH
    --signal=SIGUSR1@90``) all save and rank 0 requeues the job, as Lightning does within the signal handler.

    If the next sync takes longer than :data:`STOP_EARLY` or :data:`REQUEUE_PATIENCE`, ranks do this between two local steps.
    If the plan does not allow that, a rank stops alone :data:`PATIENCE` seconds after the signal, but only after it has tried to
    agree: a long step or validation must not cost the checkpoint.

    With plans that overlap communication and training, ranks do not wait for this exchange either: it starts before one such
    step, and its result is used before the next. For these plans and for gossip, see :meth:`agree_through_store`.

    Args:
        trainer: The Trainer, before it registers its signal handlers.
        syncs_next: Whether all ranks synchronize at the next optimizer step; the same on all ranks.
        exchange: Starts to exchange whether a rank stops, and returns a function that waits for the result. Collective.
        late: Whether the result is used one sync later.
        exchange_now: Exchanges at once, between two syncs; ``None`` if ranks could wait for each other there.
        alone: Whether ranks take steps of their own now. After the warning each saves before its next one, and waits for all.
    """

    def __init__(
        self,
        trainer: Any,
        syncs_next: Callable[[], bool],
        exchange: Callable[[bool], Callable[[], bool]],
        late: bool,
        exchange_now: Callable[[bool], bool] | None = None,
        alone: Callable[[], bool] = bool,
    ) -> None:
        self.trainer = trainer
        self.syncs_next = syncs_next
        self.exchange = exchange
        self.late = late
        self.exchange_now = None if late else exchange_now
        self.alone = alone
        self.saving = False
        """Whether this rank saves for a requeue now."""
        self.agreed = False
        """Whether all ranks have agreed to stop."""
        self._interrupted = False
        """Whether Ctrl-C was pressed."""
        self._signaled_at: float | None = None
        self._warned_at: float | None = None
        self._saved_at = -ONCE
        self._tries = 0
        self._pending: Callable[[], bool] | None = None
        self._is_agreed_step: Callable[[], bool] | None = None
        self._is_step_to_save: Callable[[], bool] = bool

        self._undo_sigterm = _private.replace_sigterm(trainer, self._on_signal, self.before_batch)
        lines: dict[int, str] = {signal.SIGTERM: TERMINATED}
        may_set_handler = threading.current_thread() is threading.main_thread()
        has_custom_handler = signal.getsignal(signal.SIGINT) is not signal.default_int_handler
        if trainer.world_size > 1 and may_set_handler and not has_custom_handler:
            signal.signal(signal.SIGINT, self._on_interrupt)
            lines[signal.SIGINT] = INTERRUPTED
        if trainer.local_rank != 0:
            # One rank of each machine prints.
            lines = {}
        self._acknowledgment = Acknowledgment(lines)
        self._requeue, self._undo_requeue = _private.replace_requeue(trainer, self._on_warning)

    def agree_through_store(self, watch: Watch, step: Callable[[], int], store: Any = None) -> None:
        """Let ranks find a step between two syncs, once a signal or SLURM's warning cannot wait any longer. Collective."""
        if store is None:
            store = store_of_run()
        stop = StepAgreement(store, watch.rank, watch.size, ANSWER_SECONDS, self._is_overdue)
        save = StepAgreement(store, watch.rank, watch.size, ANSWER_SECONDS, self._is_save_overdue, "requeue")

        def poll() -> None:
            stop.poll()
            save.poll()

        watch.poll_signals = poll
        self._is_agreed_step = lambda: stop.is_due(step())
        self._is_step_to_save = lambda: save.is_due(step())

    def _is_save_overdue(self) -> bool:
        warned_at = self._warned_at
        return warned_at is not None and time.monotonic() - warned_at > REQUEUE_PATIENCE

    def _is_overdue(self) -> bool:
        return self._signaled_at is not None and time.monotonic() - self._signaled_at > STOP_EARLY

    def undo(self) -> None:
        """Restore the signal handlers after ``fit``.

        Raises:
            KeyboardInterrupt: Ctrl-C was pressed after the last step.
        """
        self._acknowledgment.close()
        self._undo_sigterm()
        self._undo_requeue()
        _private.forget_handler(self.trainer, signal.SIGINT, self._on_interrupt, signal.default_int_handler)
        if signal.getsignal(signal.SIGINT) == self._on_interrupt:
            signal.signal(signal.SIGINT, signal.default_int_handler)
            if self._interrupted and not (self.agreed or self.trainer.interrupted):
                raise KeyboardInterrupt

    @property
    def requeues(self) -> bool:
        """Whether SLURM has warned this rank, and the job has not been saved since."""
        return self._warned_at is not None

    @property
    def noted(self) -> bool:
        """Whether this rank has got a signal that it has not yet exchanged with the others."""
        return self._signaled_at is not None or self.requeues

    def requeue(self) -> None:
        """Save, and let SLURM start the job again. Collective."""
        self.saving = True
        # The store serves one save. Further warnings travel with the syncs.
        self._is_step_to_save = bool
        try:
            self._requeue()
        finally:
            self.saving = False
        # In this order, a warning between the two lines is not taken for a new one.
        self._saved_at = time.monotonic()
        self._warned_at = None

    def _on_warning(self, signum: int, frame: object) -> None:
        if self._warned_at is None and time.monotonic() - self._saved_at > ONCE:
            self._warned_at = time.monotonic()
            if self.trainer.local_rank == 0:
                say("SLURM has warned of the time limit: all ranks save after the same step, and the job is requeued.")

    def _on_interrupt(self, signum: int, frame: object) -> None:
        if self._interrupted:
            raise KeyboardInterrupt
        self._interrupted = True
        self._signaled_at = time.monotonic()
        self._acknowledgment.tell(signum)

    def _on_signal(self, signum: int, frame: object) -> None:
        if self._signaled_at is not None:
            return
        self._signaled_at = time.monotonic()
        self._acknowledgment.tell(signum)
        if self.trainer.world_size == 1:
            _private.received_sigterm(self.trainer)
        launcher = self.trainer.strategy.launcher
        if launcher is not None and signals.CAN_SEND:
            launcher.kill(signum)  # passes the signal on to the processes that this one has started

    def before_batch(self) -> None:
        """Stop or save if a rank has got a signal and ranks can exchange that now.

        Raises:
            SIGTERMException: a rank has got SIGTERM.
            KeyboardInterrupt: the ranks stop, and Ctrl-C was pressed on this one.
            SyncError: another rank does not answer after a signal.
        """
        if self._warned_at is not None and self.alone():
            self.requeue()
        saves = self._is_step_to_save()
        if self._is_agreed_step is not None and self._is_agreed_step():
            stop = True
        elif saves:
            stop = self._save_between_syncs()
        elif self.syncs_next():
            stop = self._agree_at_sync()
        else:
            stop = self._agree_between_syncs()
        self.agreed = stop
        if not (stop or self._gives_up()):
            return
        if self._interrupted:
            raise KeyboardInterrupt
        _private.received_sigterm(self.trainer)
        raise SIGTERMException

    def _gives_up(self) -> bool:
        """Whether this rank stops alone, after another try to agree."""
        if self._signaled_at is None or self._is_agreed_step is not None:
            return False
        self._tries += 1
        if (self.late and self._tries <= LATE_BATCHES) or (self.exchange_now is not None and self._tries <= _TRIES):
            return False
        return time.monotonic() - self._signaled_at > (INTERRUPT_PATIENCE if self._interrupted else PATIENCE)

    def _save_between_syncs(self) -> bool:
        """Save for a requeue, unless the exchange in flight does so. Return whether that exchange stops all ranks."""
        saved_at = self._saved_at
        stop = self._end_exchange()
        if self._saved_at == saved_at:
            self.requeue()
        return stop

    def _end_exchange(self) -> bool:
        pending, self._pending = self._pending, None
        return pending is not None and pending()

    def _agree_at_sync(self) -> bool:
        """Exchange before a step with a sync, and return whether all ranks stop."""
        if self._end_exchange():
            return True
        pending = self.exchange(self._signaled_at is not None)
        if not self.late:
            return pending()
        self._pending = pending
        return False

    def _agree_between_syncs(self) -> bool:
        """Exchange now if a signal cannot wait for the next sync, and return whether all ranks stop."""
        if self.exchange_now is None or (self._signaled_at is None and self._warned_at is None):
            return False
        stop = self._is_overdue()
        if not (stop or self._is_save_overdue()):
            return False
        return self.exchange_now(stop)
