"""Save a run that ends early: on all ranks after SIGTERM, or on one rank after the loss of other machines."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from lightning_dopt.checkpoints import rank_store, tensors
from lightning_dopt.comm import SyncError
from lightning_dopt.comm.reminder import say
from lightning_dopt.lightning._private import is_lost_connection
from lightning_dopt.loops.saving import INTERRUPTED, State
from lightning_dopt.loops.state import RunState
from lightning_dopt.processes import failure, rendezvous
from lightning_dopt.processes.stop_signal import tell_stop

AT_SIGNAL = "sigterm.ckpt"
"""The name of the checkpoint after SIGTERM, if the loop has not said where it resumes from. It lies next to the last one."""


class EarlySaves:
    """Sets and calls ``run.save_at_signal`` and ``run.save_alone``.

    Args:
        run: The run of this rank.
    """

    def __init__(self, run: RunState) -> None:
        self._run = run
        self._default_at_signal: Callable[[], Any] | None = None

    def use_path(self, path: Any, save: Callable[[Any], None]) -> None:
        """Save at this path after SIGTERM."""
        self._run.save_at_signal = partial(_save_at, path, save)

    def use_folder(self, folder: str, save: Callable[[str], None], state: Callable[[], State]) -> None:
        """Save in this folder. The other arguments are those of :meth:`Run.save_beside`."""
        run = self._run

        def save_alone(name: str) -> str:
            file = os.path.join(folder, f"{name}.ckpt")
            run.checkpoint_io.save_checkpoint(tensors.separated({**state(), INTERRUPTED: run.step}), file)
            return file

        self._default_at_signal = partial(_save_at, os.path.join(folder, AT_SIGNAL), save)
        run.save_alone = save_alone

    def skip_at_signal(self) -> None:
        """Save nothing after SIGTERM."""
        self._run.save_at_signal = None
        self._default_at_signal = None

    def after_signal(self, askers: list[int]) -> None:
        """Save the run, and tell each machine where, and which ranks got the signal. Collective."""
        run = self._run
        save = run.save_at_signal or self._default_at_signal
        outcome = "there is no checkpoint; run.resume(path) before the loop says where to save"
        if save is not None:
            outcome = f"it is saved as {save()}"
        if _is_first_of_machine():
            tell_stop(run.step, askers, outcome)

    def after_error(self, error: BaseException) -> None:
        """If other machines are lost, save the first replica of this one, under a name that replaces no complete checkpoint."""
        run = self._run
        has_lost_ranks = isinstance(error, SyncError) or is_lost_connection(error)
        if not (has_lost_ranks and rendezvous.apart(run.world_size)):
            return
        if run.save_alone is None or not run.link.has_fixed_ranks or failure.may_spoil_weights(run.plan):
            return
        if not _is_first_of_machine():
            return
        with rank_store.warns_on_error("this replica cannot be saved"), run.replica.mean.own():
            path = run.save_alone(f"interrupted-rank{run.global_rank}")
            if path:
                say(f"[rank {run.global_rank}] has saved its replica of step {run.step} as {path}")


def _save_at(path: Any, save: Callable[[Any], None]) -> Any:
    save(path)
    return path


def _is_first_of_machine() -> bool:
    return os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID", "0")) == "0"
