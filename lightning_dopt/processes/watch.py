"""Find out which rank failed first, and end the processes of a failed run."""

from __future__ import annotations

import contextlib
import faulthandler
import os
import sys
import threading
import time
from collections.abc import Callable, Iterator
from typing import Any, TypeVar

from lightning_dopt.comm import SyncError, groups, reminder
from lightning_dopt.comm.waits import Waiting
from lightning_dopt.lightning import _private
from lightning_dopt.processes import contact, rendezvous

T = TypeVar("T")
_LAST_STEP = 90.0
"""Seconds that a rank gets to end its step after the loss of another machine, so that it can save."""
SECONDARY = ("SyncError", "DistBackendError", "DistNetworkError", "DistStoreError")
"""Errors that another rank's failure causes."""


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

    def __init__(
        self,
        store: Any,
        rank: int,
        size: int,
        grace: float = 15.0,
        poll: float = 1.0,
        patience: float = 2.0,
        tolerant: bool = False,
        linger: float = 3.0,
        waiting_step: Callable[[], int | None] = lambda: None,
        waits: Callable[[], Waiting | None] = lambda: None,
    ) -> None:
        self.store, self.rank, self.size, self.tolerant = store, rank, size, tolerant
        self.grace, self.poll, self.patience, self.linger = grace, poll, patience, linger
        self.waiting_step, self.waits = waiting_step, waits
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
        self._silent: list[int] = []
        self._mute_until = 0.0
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
            for kind in ("failed", "waiting", "resting"):
                self.store.delete_key(f"dopt/{kind}/{self.rank}")
            self.store.delete_key("dopt/silent")
            self.store.add("dopt/notes", 1)  # a rank that has started earlier may have read them, and would end
            self._contact = contact.Contact.of(self.store, self.rank, self.size)
            if self._contact is not None:
                self._contact.begin()
        self._silent = []
        self._lost = self._missing = ""
        self._has_noticed = False
        self._stop.clear()
        self._thread = threading.Thread(target=self._loop, name="dopt-watch", daemon=True)
        self._thread.start()
        reminder.Reminder(self._long_wait, self._describe_wait, reminder.FIRST, usual=True).start(self._stop)
        if self._contact is not None:
            reminder.Reminder(self._silence, self._describe_silence, reminder.FIRST - contact.MISSED).start(self._stop)

    def stop(self, wait: float = 0.0) -> None:
        """Stop watching: the run has ended. Give a request to the store up to ``wait`` seconds to return."""
        self._stop.set()
        self.poll_signals = lambda: None  # it would keep the Trainer alive
        if wait and self._thread is not None:
            self._thread.join(wait)

    def failed(self, error: BaseException, step: int) -> None:
        """Note the first line of an error that this rank raised at ``step``."""
        first = (str(error).splitlines() or [""])[0]
        number = self._note("failed", f"{step}|{type(error).__name__}{': ' if first else ''}{first}")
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
        deadline = time.monotonic() + self.linger
        with contextlib.suppress(Exception):
            while time.monotonic() < deadline:
                informed = self._ask(lambda: self._living(number) | self._read("failed").keys() | set(self._dead()))
                if len(informed | {self.rank}) == self.size:
                    return
                time.sleep(0.05)

    @contextlib.contextmanager
    def resting(self, steps: int) -> Iterator[None]:
        """Within the block, note that this rank has no more batches after ``steps`` steps and waits for all ranks."""
        self._note("resting", str(steps))
        yield
        self._note("resting", "")

    def diagnose(self, label: str, step: int) -> str:
        """Say in words which rank is missing after failed communication; empty if that is unknown."""
        self._has_noticed = True
        number = self._note("waiting", f"{step}|{label}")
        if self.store is None:
            return ""
        deadline = time.monotonic() + 2.0 + self.poll
        others = set(range(self.size)) - {self.rank}
        waiters, living = set[int](), set[int]()
        while time.monotonic() < deadline:
            if self._lost:
                return self._lost
            try:
                notes, dead = self._ask(lambda: (self._read("failed"), self._dead()))
                waiters = self._ask(lambda: set(self._read("waiting"))) | notes.keys()
                living = self._ask(lambda: self._living(number)) | waiters
            except TimeoutError:
                return "rank 0 (stopped, or cut off from this rank)"
            except Exception:
                return self._named(self._silent) or self._why_no_store()
            causes = {r: n for r, n in notes.items() if r != self.rank and not _secondary(n)}
            if causes:
                rank, note = min(causes.items())
                at, _, text = note.partition("|")
                when = f"at step {at}" if int(at) else "before the first step"
                return f"rank {rank}, which failed {when} with {text}"
            if dead:
                return self._named(dead)
            time.sleep(0.1)
        if others - living:
            dead = sorted(others - living)
            self._write("dopt/silent", ",".join(map(str, dead)))
            return self._named(dead)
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

    def _named(self, dead: list[int]) -> str:
        how = "killed or stopped" if self._contact is None else "killed, stopped or cut off"
        return f"rank(s) {', '.join(map(str, dead))} ({how})" if dead else ""

    # ------------------------------------------------------------------ lines while waiting

    def _silence(self) -> tuple[int, ...] | None:
        """Return the ranks whose machines do not answer, if any."""
        if self._contact is None or self._lost or (self.tolerant and self.rank == 0):
            return None
        return self._contact.silent(time.monotonic()) or None

    def _describe_silence(self, ranks: tuple[int, ...], seconds: float) -> str:
        whom = rendezvous.named(list(ranks), self.rank, self.size)
        return (
            f"[rank {self.rank}] has waited {seconds + contact.MISSED:.0f} s for any answer from {whom}: the link or that "
            "machine is down. The run continues if it answers again within the strategy's timeout"
        )

    def _long_wait(self) -> Waiting | None:
        """Return the communication that this rank waits for, unless a silent machine explains it."""
        if self._silence() is not None:
            return None
        known, step = self.collective or self.waits(), self.waiting_step()
        if known is None and step is not None:
            return Waiting(step, "a sync")
        return known

    def _describe_wait(self, wait: Waiting, seconds: float) -> str:
        whom = rendezvous.named(list(wait.ranks), self.rank, self.size)
        return f"[rank {self.rank}] has waited {seconds:.0f} s for {whom} (step {wait.step}, {wait.where})"

    # ------------------------------------------------------------------ the store

    def _note(self, kind: str, text: str) -> int:
        """Write a note of this rank. Returns the number of notes so far, or 0 if the store does not answer."""

        def write() -> int:
            self.store.set(f"dopt/{kind}/{self.rank}", text)
            return int(self.store.add("dopt/notes", 1))

        if self.store is not None:
            with contextlib.suppress(Exception):  # the store lives on rank 0, which may be what failed
                return self._ask(write)
        return 0

    def _living(self, number: int) -> set[int]:
        """Ranks that have read the note with that number, and so are living."""
        return {r for r, seen in self._read("seen").items() if int(seen) >= number}

    def _dead(self) -> list[int]:
        """Ranks that did not answer another one."""
        text = self.store.get("dopt/silent").decode() if self.store.check(["dopt/silent"]) else ""
        return [int(rank) for rank in text.split(",") if rank]

    def _ask(self, question: Callable[[], T]) -> T:
        """Read from the store with a timeout: the store itself would wait for a stopped process for ever."""
        answers: list[T] = []
        errors: list[Exception] = []

        def ask() -> None:
            try:
                answers.append(question())
            except Exception as error:
                errors.append(error)

        if time.monotonic() < self._mute_until:
            raise TimeoutError("the store did not answer a moment ago")
        # A daemon, since the question may never return.
        thread = threading.Thread(target=ask, name="dopt-ask", daemon=True)
        thread.start()
        thread.join(self.patience)
        if errors:
            raise errors[0]
        if not answers:
            # Or each further question would cost `patience` and a thread.
            self._mute_until = time.monotonic() + 10 * self.patience
            raise TimeoutError(f"the store did not answer within {self.patience} s")
        return answers[0]

    def _write(self, key: str, value: str) -> None:
        if self.store is not None:
            with contextlib.suppress(Exception):  # the store lives on rank 0, which may be what failed
                self._ask(lambda: self.store.set(key, value))

    def _read(self, kind: str) -> dict[int, str]:
        keys = {r: f"dopt/{kind}/{r}" for r in range(self.size)}
        return {r: self.store.get(k).decode() for r, k in keys.items() if self.store.check([k])}

    # ------------------------------------------------------------------ the thread

    def _loop(self) -> None:
        number, step = -1, None
        failed, resting = dict[int, str](), dict[int, str]()
        failed_at: float | None = None
        has_store = True
        while not self._stop.wait(self.poll):
            try:
                # add(0) reads the counter without blocking.
                if has_store and number != (number := int(self.store.add("dopt/notes", 0))):
                    failed, resting = self._read("failed"), self._read("resting")
                    self._silent = self._dead() or self._silent
                    self.store.set(f"dopt/seen/{self.rank}", str(number))
                if has_store and self._contact is not None:
                    self._contact.beat(time.monotonic())
                    if not self.tolerant:
                        self._give_up(self._contact.reported() or self._unanswered(failed))
            except Exception:
                failed = {0: "|its process has ended"}
                if self._contact is not None and not self._stop.is_set():
                    has_store = False  # torch prints a stack for each request that fails
                    self._give_up(self._contact.call_back())
                    self._missing = self._lost or self._why_no_store()
                    if self._lost:
                        failed = {0: "|the connection to it is lost"}
            step = self._out_of_step(step, resting)
            if has_store:
                self.on_poll()
                with contextlib.suppress(RuntimeError):  # the store has ended, which the next pass reports
                    self.poll_signals()
            others = {r: n for r, n in failed.items() if r != self.rank and (r == 0 or not self.tolerant)}
            if not others or self.saving:
                failed_at = None
            elif failed_at is None:
                failed_at = time.monotonic()
            elif time.monotonic() - failed_at > self._grace():
                self._end(others)
        if has_store and self._contact is not None:
            with contextlib.suppress(Exception):
                self._contact.end()

    def _grace(self) -> float:
        """Return the seconds from the failure of another rank until this one is ended."""
        if self._missing:
            return max(self.grace, _LAST_STEP)
        return self.grace

    def _unanswered(self, failed: dict[int, str]) -> str:
        """Name a rank that has failed for lack of an answer, although all ranks live; empty if there is none.

        A router may forget the idle connections of gloo, while heartbeats keep the one to the store alive.
        """
        if self._has_noticed or self._silent or not all(map(_secondary, failed.values())):
            return ""
        ranks = [rank for rank, note in failed.items() if rank != self.rank and "no answer after" in note]
        if not ranks:
            return ""
        whom = rendezvous.named(ranks[:1], self.rank, self.size)
        return (
            f"{whom}, which has stopped waiting: its connection was lost, or its timeout has passed. {contact.ADVICE}"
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
        ended = {r: int(n) for r, n in resting.items() if n and int(n) < now}
        if ended:
            ranks = ", ".join(map(str, ended))
            last = min(ended.values())
            line = f"rank {self.rank} waits in step {now}, but rank(s) {ranks} had no more batches after {last} steps"
            line = (
                f"OutOfStepError: {line}; give all ranks the same number of batches, or use {rendezvous.HOST_AND_JOIN}"
            )
            self._note("failed", f"{now}|{line}")
            with contextlib.suppress(Exception):
                print(line, file=sys.stderr, flush=True)
            os._exit(1)  # the main thread is blocked, and would not see an exception
        return now

    def _end(self, others: dict[int, str]) -> None:
        rank, note = min(others.items(), key=lambda item: (_secondary(item[1]), item[0]))
        try:
            with contextlib.suppress(Exception):  # in a notebook, standard error may not be a file
                print(
                    f"[rank {self.rank}] ended: rank {rank} failed {self._grace():.0f} s ago ({note.partition('|')[2]}) "
                    "and this rank has not noticed; it was here:",
                    file=sys.stderr,
                    flush=True,
                )
                faulthandler.dump_traceback(sys.__stderr__ or sys.stderr)
        finally:
            os._exit(1)  # the main thread hangs, and would not see an exception


def _secondary(note: str) -> bool:
    """Whether a noted failure was caused by that of another rank."""
    text = note.partition("|")[2]
    return text.startswith(SECONDARY) or "gloo" in text or "NCCL" in text
