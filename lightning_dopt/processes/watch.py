"""Find out which rank failed first, and end the processes of a failed run."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Any

from lightning_dopt.comm import SyncError, groups, reminder
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.lightning import _private
from lightning_dopt.processes import contact, rendezvous
from lightning_dopt.processes.notes import Notes

_LAST_STEP = 90.0
"""Seconds that a rank gets to end its step after the loss of another machine, so that it can save."""
SECONDARY = ("SyncError", "DistBackendError", "DistNetworkError", "DistStoreError")
"""Errors that another rank's failure causes."""


@dataclass
class _LastRead:
    """The notes as the thread of a :class:`Watch` has last read them."""

    number: int = -1
    failed: dict[int, str] = field(default_factory=dict)
    resting: dict[int, str] = field(default_factory=dict)
    has_store: bool = True


@dataclass(eq=False, repr=False)
class Watch:
    """Writes notes for other ranks into the store of the process group, and ends this process if another rank has failed.

    A rank that raises an error notes the error. A rank that gets no answer notes where it waits, and a thread of each living
    process confirms that it has read the note. So a rank with failed communication can name the rank that caused it, and a
    rank that hangs outside communication is ended ``grace`` seconds after another rank has failed. The process of rank 0 holds
    the store; it waits before it ends until the others have read the notes.

    A thread reads one number from the store every ``poll`` seconds, and the notes only if this number has changed. Other
    threads, which a dead link cannot block, say for whom this rank waits and which machine does not answer.

    Args:
        store: Key-value store shared by all ranks; ``None`` turns notes off.
        rank: This rank.
        size: Number of ranks.
        grace: Seconds between another rank's failure and the end of this process.
        poll: Seconds between reads of the store.
        patience: Seconds that a read may take: a process that is stopped keeps its connections and never answers.
        tolerant: Whether the run continues without ranks that fail, except rank 0.
        linger: Seconds that rank 0 waits at most for other ranks to read the notes before it ends; less than ``grace``.
        waiting_step: Returns the optimizer step of the messages that this rank waits for, or ``None``.
        waits: Returns the message that this rank waits for, if more than its step is known.
    """

    store: Any
    rank: int
    size: int
    grace: float = 15.0
    poll: float = 1.0
    patience: float = 2.0
    tolerant: bool = False
    linger: float = 3.0
    waiting_step: Callable[[], int | None] = lambda: None
    waits: Callable[[], Waiting | None] = lambda: None

    def __post_init__(self) -> None:
        self._rests: tuple[str, float] | None = None
        """The note and the start of a block of :meth:`resting`, until its note is written."""
        self._resting_lock = threading.Lock()
        self._notes = Notes(self.store, self.rank, self.size, self.patience)
        self._contact: contact.Contact | None = None
        self._lost = ""
        """The rank to which the connection is lost, in words."""
        self._missing = ""
        """The rank on another machine without which the run cannot continue, in words."""
        self._has_noticed = False
        """Whether communication of this rank has failed, so that it looks for the cause by itself."""
        self.saving = False
        """Whether this rank saves after a failure, so that it must not be ended."""
        self._stop = threading.Event()
        self._thread: threading.Thread | None = None
        self._reminders: list[threading.Thread] = []
        self._silent: list[int] = []
        self.collective: Waiting | None = None
        """The collective outside the plan that this rank waits for."""
        self.on_poll: Callable[[], None] = lambda: None
        """Called by the thread every ``poll`` seconds."""
        self.poll_signals: Callable[[], None] = lambda: None
        """Likewise, to look whether another rank has got a signal."""

    def start(self) -> None:
        """Start to watch, and delete earlier notes of this rank."""
        if self.store is None or self.size == 1:
            return
        with contextlib.suppress(Exception):
            self._notes.clear()
            self._contact = contact.Contact.of(self.store, self.rank, self.size)
            if self._contact is not None:
                self._contact.begin()
        self._silent = []
        self._lost = self._missing = ""
        self._has_noticed = False
        self._stop.clear()
        self._thread = threading.Thread(target=self._loop, name="dopt-watch", daemon=True)
        self._thread.start()
        of_waits = reminder.Reminder(self._long_wait, self._describe_wait, reminder.FIRST, usual=True)
        self._reminders = [of_waits.start(self._stop)]
        if self._contact is not None:
            of_silence = reminder.Reminder(self._silence, self._describe_silence, reminder.FIRST - contact.MISSED)
            self._reminders.append(of_silence.start(self._stop))

    def stop(self, wait: float = 0.0) -> None:
        """Stop watching: the run has ended. Give a request to the store up to ``wait`` seconds to return."""
        self._stop.set()
        self.poll_signals = lambda: None  # it would keep the Trainer alive
        for thread in self._reminders:
            thread.join()
        if wait and self._thread is not None:
            self._thread.join(wait)

    def failed(self, error: BaseException, step: int) -> None:
        """Note the first line of an error that this rank raised at ``step``."""
        text = type(error).__name__
        lines = str(error).splitlines()
        if lines and lines[0]:
            text += f": {lines[0]}"
        number = self._notes.write("failed", f"{step}|{text}")
        # The store ends with rank 0, and the other ranks still need it to find the cause.
        if self.rank == 0 and number and type(error).__name__ in SECONDARY:
            self._wait_for_readers(number)

    def raise_if_cut_off(self, step: int, needs_rank_0: bool = True) -> None:
        """Stop between two steps if another machine is lost, because the next sync may be many minutes away.

        Args:
            step: The present step.
            needs_rank_0: Whether the end of rank 0 is a failure. In a loop without a common end, it may just be faster.

        Raises:
            SyncError: the run cannot continue.
        """
        if self._missing and (needs_rank_0 or self._lost):
            raise SyncError(f"rank {self.rank}, step {step}: cannot continue without {self._missing}")

    def _wait_for_readers(self, number: int) -> None:
        """Wait until all living ranks have read a note, or have noted failures themselves."""
        notes = self._notes

        def informed_or_dead() -> set[int]:
            return {self.rank, *notes.readers(number), *notes.read("failed"), *notes.silent()}

        deadline = time.monotonic() + self.linger
        with contextlib.suppress(Exception):
            while time.monotonic() < deadline:
                if len(notes.with_timeout(informed_or_dead)) == self.size:
                    return
                time.sleep(0.05)

    @contextlib.contextmanager
    def resting(self, steps: int, call: str = "") -> Iterator[None]:
        """Within the block, note that this rank waits for all ranks after ``steps`` steps: in a call, or for lack of batches."""
        # A note takes round trips, so the thread writes it, and only for a wait that lasts.
        with self._resting_lock:
            self._rests = (f"{steps}|{call}", time.monotonic())
        yield
        with self._resting_lock:
            was_noted = self._rests is None
            self._rests = None
        if was_noted:
            self._notes.write("resting", "")

    def _note_rest(self) -> None:
        with self._resting_lock:
            if self._rests is None:
                return
            note, since = self._rests
            if time.monotonic() - since >= self.poll:
                self._rests = None
                self._notes.write("resting", note)

    def diagnose(self, label: str, step: int) -> str:
        """Say in words which rank is missing after failed communication; empty if that is unknown."""
        self._has_noticed = True
        number = self._notes.write("waiting", f"{step}|{label}")
        if self.store is None:
            return ""
        # The thread of each living rank confirms the note at its next poll.
        deadline = time.monotonic() + 2.0 + self.poll
        notes = self._notes
        waiters: set[int] = set()
        living: set[int] = set()
        while time.monotonic() < deadline:
            if self._lost:
                return self._lost
            try:
                failed, dead = notes.with_timeout(lambda: (notes.read("failed"), notes.silent()))
                waiters = notes.with_timeout(lambda: set(notes.read("waiting"))) | failed.keys()
                living = notes.with_timeout(lambda: notes.readers(number)) | waiters
            except TimeoutError:
                return "rank 0 (stopped, or cut off from this rank)"
            except Exception:
                if self._silent:
                    return self._describe_dead(self._silent)
                return self._why_no_store()
            for rank, note in sorted(failed.items()):
                if rank != self.rank and not _is_secondary(note):
                    return _describe_failure(rank, note)
            if dead:
                return self._describe_dead(dead)
            time.sleep(0.1)
        return self._diagnose_without_error(living, waiters)

    def _diagnose_without_error(self, living: set[int], waiters: set[int]) -> str:
        """Name the ranks that have given no sign of life, or else those that live but do not wait."""
        others = set(range(self.size)) - {self.rank}
        dead = sorted(others - living)
        if dead:
            self._notes.report_silent(dead)
            return self._describe_dead(dead)
        late = ", ".join(map(str, sorted(others - waiters)))
        if not late:
            return ""
        if self._contact is None:
            return f"rank(s) {late} (hanging or out of step)"
        return f"rank(s) {late} (still running: hanging, out of step, or the connection was lost)"

    def _why_no_store(self) -> str:
        if self._contact is None:
            return "rank 0, which has ended (its own output may say why)"
        return (
            self._contact.call_back()
            or "rank 0, whose port is closed: it has ended, or a firewall rejects this machine"
        )

    def _describe_dead(self, dead: list[int]) -> str:
        how = "killed or stopped" if self._contact is None else "killed, stopped or cut off"
        return f"rank(s) {', '.join(map(str, dead))} ({how})"

    # ------------------------------------------------------------------ lines while waiting

    def _silence(self) -> tuple[int, ...] | None:
        """Return the ranks on machines that do not answer, if any."""
        if self._contact is None or self._lost or (self.tolerant and self.rank == 0):
            return None
        return self._contact.silent(time.monotonic()) or None

    def _describe_silence(self, ranks: tuple[int, ...], seconds: float) -> str:
        named = rendezvous.named(list(ranks), self.rank, self.size)
        return (
            f"[rank {self.rank}] has waited {seconds + contact.MISSED:.0f} s for any answer from {named}: the link or that "
            "machine is down. The run continues if it answers again within the strategy's timeout"
        )

    def _long_wait(self) -> Waiting | None:
        """Return the communication that this rank waits for, unless a silent machine explains it."""
        if self._silence() is not None:
            return None
        known = self.collective or self.waits()
        step = self.waiting_step()
        if known is None and step is not None:
            return Waiting(step, "a sync")
        return known

    def _describe_wait(self, wait: Waiting, seconds: float) -> str:
        named = rendezvous.named(list(wait.ranks), self.rank, self.size)
        return f"[rank {self.rank}] has waited {seconds:.0f} s for {named} (step {wait.step}, {wait.where})"

    # ------------------------------------------------------------------ the thread

    def _loop(self) -> None:
        read = _LastRead()
        step: int | None = None
        failed_at: float | None = None
        while not self._stop.wait(self.poll):
            if read.has_store:
                self._note_rest()
                try:
                    self._poll_store(read)
                except Exception:
                    self._on_lost_store(read)
            step = self._out_of_step(step, read.resting)
            if read.has_store:
                self.on_poll()
                with contextlib.suppress(RuntimeError):  # the store has ended, which the next pass reports
                    self.poll_signals()
            fatal = {rank: note for rank, note in read.failed.items() if self._depends_on(rank)}
            if not fatal or self.saving:
                failed_at = None
            elif failed_at is None:
                failed_at = time.monotonic()
            elif time.monotonic() - failed_at > self._grace():
                self._end(fatal)
        if read.has_store and self._contact is not None:
            with contextlib.suppress(Exception):
                self._contact.end()

    def _poll_store(self, read: _LastRead) -> None:
        """Read and confirm the notes if there are new ones, and exchange heartbeats."""
        number = self._notes.count()
        if number != read.number:
            read.number = number
            read.failed = self._notes.read("failed")
            read.resting = self._notes.read("resting")
            self._silent = self._notes.silent() or self._silent
            self._notes.confirm(number)
        if self._contact is not None:
            self._contact.beat(time.monotonic())
            if not self.tolerant:
                self._give_up(self._contact.reported() or self._unanswered(read.failed))

    def _on_lost_store(self, read: _LastRead) -> None:
        """Take a failed request for a failure of rank 0. Between machines, find out whether only the connection is lost."""
        read.failed = {0: "|its process has ended"}
        if self._contact is None or self._stop.is_set():
            return
        # No more requests are made, since torch prints a stack for each one that fails.
        read.has_store = False
        self._give_up(self._contact.call_back())
        self._missing = self._lost or self._why_no_store()
        if self._lost:
            read.failed = {0: "|the connection to it is lost"}

    def _depends_on(self, rank: int) -> bool:
        """Return whether the failure of a rank ends this one."""
        return rank != self.rank and (rank == 0 or not self.tolerant)

    def _grace(self) -> float:
        """Return the seconds from the failure of another rank until this one is ended."""
        if self._missing:
            return max(self.grace, _LAST_STEP)
        return self.grace

    def _unanswered(self, failed: dict[int, str]) -> str:
        """Name a rank that has failed for lack of an answer, although all ranks live; empty if there is none.

        A router may forget the idle connections of gloo, while heartbeats keep the one to the store alive.
        """
        if self._has_noticed or self._silent or not all(map(_is_secondary, failed.values())):
            return ""
        ranks = [rank for rank, note in failed.items() if rank != self.rank and "no answer after" in note]
        if not ranks:
            return ""
        named = rendezvous.named(ranks[:1], self.rank, self.size)
        return (
            f"{named}, which has stopped waiting: its connection was lost, or its timeout has passed. {contact.ADVICE}"
        )

    def _give_up(self, lost: str) -> None:
        """If a connection is lost, let communication fail now: gloo would wait until TCP gives up, for about 15 minutes."""
        if lost and not self._lost:
            self._lost = self._missing = lost
            for group in _private.process_groups():
                groups.disconnect(group)

    def _out_of_step(self, before: int | None, resting: dict[int, str]) -> int | None:
        """The step that this rank waits in. Ends the process if another rank has no batch for this step."""
        now = self.waiting_step()
        if now is None or now != before:  # only a wait that has lasted for a whole poll counts
            return now
        notes = {rank: note.split("|", 1) for rank, note in resting.items() if note}
        ended = {rank: (int(steps), call) for rank, (steps, call) in notes.items() if int(steps) < now}
        if ended:
            last, call = min(ended.values())
            cause = (
                f"had no more batches after {last} steps, or left the next step out, or set should_stop alone; "
                f"give all ranks the same number of batches, or use {rendezvous.own_pace()}"
            )
            if call:
                cause = (
                    f"wait in {call} after {last} steps; make this call on all ranks, after the same number of steps"
                )
            ranks = ", ".join(map(str, ended))
            line = f"OutOfStepError: rank {self.rank} waits in step {now}, but rank(s) {ranks} {cause}"
            self._notes.write("failed", f"{now}|{line}")
            with contextlib.suppress(Exception):
                print(line, file=sys.stderr, flush=True)
            os._exit(1)  # the main thread is blocked, and would not see an exception
        return now

    def _end(self, others: dict[int, str]) -> None:
        """End this process, and name the rank that has most likely failed first."""
        causes = [rank for rank, note in others.items() if not _is_secondary(note)]
        rank = min(causes or others)
        _, _, error = others[rank].partition("|")
        try:
            with contextlib.suppress(Exception):  # in a notebook, standard error may not be a file
                print(
                    f"[rank {self.rank}] ended: rank {rank} failed {self._grace():.0f} s ago ({error}) "
                    "and this rank has not noticed; it was here:",
                    file=sys.stderr,
                    flush=True,
                )
                faulthandler.dump_traceback(sys.__stderr__ or sys.stderr)
        finally:
            os._exit(1)  # the main thread hangs, and would not see an exception


def _is_secondary(note: str) -> bool:
    """Whether a noted failure was caused by that of another rank."""
    _, _, text = note.partition("|")
    return text.startswith(SECONDARY) or "gloo" in text or "NCCL" in text


def _describe_failure(rank: int, note: str) -> str:
    step, _, error = note.partition("|")
    if int(step) == 0:
        return f"rank {rank}, which failed before the first step with {error}"
    return f"rank {rank}, which failed at step {step} with {error}"
