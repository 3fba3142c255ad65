"""Name the rank that hangs before communication times out."""

from __future__ import annotations

import contextlib
import json
import sys
import time
from collections.abc import Callable, Mapping

from lightning_dopt.comm.waits import Waiting
from lightning_dopt.processes.watch import Watch


class Hangs:
    """Prints one line when ranks have waited for another one for a while.

    A rank that has waited for the same message for half of ``after`` writes into the store where it waits. After ``after``
    seconds the lowest of these ranks reads what the others have written. Ranks that wrote nothing hold up the others. While ranks
    make progress, nothing is written.

    Args:
        watch: Has the store, and a thread that calls :meth:`check`.
        waiting: Returns the message of the plan that this rank waits for, or ``None``.
        after: Seconds without progress.

    Source: C4D, arXiv 2406.04594, its rules for hangs.
    """

    def __init__(self, watch: Watch, waiting: Callable[[], Waiting | None], after: float) -> None:
        self.watch = watch
        self.waiting = waiting
        self.after = after
        self._place: Waiting | None = None
        self._since = 0.0
        self._noted = False
        self._printed = False
        self._note("")

    def check(self) -> None:
        """Compare the current message with that of the last call."""
        place = self.watch.collective or self.waiting()
        if place is not self._place:  # by identity: an equal place may be a new wait
            self._place = place
            self._since = time.monotonic()
            self._printed = False
            if self._noted:
                self._note("")
            return
        waited = time.monotonic() - self._since
        if place is None or self._printed or waited < self.after / 2:
            return
        if not self._noted:
            self._note(json.dumps(place))
        if waited >= self.after:
            self._print(waited)

    def _note(self, text: str) -> None:
        with contextlib.suppress(Exception):  # the store may have ended with rank 0
            self.watch.store.set(f"dopt/hang/{self.watch.rank}", text)
            self._noted = bool(text)

    def _print(self, waited: float) -> None:
        notes: dict[int, Waiting] = {}
        with contextlib.suppress(Exception):  # the store may have ended with rank 0
            notes = self._read()
        if min(notes, default=-1) == self.watch.rank:
            line = f"[rank {self.watch.rank}] no progress for {waited:.0f} s: {describe(notes, self.watch.size)}"
            with contextlib.suppress(Exception):  # an error must not end the watch's thread
                print(line, file=sys.stderr, flush=True)
        self._printed = bool(notes)

    def _read(self) -> dict[int, Waiting]:
        store = self.watch.store
        notes = {}
        for rank in range(self.watch.size):
            key = f"dopt/hang/{rank}"
            # get() would block while the key is missing.
            if not store.check([key]):
                continue
            text = store.get(key).decode()
            if text:
                step, where, ranks = json.loads(text)
                notes[rank] = Waiting(step, where, tuple(ranks))
        return notes


def describe(notes: Mapping[int, Waiting], size: int) -> str:
    """Say which ranks the others wait for.

    Args:
        notes: Where the waiting ranks wait; at least one.
        size: Number of ranks.

    Returns:
        The ranks that do not wait although others need them, with the first step and sync that needs them. If all ranks that are
        needed wait themselves: where each of them waits.
    """
    needed: set[int] = set()
    for waiting in notes.values():
        # A wait that names no ranks is one for all.
        needed.update(waiting.ranks or range(size))
    missing = sorted(needed - notes.keys())
    if missing:
        first = min(w for w in notes.values() if not w.ranks or set(w.ranks) & set(missing))
        return f"{len(notes)} rank(s) wait for rank(s) {_listed(missing)} at step {first.step}, {first.where}"
    places: dict[tuple[int, str], list[int]] = {}
    for rank, waiting in sorted(notes.items()):
        places.setdefault((waiting.step, waiting.where), []).append(rank)
    texts = [f"rank(s) {_listed(ranks)} at step {step}, {where}" for (step, where), ranks in sorted(places.items())]
    return f"all ranks wait for messages: {'; '.join(texts)}"


def _listed(ranks: list[int]) -> str:
    return ", ".join(map(str, ranks))
