"""The hooks of a strategy for checkpoints with a file for each rank next to the ordinary one."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from functools import cached_property
from typing import Any, Protocol, TypeVar

from lightning_dopt.checkpoints import last, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.rank_store import RankStore, warns_on_error
from lightning_dopt.checkpoints.resume import ExactResume
from lightning_dopt.lightning import LightningModule, ParallelStrategy, SIGTERMException, TrainerFn, _private

T = TypeVar("T")
State = dict[str, Any]

UNFINISHED = "lightning_dopt.unfinished"
"""Entry of a checkpoint that was saved before the end of its fit, such as ``"step 40 of 100"``."""


class RankCheckpoints(Protocol):
    """Decides what the main file and the files of the ranks contain."""

    resume: ExactResume

    def save(self, checkpoint: State, path: Any, write: Callable[[State, Any], None], storage_options: Any) -> None:
        """Write this rank's file, then the main file with ``write(checkpoint, path)``. Collective."""

    def load(self, path: Any, read: Callable[[Any], State]) -> State:
        """Read the main file and, to resume training, this rank's own."""


class HasStore(ParallelStrategy):
    """A strategy with a :class:`RankStore`. Its ranks agree on the checkpoint that a run resumes from."""

    _wants_last = False
    _own_folders: list[str] | None = None

    @cached_property
    def store(self) -> RankStore:
        """Writes, finds, checks and removes the files of checkpoints."""
        return RankStore(self)

    @property
    @abstractmethod
    def interrupted(self) -> bool:
        """Whether the run has failed, so that other ranks may not answer."""

    @abstractmethod
    def gather(self, value: T) -> dict[int, T]:
        """Return plain data of all ranks that have not failed, by rank. Collective."""

    def choose_checkpoint(self, trainer: Any, wanted: Any) -> Any:
        """Return the value that Lightning takes for ``ckpt_path``. Called before the ranks are connected."""
        self._wants_last = wanted == "last"
        if wanted == "hpc" and self.global_rank != 0 and trainer.state.fn == TrainerFn.FITTING:
            return None  # only the first node is sure to have it
        return (last.last_at_address(trainer) if self._wants_last else None) or wanted

    def note_folders(self, trainer: Any) -> None:
        """Note the folders of this rank's callbacks, before their ``setup`` replaces them with those of rank 0."""
        self._own_folders = last.folders(trainer)

    def agree_on_checkpoint(self, trainer: Any, path: Any) -> Any:
        """Return the path that this rank loads from, given the one that Lightning has chosen here. Collective.

        Raises:
            OSError: a rank cannot write where this fit will save.
        """
        wants_last, self._wants_last = self._wants_last, False
        folders, self._own_folders = self._own_folders, None
        disks, paths = Disks(self, self.world_size > 1), self.store.paths
        if folders is not None:  # not for the loads of a tuner, in the middle of a fit
            if getattr(self, "num_nodes", 1) > 1:
                # Rank 0 names its folders as they are now: a callback may have chosen another one in its setup.
                paths.agree(disks, last.folders(trainer) if self.global_rank == 0 else folders)
            saves = trainer.state.fn == TrainerFn.FITTING and not trainer.fast_dev_run
            if saves and whole_files.keeps_everything(self.checkpoint_io):  # a custom plugin may write elsewhere
                last.try_writes(disks, paths, trainer)
        path = last.agree(disks, paths, path, trainer, wants_last)
        self.store.all_load = bool(path)
        return path


