"""RestartPoints: save every replica after every round, for runs with automatic restarts."""

from __future__ import annotations

import threading
import time
from collections import deque
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from lightning_dopt._checks import check_int
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.engine import Engine
from lightning_dopt.lightning import VERSION, LightningModule, ModelCheckpoint, Trainer
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.resume import replica_files, whole_files
from lightning_dopt.strategies.resume.rank_store import stamped


class RestartPoints(ModelCheckpoint):
    """Saves all replicas after a round, each rank by itself and in the background, so that a killed run can continue from there.

    Use it with ``trainer.fit(..., ckpt_path="last")`` and a launcher that restarts all ranks when one fails, such as
    ``torchrun --max-restarts``. The run then continues, with bitwise equal results, from the last round that all ranks have
    written. A finished round is lost only if the failure happens while it is being written. Ranks do not wait for each other.
    Each copies its state to host memory, writes ``last.ckpt.replicas/<step>/<rank>`` and counts that in the store of the process
    group. When all have written a step, rank 0 names it in ``last.ckpt``, and each rank removes older ones from its disk. A round
    that ends before the previous one is written waits for it.

    ``last.ckpt`` contains no model itself. Where one is needed, such as for validation or with another world size,
    the mean of the replicas is computed when it is loaded. To keep models use ``ModelCheckpoint``.

    Args:
        dirpath: A folder on each node's disk, a shared one, or an fsspec address. Use one per run: its ``last.ckpt`` is replaced.
        every_n_rounds: Rounds between saves. With messages in every step a round is a step.

    Raises:
        ValueError: an option out of range; when training starts, a strategy without replicas, or a plan without rounds.
    """

    def __init__(self, dirpath: str, every_n_rounds: int = 1) -> None:
        if not dirpath:
            raise ValueError(f"RestartPoints(dirpath={dirpath!r}): must be a folder, one for each run")
        super().__init__(dirpath=dirpath, filename="last", enable_version_counter=False)
        self.every_n_rounds = check_int("RestartPoints", "every_n_rounds", every_n_rounds, 1)
        self.waited_s = 0.0
        """Seconds that training has waited for earlier saves to be written."""
        self._seen = 0
        self._run = ""
        self._tags: deque[str] = deque()
        """This rank's saves that ``last.ckpt`` has not named yet."""
        self._named = 0
        self._writer: ThreadPoolExecutor | None = None
        self._writing: Future[None] | None = None
        self._stop = threading.Event()

    @property
    def path(self) -> str:
        """Path of the file that lists the replicas."""
        return f"{self.dirpath}/last.ckpt"

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse strategies and plans without rounds."""
        super().setup(trainer, pl_module, stage)
        if stage != "fit":
            return
        if not isinstance(trainer.strategy, ReplicaStrategy):
            raise ValueError(
                f"RestartPoints: needs a strategy with replicas, such as ReplicaStrategy, got {type(trainer.strategy).__name__}"
            )
        if all(sync.when.at_end for sync in trainer.strategy.plan):
            raise ValueError(
                f"RestartPoints: {trainer.strategy.plan!r} has no rounds before its end; use "
                'ModelCheckpoint(filename="last", every_n_train_steps=...)'
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Create a name for the saves of this fit, the same on all ranks."""
        if trainer.is_global_zero:
            replica_files.announce(self.path)
        self._run = trainer.strategy.broadcast(replica_files.new_run())
        self._tags, self._named = deque(), 0
        self._seen = _engine(trainer).sent_rounds
        self._stop.clear()
        self._writer = ThreadPoolExecutor(1, "dopt-restart-points")

    def on_train_batch_end(self, trainer: Trainer, *args: Any) -> None:
        """Save after a complete round; with overlapped messages, after the last one has arrived."""
        engine = _engine(trainer)
        over = engine.sent_rounds - self._seen - self.every_n_rounds
        if over > 0 or (over == 0 and engine.at_rest):
            self._seen = engine.sent_rounds
            if _strategy(trainer).writes:
                self._save(trainer)

    def on_train_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Wait for the last save, and remove those before it."""
        self._written()
        trainer.strategy.barrier("last restart point")
        self._prune()

    def teardown(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """End the fit, also after an error: stop waiting for the files of other ranks."""
        self._stop.set()
        if self._writer is not None:
            self._writer.shutdown(wait=False)
        self._writer = self._writing = None

    def on_train_epoch_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Do nothing: saves happen after rounds."""

    def on_validation_end(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Do nothing: saves happen after rounds."""

    def on_exception(self, trainer: Trainer, pl_module: LightningModule, exception: BaseException) -> None:
        """Do nothing: saves happen after rounds."""

    # ------------------------------------------------------------------ writing

    def _written(self) -> None:
        """Wait until the current save is written.

        Raises:
            OSError: writing failed, or another rank did not write its file within the strategy's ``timeout``.
        """
        start = time.perf_counter()
        if self._writing is not None:
            self._writing.result()
        self._writing = None
        self.waited_s += time.perf_counter() - start

    def _save(self, trainer: Trainer) -> None:
        self._written()
        strategy = _strategy(trainer)
        tag = replica_files.new_tag(trainer.global_step, self._run)
        state = strategy.own_checkpoint()
        assert self._writer is not None
        self._writing = self._writer.submit(self._write, strategy, tag, state)

    def _write(self, strategy: ReplicaStrategy, tag: str, state: dict[str, Any]) -> None:
        """Write this replica's file, in the background; on rank 0 also the file that lists all, when they exist."""
        io, size = whole_files.direct(strategy.checkpoint_io), strategy.world_size
        self._prune()
        mine = replica_files.file(self.path, tag, strategy.global_rank, size)
        whole_files.replace(mine, lambda part: io.save_checkpoint(stamped(state, tag), part))
        self._tags.append(tag)
        written = self._count(strategy.global_rank, 1)
        if strategy.global_rank != 0 or not self._wait_for_all(strategy, tag, written):
            return
        names = replica_files.pointer(tag, size, repr(strategy.plan), strategy.plan.means(size))
        main = {"pytorch-lightning_version": VERSION, replica_files.KEY: names}
        whole_files.replace(self.path, lambda part: io.save_checkpoint(main, part))
        self._count("named", 1)
        self._prune()

    def _wait_for_all(self, strategy: ReplicaStrategy, tag: str, written: int) -> bool:
        """Wait until every rank has written as many saves; false if the fit has ended first."""
        deadline, pause = time.monotonic() + strategy.timeout.total_seconds(), 0.01
        absent = list(range(1, strategy.world_size))
        while absent := [rank for rank in absent if self._count(rank) < written]:
            if self._stop.wait(pause):
                return False
            if time.monotonic() > deadline:
                raise TimeoutError(f"RestartPoints: rank(s) {', '.join(map(str, absent))} did not write {tag} in time")
            pause = min(2 * pause, 0.25)
        return True

    def _prune(self) -> None:
        """Remove the saves on this disk that are older than the one that ``last.ckpt`` names."""
        newly = self._count("named") - self._named if self._tags else 0
        if newly:
            self._named += newly
            tags = [self._tags.popleft() for _ in range(newly)]
            replica_files.prune_before(self.path, tags[-1])

    def _count(self, what: int | str, more: int = 0) -> int:
        """Increase and return a count that all ranks share: the saves of a rank, or those that ``last.ckpt`` has named."""
        store = default_store()
        assert store is not None
        return int(store.add(f"dopt/restart_points/{self._run}/{what}", more))


def _strategy(trainer: Trainer) -> ReplicaStrategy:
    assert isinstance(trainer.strategy, ReplicaStrategy)
    return trainer.strategy


def _engine(trainer: Trainer) -> Engine:
    engine = _strategy(trainer).engine
    assert engine is not None
    return engine
