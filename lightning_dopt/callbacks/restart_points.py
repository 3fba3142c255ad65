"""RestartPoints: save every replica after every round, for runs with automatic restarts."""

from __future__ import annotations

import json
import threading
import time
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from lightning_dopt._utils.checks import check_int
from lightning_dopt.callbacks.run_state import engine_of
from lightning_dopt.checkpoints import references, replica_files, tensors, whole_files
from lightning_dopt.checkpoints.own_paths import OwnPaths
from lightning_dopt.checkpoints.rank_files import mark_unfinished
from lightning_dopt.checkpoints.rank_store import stamped
from lightning_dopt.checkpoints.sharing import first_ranks
from lightning_dopt.comm.contributors import default_store
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import VERSION, LightningModule, ModelCheckpoint, Trainer
from lightning_dopt.strategies.link import link_of, require_fixed_ranks
from lightning_dopt.strategies.replica import ReplicaStrategy


class RestartPoints(ModelCheckpoint):
    """Saves all replicas after a round, each rank by itself and in the background, so that a killed run can continue from there.

    .. code-block:: python

        Trainer(strategy="diloco", callbacks=[RestartPoints("restarts", every_n_rounds=2)])

    Use it with ``trainer.fit(..., ckpt_path="last")`` and a launcher that restarts all ranks when one fails, such as
    ``torchrun --max-restarts``. The run then continues, with bitwise equal results, from the last round that all ranks have
    written. A finished round is lost only if the failure happens while it is being written. Ranks do not wait for each other.
    Each copies its state to host memory, writes ``last.ckpt.replicas/<step>/<rank>`` and counts that in the store of the process
    group. When all have written a step, rank 0 names it in ``last.ckpt``, and each rank removes older ones from its disk. A round
    that ends before the previous one is written waits for it.

    ``last.ckpt`` contains no model itself. Where one is needed, such as for validation or with another world size,
    the mean of the replicas is computed when it is loaded. To keep models use ``ModelCheckpoint``. A rank's file leaves out the
    tensors that the first rank on its disk writes, such as frozen weights.

    Args:
        dirpath: A folder on each node's disk, a shared one, or an fsspec address. Use one per run: its ``last.ckpt`` is replaced.
        every_n_rounds: Rounds between saves. With messages in every step a round is a step.

    Raises:
        ValueError: an option out of range; when training starts, a strategy without replicas, or a plan without rounds.
    """

    def __init__(self, dirpath: str, every_n_rounds: int = 1) -> None:
        if not dirpath:
            raise RefusalError(f"RestartPoints(dirpath={dirpath!r}): must be a folder, one for each run")
        super().__init__(dirpath=dirpath, filename="last", enable_version_counter=False)
        self.every_n_rounds = check_int("RestartPoints", "every_n_rounds", every_n_rounds, 1)
        self._seen = 0
        self._run = ""
        self._tags: deque[str] = deque()
        """This rank's saves that ``last.ckpt`` has not named yet."""
        self._named = 0
        self._first = 0
        """The first rank on this disk."""
        self._offers = False
        """Whether this rank is the first of several on its disk."""
        self._writer: ThreadPoolExecutor | None = None
        self._writing: Future[None] | None = None
        self._stop = threading.Event()
        self._paths = OwnPaths()

    def __getstate__(self) -> dict[str, Any]:
        return vars(self) | {"_writer": None, "_writing": None, "_stop": None}

    def __setstate__(self, state: dict[str, Any]) -> None:
        vars(self).update(state, _stop=threading.Event())

    @property
    def path(self) -> str:
        """Path of the file that lists the replicas, on this machine."""
        return self._paths.here(f"{self.dirpath}/last.ckpt")

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        """Refuse strategies and plans without rounds."""
        super().setup(trainer, pl_module, stage)
        if stage != "fit":
            return
        remedy = "remove it, since a restarted machine continues from the run's last round anyway"
        require_fixed_ranks("RestartPoints", trainer, "saves all replicas at one step", remedy)
        link = link_of(trainer)
        if link is None:
            raise RefusalError(
                f"RestartPoints: needs a strategy with replicas, such as ReplicaStrategy, got {type(trainer.strategy).__name__}"
            )
        if all(sync.when.at_end for sync in link.plan):
            raise RefusalError(
                "RestartPoints: the plan has no rounds before its end; use "
                'ModelCheckpoint(filename="last", every_n_train_steps=...)'
            )

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Create a name for the saves of this fit, the same on all ranks."""
        self._paths = _strategy(trainer).store.paths
        if trainer.is_global_zero:
            replica_files.announce(self.path)
        self._run = trainer.strategy.broadcast(replica_files.new_run())
        self._tags, self._named = deque(), 0
        strategy = _strategy(trainer)
        firsts = first_ranks(strategy.store.writers(), replica_files.folder(self.path, f"ranks-{self._run}"))
        self._first = firsts[strategy.global_rank]
        self._offers = list(firsts.values()).count(strategy.global_rank) > 1
        self._seen = engine_of(trainer).sent_rounds
        self._stop.clear()
        self._writer = ThreadPoolExecutor(1, "dopt-restart-points")

    def on_train_batch_end(self, trainer: Trainer, *args: Any) -> None:
        """Save after a complete round; with overlapped messages, after the last one has arrived."""
        engine = engine_of(trainer)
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
        if self._writing is not None:
            self._writing.result()
        self._writing = None

    def _save(self, trainer: Trainer) -> None:
        self._written()
        strategy = _strategy(trainer)
        tag = replica_files.new_tag(trainer.global_step, self._run)
        state = strategy.own_checkpoint()
        mark_unfinished(state, trainer.lightning_module)
        assert self._writer is not None
        self._writing = self._writer.submit(self._write, strategy, tag, state, strategy._checkpoints.cuts())

    def _write(self, strategy: ReplicaStrategy, tag: str, state: dict[str, Any], cuts: references.Cuts) -> None:
        """Write this replica's file, in the background; on rank 0 also the file that lists all, when they exist."""
        io, size = whole_files.direct(strategy.checkpoint_io), strategy.world_size
        self._prune()
        state = self._without_duplicates(strategy, tag, state, cuts)
        mine = replica_files.file(self.path, tag, strategy.global_rank, size)
        whole_files.replace(mine, lambda part: io.save_checkpoint(stamped(state, tag), part))
        self._tags.append(tag)
        written = self._count(strategy.global_rank, 1)
        others = list(range(1, size))
        if strategy.global_rank != 0 or not self._wait_for(strategy, tag, others, lambda r: self._count(r) >= written):
            return
        names = replica_files.pointer(tag, size, repr(strategy.plan), strategy.plan.means(size))
        main = {"pytorch-lightning_version": VERSION, replica_files.KEY: names}
        whole_files.replace(self.path, lambda part: io.save_checkpoint(main, part))
        self._count("named", 1)
        self._prune()

    def _without_duplicates(
        self, strategy: ReplicaStrategy, tag: str, state: dict[str, Any], cuts: references.Cuts
    ) -> dict[str, Any]:
        """Return the state with references to the tensors that it has twice, or that the first rank on this disk has."""
        store, key = _store(), self._key(f"{tag}/{self._first}")
        shares = whole_files.keeps_everything(strategy.checkpoint_io) and references.worth_it(state)
        contents = references.Contents(state, cuts) if shares else None
        if self._offers:
            store.set(key, json.dumps([] if contents is None else sorted(contents.digests)))
        if contents is None:
            return state
        sources: dict[int, list[int]] = {}
        follows = self._first != strategy.global_rank
        if follows and self._wait_for(strategy, tag, [self._first], lambda _: store.check([key])):
            sources[self._first] = json.loads(store.get(key))
        return dict(tensors.separated(contents.without(sources)))

    def _wait_for(self, strategy: ReplicaStrategy, tag: str, ranks: list[int], done: Callable[[int], bool]) -> bool:
        """Wait until these ranks are ``done`` with their part of a save; false if the fit has ended first."""
        deadline, pause = time.monotonic() + strategy.timeout.total_seconds(), 0.01
        while ranks := [rank for rank in ranks if not done(rank)]:
            if self._stop.wait(pause):
                return False
            if time.monotonic() > deadline:
                raise TimeoutError(f"RestartPoints: rank(s) {', '.join(map(str, ranks))} did not write {tag} in time")
            pause = min(2 * pause, 0.25)
        return True

    def _prune(self) -> None:
        """Remove the saves on this disk that are older than the one that ``last.ckpt`` names."""
        newly = self._count("named") - self._named if self._tags else 0
        if newly:
            self._named += newly
            tags = [self._tags.popleft() for _ in range(newly)]
            replica_files.prune_before(self.path, tags[-1])
            for tag in tags if self._offers else ():
                _store().delete_key(self._key(f"{tag}/{self._first}"))

    def _count(self, what: int | str, more: int = 0) -> int:
        """Increase and return a count that all ranks share: the saves of a rank, or those that ``last.ckpt`` has named."""
        return int(_store().add(self._key(what), more))

    def _key(self, what: int | str) -> str:
        return f"dopt/restart_points/{self._run}/{what}"


def _store() -> Any:
    store = default_store()
    assert store is not None
    return store


def _strategy(trainer: Trainer) -> ReplicaStrategy:
    assert isinstance(trainer.strategy, ReplicaStrategy)
    return trainer.strategy
