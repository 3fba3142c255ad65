"""Take a Trainer through the epochs that the run has had without this machine."""

from __future__ import annotations

from typing import Any

from lightning_dopt.errors import Refusal, RefusalError
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import EarlyStopping, ProgressBar, rank_zero_warn
from lightning_dopt.sites.features.outcome.verdict import LOCKSTEP
from lightning_dopt.strategies.base.schedules import out_of_order
from lightning_dopt.strategies.base.step_schedulers import schedulers_of
from lightning_dopt.strategies.hosted import _private_epochs as private
from lightning_dopt.strategies.machine.features.whole_model import WholeModel


def pass_epochs(trainer: Any, until: int, model: WholeModel | None, has_ended: bool = False) -> None:
    """Run the hooks and the schedulers of the epochs before ``until``, without batches or validations.

    Hooks may unfreeze layers or anneal a value. Callbacks that judge or show an epoch are left out.

    Raises:
        ValueError: ``on_train_epoch_end`` fails without batches, and the rest of it could have changed the training.
            Once the run ``has_ended``, no step is left that it could change.
    """
    judges = (EarlyStopping, ProgressBar, *map(type, trainer.checkpoint_callbacks))
    owners = [callback for callback in trainer.callbacks if not isinstance(callback, judges)]
    owners.append(trainer.lightning_module)
    for epoch in range(trainer.current_epoch, until):
        has_begun = private.is_within_epoch(trainer)
        if not has_begun:
            for owner in owners:
                private.call_hook(trainer, owner, "on_train_epoch_start")
        if model is not None:
            model.within_missed_epoch(epoch)
        # Lightning steps these schedulers within the last batch.
        if not (has_begun and trainer.is_last_batch):
            with out_of_order(schedulers_of(trainer)):
                trainer.fit_loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
        for owner in owners:
            _end_epoch(trainer, owner, has_ended)
        private.start_at_epoch(trainer, epoch + 1)


def _end_epoch(trainer: Any, owner: Any, has_ended: bool) -> None:
    try:
        with out_of_order(schedulers_of(trainer)):
            private.call_hook(trainer, owner, "on_train_epoch_end")
    except Exception as error:  # such a hook often averages over the epoch's batches
        if isinstance(error, Refusal):
            raise
        failure = (
            f"{type(owner).__name__}.on_train_epoch_end failed for an epoch that this machine has missed "
            f"({type(error).__name__}: {first_line(error)}): let it handle an epoch without batches"
        )
        if not has_ended:
            raise RefusalError(f"{failure}, and start this machine again. Otherwise, {LOCKSTEP}") from error
        rank_zero_warn(f"{failure}. The run's model is complete")
