"""The hooks of a strategy for checkpoints with a file for each rank next to the ordinary one."""

from __future__ import annotations

from abc import abstractmethod
from collections.abc import Callable
from functools import cached_property
from typing import Any, Protocol, TypeVar

from typing_extensions import override

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.choice import CheckpointChoice
from lightning_dopt.checkpoints.rank_store import RankStore, warns_on_error
from lightning_dopt.checkpoints.resume import ExactResume
from lightning_dopt.lightning import (
    CheckpointIO,
    LightningModule,
    ParallelStrategy,
    SIGTERMException,
    _private,
)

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


class RankFiles(ParallelStrategy):
    """Connects Lightning's hooks to the objects that save a file for each rank, and resume training exactly.

    ``_checkpoints`` decides what the files contain; derived classes set it in ``__init__``. :attr:`store` writes and reads the
    files, and ``_checkpoint_choice`` decides which checkpoint is loaded.
    """

    _checkpoints: RankCheckpoints
    _checkpoint_io: CheckpointIO | None
    _undo_end: Callable[[], None] | None = None
    _saves_when_stopped = True
    """Whether a run that a signal has stopped brings its last checkpoints up to date."""
    _last_save = ""
    """The newest checkpoint of this fit, in words."""
    restart_path: str | None = None
    """A checkpoint that this machine has written for its own restart. It is loaded without ``weights_only``."""

    @cached_property
    def store(self) -> RankStore:
        """Writes, finds, checks and removes the files of checkpoints."""
        return RankStore(self)

    @cached_property
    def _checkpoint_choice(self) -> CheckpointChoice:
        return CheckpointChoice(self.store)

    @property
    @override
    def checkpoint_io(self) -> CheckpointIO:
        """Writes and reads single files."""
        self._checkpoint_io = whole_files.by_default(self._checkpoint_io)
        return self._checkpoint_io

    @checkpoint_io.setter
    def checkpoint_io(self, io: CheckpointIO) -> None:
        self._checkpoint_io = io

    @property
    @abstractmethod
    def interrupted(self) -> bool:
        """Whether the run has failed, so that other ranks may not answer."""

    @abstractmethod
    def gather(self, value: T) -> dict[int, T]:
        """Return plain data of all ranks that have not failed, by rank. Collective."""

    # ------------------------------------------------------------------ the choice of a checkpoint

    def choose_checkpoint(self, trainer: Any, wanted: Any) -> Any:
        """Return the value that Lightning takes for ``ckpt_path``. Called before the ranks are connected."""
        return self._checkpoint_choice.propose(trainer, wanted)

    def note_folders(self, trainer: Any) -> None:
        """Note where this rank's callbacks save. Called before their ``setup``."""
        self._checkpoint_choice.note_folders(trainer)

    def offer_checkpoint(self, choose: Callable[[Any, Any, Any], Any]) -> None:
        """Let ``choose`` replace the checkpoint that this fit resumes from; see :attr:`CheckpointChoice.offer`."""
        self._checkpoint_choice.offer = choose

    def agree_on_checkpoint(self, trainer: Any, path: Any) -> Any:
        """Return the path that this rank loads from, given the one that Lightning has chosen here. Collective.

        Raises:
            OSError: a rank cannot write where this fit will save.
        """
        return self._checkpoint_choice.agree(trainer, path)

    # ------------------------------------------------------------------ files

    def as_main_file(self, checkpoint: State) -> State:
        """Return a checkpoint in the form that users load. ``LowRank`` replaces this."""
        return checkpoint

    @override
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
        self._last_save = f"step {self.lightning_module.trainer.global_step} is saved as {filepath}"

    @override
    def load_checkpoint(self, checkpoint_path: Any, **kwargs: Any) -> State:  # type: ignore[override]
        """Read this rank's state to resume training, the main file otherwise.

        Raises:
            ValueError: the file cannot be read, in one line.
        """
        read = super().load_checkpoint
        return self._checkpoints.load(checkpoint_path, lambda path: read(path, **kwargs))

    @override
    def remove_checkpoint(self, filepath: Any) -> None:
        """Remove a checkpoint with the files of all ranks."""
        remove_main = super().remove_checkpoint
        training = _private.is_training(self.lightning_module)

        def remove() -> None:
            with warns_on_error(f"files of {filepath} cannot be removed"):
                self.store.remove(filepath, lambda: remove_main(filepath), now=not training)

        self.store.after_saves(remove)  # the checkpoint that replaces it may not be written yet

    # ------------------------------------------------------------------ the course of a fit

    @override
    def process_dataloader(self, dataloader: object) -> object:
        """Make a loader resumable in the middle of an epoch."""
        assert self.lightning_module is not None
        return self._checkpoints.resume.wrap(super().process_dataloader(dataloader), self.lightning_module.trainer)

    @override
    def on_train_start(self) -> None:
        """Start the saves of a fit, and see to it that hooks at its end find the final model."""
        super().on_train_start()
        self.store.begin()
        self._last_save = ""
        assert self.lightning_module is not None
        self._undo_end = _private.before_train_end(self.lightning_module.trainer, self.finish_training)

    def restart_epoch(self) -> None:
        """Let the epoch of the loaded checkpoint begin again. Call it before the strategy's ``on_train_start``."""
        self._checkpoints.resume.restart_epoch()

    def finish_training(self) -> None:
        """Leave the final model in the module, before any ``on_train_end``. Collective."""

    @override
    def teardown(self) -> None:
        """Release the Trainer's loop."""
        undo, self._undo_end = self._undo_end, None
        if undo is not None:
            undo()
        try:
            self.store.wait()
        finally:
            super().teardown()

    @override
    def on_validation_start(self) -> None:
        """Keep the random state, so that validation does not change training."""
        super().on_validation_start()
        assert self.lightning_module is not None
        self._checkpoints.resume.on_validation_start(self.lightning_module.trainer)

    @override
    def on_validation_end(self) -> None:
        """Restore the random state."""
        self._checkpoints.resume.on_validation_end()
        super().on_validation_end()

    @override
    def on_train_end(self) -> None:
        """Remove the checkpoints that callbacks have given up from all disks."""
        self.store.sweep()
        super().on_train_end()

    @override
    def on_exception(self, exception: BaseException) -> None:
        """If all ranks have stopped together after a signal, bring the last checkpoints up to date."""
        module = self.lightning_module
        stopped = isinstance(exception, SIGTERMException | KeyboardInterrupt)
        alone = self.world_size == 1 and isinstance(exception, SIGTERMException)
        can_save = alone or not self.interrupted
        if module is not None and self._saves_when_stopped and stopped and can_save:
            _private.save_last(module.trainer)
            self.store.sweep()
        super().on_exception(exception)


def mark_unfinished(checkpoint: State, module: LightningModule) -> None:
    """Note in a checkpoint how far the module's fit is, unless that has reached its end."""
    trainer = module.trainer
    max_epochs = trainer.max_epochs or 0
    # A limit of -1 means that there is none.
    has_all_steps = 0 <= trainer.max_steps <= trainer.global_step
    has_all_epochs = 0 <= max_epochs <= trainer.current_epoch + int(trainer.is_last_batch)
    if trainer.should_stop or has_all_steps or has_all_epochs or not _private.is_training(module):
        return
    if trainer.max_steps > 0:
        checkpoint[UNFINISHED] = f"step {trainer.global_step} of {trainer.max_steps}"
    elif max_epochs > 0:
        checkpoint[UNFINISHED] = f"epoch {trainer.current_epoch + 1} of {max_epochs}"
    else:
        checkpoint[UNFINISHED] = f"epoch {trainer.current_epoch + 1}"
