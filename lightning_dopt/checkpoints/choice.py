"""The steps in which ranks choose the checkpoint to load. :mod:`.last` searches the disks for them."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from lightning_dopt.checkpoints import last, whole_files
from lightning_dopt.checkpoints.disks import Disks
from lightning_dopt.checkpoints.rank_store import RankStore
from lightning_dopt.comm import hosting
from lightning_dopt.lightning import TrainerFn


class CheckpointChoice:
    """Lets all ranks load the same checkpoint, although Lightning chooses one on each rank alone.

    At the start of ``fit`` or ``validate``, the methods are called in the order in which they stand here.

    Args:
        store: The store that will load the checkpoint.
    """

    def __init__(self, store: RankStore) -> None:
        self._store = store
        self._wanted: Any = None
        self.offer: Callable[[Any, Any, Any], Any] | None = None
        """Has the last word in the next choice. It gets the Trainer, the user's ``ckpt_path``, and the path for that."""
        self._own_folders: list[str] | None = None

    def propose(self, trainer: Any, wanted: Any) -> Any:
        """Return the value that Lightning takes for ``ckpt_path``. The ranks are not connected yet."""
        self._wanted = wanted
        if wanted == "last":
            return last.unknown_to_lightning(trainer) or wanted
        if wanted == "hpc" and self._store.ranks.global_rank != 0 and trainer.state.fn == TrainerFn.FITTING:
            # Only the first node is sure to have the file.
            return None
        return wanted

    def note_folders(self, trainer: Any) -> None:
        """Note the folders of this rank's callbacks, before their ``setup`` replaces them with those of rank 0."""
        self._own_folders = last.folders(trainer)

    def agree(self, trainer: Any, path: Any) -> Any:
        """Return the path that this rank loads from, given the one that Lightning has chosen here. Collective."""
        wanted, self._wanted = self._wanted, None
        offer, self.offer = self.offer, None
        folders, self._own_folders = self._own_folders, None
        store = self._store
        disks = Disks(store.ranks, together=store.ranks.world_size > 1)
        # No folders are noted when a tuner loads in the middle of a fit.
        if folders is not None:
            self._prepare_folders(disks, trainer, folders)
        path = last.agree(disks, store.paths, path, trainer, wanted == "last")
        if offer is not None:
            path = offer(trainer, wanted, path)
        hosting.current().refuse_path(path)
        store.all_load = bool(path)
        return path

    def _prepare_folders(self, disks: Disks, trainer: Any, folders: list[str]) -> None:
        """Pair this machine's folders with those of rank 0, and check that a fit can write to them. Collective."""
        ranks = self._store.ranks
        if getattr(ranks, "num_nodes", 1) > 1:
            if ranks.global_rank == 0:
                # A callback may have chosen another folder in its setup.
                folders = last.folders(trainer)
            self._store.paths.agree(disks, folders)
        will_save = trainer.state.fn == TrainerFn.FITTING and not trainer.fast_dev_run
        # A custom plugin may write elsewhere.
        if will_save and whole_files.keeps_everything(ranks.checkpoint_io):
            last.try_writes(disks, self._store.paths, trainer)
