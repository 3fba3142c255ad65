"""Ctrl-C and the signals of schedulers: all ranks stop, or save for a requeue, after the same step."""

from __future__ import annotations

import signal
import threading
import time
from collections.abc import Callable, Collection
from typing import Any, NoReturn

from lightning_dopt.comm.reminder import say
from lightning_dopt.lightning import SIGTERMException, _private
from lightning_dopt.processes.acknowledge import Acknowledgment
from lightning_dopt.processes.stop_step import StepAgreement
from lightning_dopt.processes.watch import Watch
from lightning_dopt_command.system import signals

PATIENCE = 10.0
"""Seconds from the signal until a rank that cannot stop the others stops alone; schedulers kill after 30 s."""
INTERRUPT_PATIENCE = 5.0
"""The same as :data:`PATIENCE`, for Ctrl-C."""
ANSWER_SECONDS = 10.0
"""Seconds for which a rank waits until the threads of all others have offered a step to stop after."""
ONCE = 60.0
"""Seconds after a save for a requeue during which a late warning of this rank counts as the same one."""
INTERRUPTED = "\nTraining stops within a few steps, and saves first if it can. Ctrl-C again stops at once."
TERMINATED = "SIGTERM received: training stops within a few steps, and saves first if it can."
STATUS = 128 + signal.SIGTERM
"""The exit status of a stopped run, as if the signal had ended it."""


def tell_stop(step: int, askers: Collection[int], outcome: str) -> None:
    """Print when a run has stopped, which ranks got the signal, and what was saved."""
    say(f"A signal to rank(s) {', '.join(map(str, askers))} has stopped the run at step {step}; {outcome}")


def set_status(exception: BaseException, local_rank: int) -> None:
    """Let the first rank of a machine fail after SIGTERM. Up to Lightning 2.6 the status is 0, which no launcher restarts."""
    if isinstance(exception, SIGTERMException):
        # For a failure of any other rank, launchers would end the first while that still saves.
        exception.code = 0 if local_rank else STATUS


class StopSignal:
    """Handles SIGTERM, Ctrl-C and SLURM's warning of the time limit during ``fit``; signal handlers do not communicate.

    A signal is only noted. The ranks then find a common step through the store, see :class:`StepAgreement`, however far their
    next sync is. After SIGTERM all raise ``SIGTERMException`` there, or ``KeyboardInterrupt`` where Ctrl-C was pressed, so that
    replicas saved by a callback are of the same step; a second Ctrl-C stops a rank at once. After SLURM's warning (``#SBATCH
    --signal=SIGUSR1@90``) all save and rank 0 requeues the job, as Lightning does within the signal handler.

    A single rank stops before its next batch, and after SIGTERM also within a validation.
    Ranks without a common step stop alone, :data:`PATIENCE` seconds after their signal. So does a rank that the others can do
    without, unless rank 0 has a signal too.

    Args:
        trainer: The Trainer, before it registers its signal handlers.
        proceed: Runs before each batch, unless the ranks stop there.
        alone: Whether ranks take steps of their own now. After the warning each saves before its next one, and waits for all.
    """

    def __init__(self, trainer: Any, proceed: Callable[[], None], alone: Callable[[], bool]) -> None:
        self.trainer = trainer
        self._proceed = proceed
        self._alone = alone
        self.saving = False
        """Whether this rank saves for a requeue now."""
        self.agreed = False
        """Whether all ranks have agreed to stop."""
        self._interrupted = False
        """Whether Ctrl-C was pressed."""
        self._signaled_at: float | None = None
        self._warned_at: float | None = None
        self._saved_at = -ONCE
        self._stops_all = False
        """Whether a signal for this rank ends the whole run."""
        self._step: Callable[[], int] = int
        self._stop: StepAgreement | None = None
        self._save: StepAgreement | None = None

        self._undo_sigterm = _private.replace_sigterm(trainer, self._on_signal, self.before_batch)
        lines: dict[int, str] = {signal.SIGTERM: TERMINATED}
        may_set_handler = threading.current_thread() is threading.main_thread()
        has_custom_handler = signal.getsignal(signal.SIGINT) is not signal.default_int_handler
        if may_set_handler and not has_custom_handler:
            signal.signal(signal.SIGINT, self._on_interrupt)
            lines[signal.SIGINT] = INTERRUPTED
        if trainer.local_rank != 0:
            # One rank of each machine prints.
            lines = {}
        self._acknowledgment = Acknowledgment(lines)
        self._requeue, self._undo_requeue = _private.replace_requeue(trainer, self._on_warning)

    def agree(
        self, store: Any, watch: Watch, step: Callable[[], int], lost: Callable[[], Collection[int]] | None
    ) -> None:
        """Let the ranks stop and save together.

        Args:
            store: Key-value store of all ranks, with keys of this fit only.
            watch: Its thread answers the other ranks while this one computes or waits.
            step: Returns the present step.
            lost: Returns the ranks that are known to have failed, if the run continues without such ranks.
        """
        self._step = step
        self._stops_all = lost is None or watch.rank == 0

        def wants_to_stop() -> bool:
            return self._stops_all and self._signaled_at is not None

        stop = self._stop = StepAgreement(store, watch.rank, watch.size, ANSWER_SECONDS, wants_to_stop, lost=lost)
        save = self._save = StepAgreement(
            store, watch.rank, watch.size, ANSWER_SECONDS, lambda: self.requeues, "requeue", lost
        )

        def poll() -> None:
            stop.poll()
            save.poll()

        watch.poll_signals = poll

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
        """Whether this rank has got a signal that it has not yet acted on."""
        return self._signaled_at is not None or self.requeues

    def requeue(self) -> None:
        """Save, and let SLURM start the job again. Collective."""
        self.saving = True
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
        """Stop or save if the ranks have agreed on this step for that.

        Raises:
            SIGTERMException: a rank has got SIGTERM.
            KeyboardInterrupt: the ranks stop, and Ctrl-C was pressed on this one.
            SyncError: another rank does not answer after a signal.
        """
        is_single = self.trainer.world_size == 1
        if self.requeues and (is_single or self._alone()):
            self.requeue()
        if self._save is not None and self._save.is_due(self._step()):
            self.requeue()
            self._save.begin_again()
        if is_single:
            self.agreed = self._signaled_at is not None
        else:
            self.agreed = self._stop is not None and self._stop.is_due(self._step())
        if self.agreed or self._gives_up():
            self.stop()
        if not is_single:
            self._proceed()

    def stop(self) -> NoReturn:
        """Raise the exception for this rank's signal."""
        if self._interrupted:
            raise KeyboardInterrupt
        _private.received_sigterm(self.trainer)
        raise SIGTERMException from None

    @property
    def askers(self) -> list[int]:
        """The ranks whose signal has stopped this one."""
        return [self.trainer.global_rank] if self._stop is None else self._stop.askers

    def _gives_up(self) -> bool:
        """Whether this rank stops alone."""
        is_agreeing = self._stop is not None and self._stop.has_offered
        if self._signaled_at is None or self._stops_all or is_agreeing:
            return False
        return time.monotonic() - self._signaled_at > (INTERRUPT_PATIENCE if self._interrupted else PATIENCE)
