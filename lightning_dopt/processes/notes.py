"""The notes that ranks leave for each other in the store of the process group."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Literal, TypeVar

T = TypeVar("T")
Kind = Literal["failed", "waiting", "resting", "seen"]
"""Each rank has at most one note of each kind.

* ``"failed"``, as ``step|error``: it has raised an error.
* ``"waiting"``, as ``step|label``: it has got no answer in a communication.
* ``"resting"``: it has no more batches after this number of steps. The note is empty once the rank continues.
* ``"seen"``: it has read all notes up to this number, and so was alive after they were written.
"""
_COUNT = "dopt/notes"
_SILENT = "dopt/silent"


class Notes:
    """Writes this rank's notes, and reads those of all ranks.

    The process with the store may be the one that has failed. :meth:`write` and :meth:`report_silent` then give up quietly.
    The other methods may raise or block; :meth:`with_timeout` limits their time.

    Args:
        store: Key-value store shared by all ranks; ``None`` drops the notes.
        rank: This rank.
        size: Number of ranks.
        patience: Seconds that a request with a timeout may take.
    """

    def __init__(self, store: Any, rank: int, size: int, patience: float) -> None:
        self._store = store
        self._rank = rank
        self._size = size
        self._patience = patience
        self._no_requests_until = 0.0

    def clear(self) -> None:
        """Delete the notes that this rank has left in an earlier fit."""
        # Each request takes a round trip, and a new store has no notes.
        if not self.count():
            return
        for kind in ("failed", "waiting", "resting"):
            self._store.delete_key(f"dopt/{kind}/{self._rank}")
        self._store.delete_key(_SILENT)
        # A rank that has started earlier may have read them. It must read again, or it would end.
        self._store.add(_COUNT, 1)

    def write(self, kind: Kind, text: str) -> int:
        """Write a note of this rank. Return its number, or 0 if the store does not answer."""

        def request() -> int:
            self._store.set(f"dopt/{kind}/{self._rank}", text)
            return int(self._store.add(_COUNT, 1))

        if self._store is not None:
            with suppress(Exception):
                return self.with_timeout(request)
        return 0

    def count(self) -> int:
        """Return the number of the latest note."""
        # Unlike get(), adding zero does not block while the key is missing.
        return int(self._store.add(_COUNT, 0))

    def read(self, kind: Kind) -> dict[int, str]:
        """Return the notes of one kind, by rank."""
        keys = {rank: f"dopt/{kind}/{rank}" for rank in range(self._size)}
        return {rank: self._store.get(key).decode() for rank, key in keys.items() if self._store.check([key])}

    def confirm(self, number: int) -> None:
        """Tell the others that this rank has read the notes up to a number."""
        self._store.set(f"dopt/seen/{self._rank}", str(number))

    def readers(self, number: int) -> set[int]:
        """Return the ranks that have confirmed the note with a number."""
        return {rank for rank, seen in self.read("seen").items() if int(seen) >= number}

    def report_silent(self, ranks: list[int]) -> None:
        """Tell the others which ranks have not confirmed a note in time."""
        with suppress(Exception):
            self.with_timeout(lambda: self._store.set(_SILENT, ",".join(map(str, ranks))))

    def silent(self) -> list[int]:
        """Return the ranks that some rank has reported as silent."""
        if not self._store.check([_SILENT]):
            return []
        return [int(rank) for rank in self._store.get(_SILENT).decode().split(",") if rank]

    def with_timeout(self, request: Callable[[], T]) -> T:
        """Run requests to the store, which by itself would wait for a stopped process for ever.

        Raises:
            TimeoutError: the store has not answered, now or a moment ago.
        """
        answers: list[T] = []
        errors: list[Exception] = []

        def run() -> None:
            try:
                answers.append(request())
            except Exception as error:
                errors.append(error)

        if time.monotonic() < self._no_requests_until:
            raise TimeoutError("the store did not answer a moment ago")
        # The thread is a daemon, since the request may never return.
        thread = threading.Thread(target=run, name="dopt-ask", daemon=True)
        thread.start()
        thread.join(self._patience)
        if errors:
            raise errors[0]
        if not answers:
            # Each further request would cost the same wait, and another thread.
            self._no_requests_until = time.monotonic() + 10 * self._patience
            raise TimeoutError(f"the store did not answer within {self._patience} s")
        return answers[0]
