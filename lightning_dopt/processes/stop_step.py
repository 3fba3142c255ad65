"""After a signal, ranks find the same step to stop after, without waiting for a round."""

from __future__ import annotations

import threading
import time
import uuid
from collections.abc import Callable, Collection
from dataclasses import dataclass
from typing import Any

import torch.distributed as dist

from lightning_dopt.comm import SyncError, contributors, limits, plain


def store_of_run() -> Any:
    """Return a new, empty part of the default store, which may outlive a run and even its processes. Collective."""
    prefix = f"dopt/{plain.all_gather(uuid.uuid4().hex)[0]}"
    return dist.PrefixStore(prefix, contributors.default_store())  # type: ignore[attr-defined, arg-type]


@dataclass(eq=False, repr=False)
class StepAgreement:
    """Agrees with the other ranks on a step.

    Ranks may be a whole round apart, and a round may take longer than a scheduler waits. So they agree through the store. A thread
    of each rank offers the first step that this rank can still stop after, also while the rank waits for messages. All train up to
    the largest offer. No step waits for the link until a rank wants to stop.

    Args:
        store: Key-value store of all ranks, with keys of this run only.
        rank: This rank.
        size: Number of ranks. With several, a thread must call :meth:`poll`.
        patience: Seconds that a rank waits for the offers of the others.
        wants_to_stop: Whether this rank asks all to stop.
        key: Names this agreement in the store.
        lost: Returns the ranks that are known to have failed, if the others continue without them. Ranks that do not answer
            are then left out too.
    """

    store: Any
    rank: int
    size: int
    patience: float
    wants_to_stop: Callable[[], bool]
    key: str = "stop"
    lost: Callable[[], Collection[int]] | None = None

    def __post_init__(self) -> None:
        self._lock = threading.Lock()
        self._passed = -1
        """The last step after which this rank has asked whether to stop."""
        self.has_offered = False
        self._agreed: int | None = None
        self.askers = [self.rank]
        """The ranks that have asked to stop, once the step is agreed."""

    def begin_again(self) -> None:
        """Prepare a further agreement. All ranks call this after the step that they have agreed on."""
        with self._lock:
            self.key = f"{self.key}+"
            self.has_offered = False
            self._agreed = None

    def poll(self) -> None:
        """Make this rank's offer once any rank has got the signal."""
        key = self.key
        if not self.has_offered and (self.wants_to_stop() or self.store.check([key])):
            self._offer(key)

    def _offer(self, key: str) -> None:
        with self._lock:
            # The thread may have seen the request of an agreement that has ended since.
            if not self.has_offered and key == self.key:
                self.has_offered = True
                self.store.set(f"{key}/{self.rank}", f"{self._passed + 1} {self.wants_to_stop():d}")
                self.store.set(key, "")

    def is_due(self, steps: int) -> bool:
        """Return whether all ranks stop now, after this number of steps. Call it at least once between any two steps.

        Raises:
            SyncError: a rank makes no offer.
        """
        if self.wants_to_stop():
            self._offer(self.key)
        # Without the lock, the thread could offer the very step that this rank is passing.
        with self._lock:
            # Ranks stop only in the first call after a step.
            if not self.has_offered or steps == self._passed:
                self._passed = steps
                return False
        if self._agreed is None:
            self._agreed = self._largest_offer()
        self._passed = steps
        return steps >= self._agreed

    def _largest_offer(self) -> int:
        lost = () if self.lost is None else self.lost()
        keys = {rank: f"{self.key}/{rank}" for rank in range(self.size) if rank not in lost}
        began = time.monotonic()
        while not self.store.check(list(keys.values())):  # a blocking read would keep other threads from the store
            if limits.idle_since(began) <= self.patience:
                time.sleep(0.05)
            elif self.lost is not None:
                keys = {rank: key for rank, key in keys.items() if self.store.check([key])}
            else:
                raise SyncError(
                    f"rank {self.rank} stops after SIGTERM or for a checkpoint, but other ranks do not answer; nothing is saved"
                )
        offers = {rank: self.store.get(key).split() for rank, key in keys.items()}
        self.askers = [rank for rank, (_, asks) in offers.items() if int(asks)]
        largest = max(int(step) for step, _ in offers.values())
        if self.lost is None:
            return largest
        # Ranks may have missed different offers, so the first result counts for all.
        return int(self.store.compare_set(f"{self.key}/step", "", str(largest)))