class RankFiles(HasStore):
    """A strategy that resumes training exactly, with a file for each rank.

    Derived classes set :attr:`_checkpoints` in ``__init__``.
    """

    _checkpoints: RankCheckpoints
    _undo_end: Callable[[], None] | None = None
    _saves_when_stopped = True
    """Whether a run that a signal has stopped brings its last checkpoints up to date."""

    def save_checkpoint(self, checkpoint: State, filepath: Any, storage_options: Any = None) -> None:
        """Write a file for each rank, then the main file with one model, then remove the files of the save before."""
        save = super().save_checkpoint  # super() has no arguments to work with in an inner function

        def write(state: State, path: Any) -> None:
            if self.global_rank == 0:
                self.store.witness.watch(self.checkpoint_io, path, lambda: save(state, path, storage_options))
            else:
                save(state, path, storage_options)

        if self.store.protects(filepath):
            return
        assert self.lightning_module is not None
        mark_unfinished(checkpoint, self.lightning_module)
        self._checkpoints.save(checkpoint, filepath, write, storage_options)

    def load_checkpoint(self, checkpoint_path: Any, **kwargs: Any) -> State:  # type: ignore[override]
        """Read this rank's state to resume training, the main file otherwise.

        Raises:
            ValueError: the file cannot be read, in one line.
        """
        read = super().load_checkpoint
        return self._checkpoints.load(checkpoint_path, lambda path: read(path, **kwargs))

    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint with the files of all ranks."""
        remove_main, training = super().remove_checkpoint, _private.is_training(self.lightning_module)

        def remove() -> None:
            with warns_on_error(f"files of {filepath} cannot be removed"):
                remove_main(filepath)
                self.store.remove(filepath, now=not training)

        self.store.after_saves(remove)  # the checkpoint that replaces it may not be written yet

    def process_dataloader(self, dataloader: object) -> object:
        """Make a loader resumable in the middle of an epoch."""
        assert self.lightning_module is not None
        return self._checkpoints.resume.wrap(super().process_dataloader(dataloader), self.lightning_module.trainer)

    def on_train_start(self) -> None:
        """Start the saves of a fit, and see to it that hooks at its end find the final model."""
        super().on_train_start()
        self.store.begin()
        assert self.lightning_module is not None
        self._undo_end = _private.before_train_end(self.lightning_module.trainer, self.finish_training)

    def finish_training(self) -> None:
        """Leave the final model in the module, before any ``on_train_end``. Collective."""

    def teardown(self) -> None:
        """Release the Trainer's loop."""
        undo, self._undo_end = self._undo_end, None
        if undo is not None:
            undo()
        try:
            self.store.wait()
        finally:
            super().teardown()

    def on_validation_start(self) -> None:
        """Keep the random state, so that validation does not change training."""
        super().on_validation_start()
        assert self.lightning_module is not None
        self._checkpoints.resume.on_validation_start(self.lightning_module.trainer)

    def on_validation_end(self) -> None:
        """Restore the random state."""
        self._checkpoints.resume.on_validation_end()
        super().on_validation_end()

    def on_train_end(self) -> None:
        """Remove the checkpoints that callbacks have given up from all disks."""
        self.store.sweep()
        super().on_train_end()

    def on_exception(self, exception: BaseException) -> None:
        """If all ranks have stopped together after a signal, bring the last checkpoints up to date."""
        module = self.lightning_module
        stopped = isinstance(exception, SIGTERMException | KeyboardInterrupt)
        alone = self.world_size == 1 and isinstance(exception, SIGTERMException)
        if module is not None and self._saves_when_stopped and stopped and (alone or not self.interrupted):
            _private.save_last(module.trainer)
            self.store.sweep()
        super().on_exception(exception)


def mark_unfinished(checkpoint: State, module: LightningModule) -> None:
    """Note in a checkpoint how far the module's fit is, unless that has reached its end."""
    trainer = module.trainer
    step, steps, epochs = trainer.global_step, trainer.max_steps, trainer.max_epochs or 0
    at_end = trainer.should_stop or 0 <= steps <= step or 0 <= epochs <= trainer.current_epoch + trainer.is_last_batch
    if _private.is_training(module) and not at_end:
        epoch = f"epoch {trainer.current_epoch + 1}" + (f" of {epochs}" if epochs > 0 else "")
        checkpoint[UNFINISHED] = f"step {step} of {steps}" if steps > 0 else epoch
