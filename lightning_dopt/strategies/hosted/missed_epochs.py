"""Take a Trainer through the epochs that the run has had without this machine."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning_dopt._utils.patch import wrap_once
from lightning_dopt.errors import Refusal
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import EarlyStopping, ProgressBar, rank_zero_warn
from lightning_dopt.strategies.base.schedules import out_of_order
from lightning_dopt.strategies.base.step_schedulers import schedulers_of
from lightning_dopt.strategies.hosted import _private_epochs as private
from lightning_dopt.strategies.hosted.decisions import Decisions
from lightning_dopt.strategies.machine.features.self_check import SelfCheck
from lightning_dopt.strategies.machine.features.whole_model import WholeModel
from lightning_dopt.strategies.machine.rounds import SiteRounds

START, END = "on_train_epoch_start", "on_train_epoch_end"


def pass_epochs(trainer: Any, until: int, rounds: SiteRounds) -> None:
    """Run the hooks and the schedulers of the epochs before ``until``, without batches or validations.

    Hooks may unfreeze layers or anneal a value. Callbacks that judge or show an epoch are left out.
    """
    for epoch in range(trainer.current_epoch, until):
        has_begun = private.is_within_epoch(trainer)
        if not has_begun:
            with lacking_batches(trainer, START, rounds):
                for owner in _owners(trainer):
                    private.call_hook(trainer, owner, START)
        if model := rounds.feature(WholeModel):
            model.within_missed_epoch(epoch)
        with lacking_batches(trainer, END, rounds), out_of_order(schedulers_of(trainer)):
            # Lightning steps these schedulers within the last batch.
            if not (has_begun and trainer.is_last_batch):
                trainer.fit_loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
            for owner in _owners(trainer):
                private.call_hook(trainer, owner, END)
        private.start_at_epoch(trainer, epoch + 1)


def lacking_batches(trainer: Any, name: str, rounds: SiteRounds) -> ExitStack:
    """Within the block, a failure of this hook does not end the machine. It may average over batches that were missed."""

    def call(owner: Any, hook: Callable[..., None], /, *args: Any, **kwargs: Any) -> None:
        try:
            hook(*args, **kwargs)
        except Exception as error:
            if isinstance(error, Refusal):
                raise
            cause = f"{type(owner).__name__}.{name} fails without the batches that this machine has missed"
            # Warnings may be switched off within the block.
            patches.callback(
                rank_zero_warn, f"{cause} ({type(error).__name__}: {first_line(error)}); its rest is left out"
            )
            if model := rounds.feature(WholeModel):
                model.unfreeze_as_run()
            if (check := rounds.feature(SelfCheck)) and not follows_run:
                check.failed_hook = f"{type(owner).__name__}.{name}"

    has_step_schedule = any(config.interval == "step" for config in trainer.lr_scheduler_configs)
    follows_run = has_step_schedule or Decisions(trainer).sets_learning_rates()
    patches = ExitStack()
    *callbacks, module = _owners(trainer)
    for callback in callbacks:
        if callable(getattr(callback, name)):
            patches.callback(wrap_once(callback, name, partial(call, callback)))
    # The module itself stays as it is, since a hook may pickle or copy it.
    private.wrap_module_hook(patches, module, name, partial(call, module))
    return patches


def _owners(trainer: Any) -> list[Any]:
    judges = (EarlyStopping, ProgressBar, *map(type, trainer.checkpoint_callbacks))
    return [*(callback for callback in trainer.callbacks if not isinstance(callback, judges)), trainer.lightning_module]
