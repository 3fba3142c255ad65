"""Checkpoints of training with forward passes: an ordinary one with the log of all updates, or the log without weights."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Literal

from torch import Tensor

from lightning_dopt.checkpoints import whole_files
from lightning_dopt.checkpoints.resume import ExactResume, ordinary
from lightning_dopt.lightning import TrainerFn, rank_zero_warn
from lightning_dopt.strategies.base.collectives import Collectives
from lightning_dopt.strategies.zeroth_order.runtime import UpdateLog, ZerothOrder
from lightning_dopt.strategies.zeroth_order.runtime.updates import KEY

State = dict[str, Any]


class HasUpdates(Collectives):
    """A strategy that trains by a :class:`ZerothOrder`."""

    save: Literal["weights", "updates"]
    steps: ZerothOrder | None
    updates: UpdateLog


class ZerothOrderCheckpoints:
    """Saves and restores a run.

    The main file has the log and, with ``save="weights"``, the model as in any Lightning checkpoint. A small file for each rank has
    its random state and its position in the data.

    Args:
        strategy: The strategy; it calls these methods from its hooks with similar names.
    """

    def __init__(self, strategy: HasUpdates) -> None:
        self.strategy = strategy
        self.resume = ExactResume()
        self.measured: tuple[Tensor, int] | None = None
        """Losses and inputs of the batches since the last step, from a checkpoint between two steps."""
        self.ledger: State | None = None
        """The counts of bytes from a checkpoint, until training starts."""

    def save(self, checkpoint: State, path: Any, write: Callable[[State, Any], None], storage_options: Any) -> None:
        """Write a small file for each rank, then the main file.

        Args:
            checkpoint: Lightning's checkpoint.
            path: Path of the main file.
            write: Writes the main file on rank 0.
            storage_options: For ``CheckpointIO``.
        """
        s = self.strategy
        module = s.lightning_module
        assert module is not None
        if s.steps is None or "optimizer_states" not in checkpoint or s.interrupted:
            whole_files.finish(s.checkpoint_io)
            write(checkpoint, path)
            return
        own = {
            "resume": self.resume.save_state(module.trainer),
            "loops": checkpoint["loops"],
            "losses": s.steps.losses,
            "inputs": s.steps.inputs,
            "ledger": s.steps.world.ledger.state_dict(),
        }
        save = s.store.write(path, int(checkpoint["global_step"]), own, storage_options)
        s.updates.finish(module)
        checkpoint = ordinary(checkpoint)
        checkpoint[KEY] = {"ranks": save.tag, "world_size": s.world_size, "updates": s.updates.state_dict()}
        if s.save == "updates":
            checkpoint["state_dict"] = {}
        s.store.commit(save, lambda: write(checkpoint, save.path))

    def load(self, path: Any, read: Callable[[Any], State]) -> State:
        """Read the main file and, to resume training, add this rank's state. Collective when fitting.

        Args:
            path: Path of the main file.
            read: Reads a file.
        """
        s = self.strategy
        found = s.store.find(path, read, KEY, "ranks")
        main = s.store.whole(found)
        if KEY not in main:
            return main
        pointer = main[KEY]
        s.updates = UpdateLog.from_state(main)
        if s.lightning_module is None or s.lightning_module.trainer.state.fn != TrainerFn.FITTING:
            return main
        tag, size = str(pointer["ranks"]), int(pointer["world_size"])
        mine = s.store.read_own(found, tag)[0] if size == s.world_size else None
        if mine is None:
            rank_zero_warn(
                f"{path} was written by {size} ranks, this run has {s.world_size} or lacks their files: the weights are restored; "
                "random numbers and the position within the epoch start again"
            )
            return main
        self.measured = mine["losses"], mine["inputs"]
        self.ledger = mine.get("ledger")
        main["loops"] = mine["loops"]
        self.resume.load_state(mine["resume"], main)
        return main
