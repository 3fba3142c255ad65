"""The state of a run that :class:`~.run.Run` shares with the modules to which it delegates."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import torch

from lightning_dopt.checkpoints.rank_store import RankStore
from lightning_dopt.checkpoints.whole_files import WholeFiles
from lightning_dopt.comm import Ledger, ProcessGroupWorld, plain
from lightning_dopt.engine import Engine
from lightning_dopt.loops.steps import Steps
from lightning_dopt.loops.weights import TrainedWeights
from lightning_dopt.plan import Plan
from lightning_dopt.processes import failure
from lightning_dopt.processes.watch import Watch
from lightning_dopt.strategies.link import BetweenRanks, LinkRounds


class RunState(Steps):
    """One rank's replica, its connection to the other ranks, and its place in the run."""

    weights: TrainedWeights
    device: torch.device

    global_rank: int
    node_rank: int
    world_size: int
    world: ProcessGroupWorld
    watch: Watch

    checkpoint_io: WholeFiles
    store: RankStore
    values: dict[str, Any]
    """The plain values of checkpoints, such as the epoch: those of :meth:`resume`, updated by :meth:`save`."""
    save_at_signal: Callable[[], Any] | None = None
    """Writes the checkpoint after SIGTERM on all ranks, and returns its path. :meth:`resume` sets it."""
    save_alone: Callable[[str], Any] | None = None
    """Writes this replica under a name, without any other rank, and returns its path or ``None``."""

    plan: Plan
    """The plan over the slow links."""
    ledger: Ledger
    """The bytes that this rank has sent, and the seconds that it has waited."""
    finished = False
    """Whether the run has ended, and its hooks are removed."""
    interrupted = False
    """Whether an error has ended it."""
    left_out: frozenset[str] = frozenset()
    """Names of weights that need not be saved, such as the frozen base of LoRA."""
    site_number = 0
    """The number that a hosted run or a bucket has given this machine, to choose its data by; 0 with fixed ranks."""
    at_site = False
    """Whether the ranks are one machine of a hosted run or at a bucket."""

    @property
    def engine(self) -> Engine:
        """The engine of the plan among the ranks."""
        return self.driver.engine

    @property
    def link(self) -> LinkRounds:
        """The rounds over the slow link."""
        return BetweenRanks(self.plan, self.engine)

    @property
    def step(self) -> int:
        """The complete steps of the run, with those before a resume and those that loss scaling or this machine has skipped."""
        return self.loop.step

    @property
    def has_ended(self) -> bool:
        """Whether a loop that follows :attr:`step` has nothing left to train."""
        return self.finished or self.loop.is_last_step

    def gather(self, value: Any, where: str = "agreement of all ranks") -> dict[int, Any]:
        """Return plain data of all ranks, by rank. A rank that waits for long says ``where``."""
        if self._collectives is not None:
            self._collectives.ignore_step()
        with self._name_failed_rank(where):
            return dict(enumerate(plain.all_gather(value)))

    def _name_failed_rank(self, where: str) -> AbstractContextManager[None]:
        return failure.answers(where, self.global_rank, self.engine.step, self.watch)
