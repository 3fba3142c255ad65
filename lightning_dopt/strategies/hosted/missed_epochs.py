"""Take a Trainer through the epochs that the run has had without this machine."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

from lightning_dopt._utils.patch import wrap
from lightning_dopt.errors import Refusal
from lightning_dopt.files.text import first_line
from lightning_dopt.lightning import EarlyStopping, ProgressBar, rank_zero_warn
from lightning_dopt.sites.joining import polled
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt.strategies.base.schedules import out_of_order
from lightning_dopt.strategies.base.step_schedulers import schedulers_of
from lightning_dopt.strategies.hosted import _private_epochs as private
from lightning_dopt.strategies.machine.features.self_check import SelfCheck, find
from lightning_dopt.strategies.machine.features.whole_model import WholeModel
from lightning_dopt.strategies.machine.rates import scheduled_share
from lightning_dopt.strategies.machine.rounds import SiteRounds
from lightning_dopt_command.store.log import read_record

START, END = "on_train_epoch_start", "on_train_epoch_end"
_ROUNDING = 1.01
"""Offers have three digits of a learning rate."""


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

    def call(hook: Callable[..., None], owner: Any, *args: Any) -> None:
        try:
            hook(owner, *args)
        except Exception as error:
            if isinstance(error, Refusal):
                raise
            cause = f"{type(owner).__name__}.{name} fails without the batches that this machine has missed"
            # Warnings may be switched off within the block.
            patches.callback(
                rank_zero_warn, f"{cause} ({type(error).__name__}: {first_line(error)}); its rest is left out"
            )
            if (model := rounds.feature(WholeModel)) and (check := rounds.feature(SelfCheck)):
                model.unfreeze_as_run()
                check.after_next_step = partial(_compare, trainer, model, cause, scheduled_share(trainer.optimizers))

    patches = ExitStack()
    # The classes are patched, since a hook may pickle or copy the module.
    for kind in dict.fromkeys(map(type, _owners(trainer))):
        wrap(patches, kind, name, call)
    return patches


async def _compare(trainer: Any, model: WholeModel, cause: str, rate: float) -> None:
    """Find what a hook has left undone, by a round of the present epoch. ``rate`` is this machine's from before its step."""
    rounds = model.rounds
    site = rounds.site
    held = model.held()
    anchored = rounds.tensors.parameters.keys()
    lacks_weights = not held.issuperset(anchored - rounds.tensors.first_trained)
    may_unfreeze = not held.issubset(anchored)

    record = site.head
    if record.calendar is None:
        return
    start, end = (record.calendar.forecast.step_at(trainer.current_epoch + epochs) for epochs in (0, 1))
    # The offers at the end of an epoch were made before its hooks, so only the next round shows their effect.
    if record.reached <= start:
        following = polled(site.client, partial(read_record, site.client, site.history.round.step), "a round", math.inf)
        with suppress(asyncio.TimeoutError):
            found = await asyncio.wait_for(following, LONGEST_WAIT + site.pace.timing().round)
            record = found or record
            lacks_weights |= bool(record.added) and not may_unfreeze

    advice = f"since {cause}; let that hook handle an epoch without batches"
    if lacks_weights:
        find(rounds, "hook", f"no optimizer of this machine has the weights that the run has unfrozen, {advice}")
    # Lightning steps its schedulers within the last batch of an epoch.
    is_of_epoch = start < record.reached < end + (not trainer.lr_scheduler_configs)
    if is_of_epoch and _moves_only_by_epoch(trainer) and rate == scheduled_share(trainer.optimizers):
        rates = [offer.rate for offer in record.counted if offer.step == record.step] or [rate]
        # Frozen weights count with a rate of 0, and the run may be about to add some.
        if rate > _ROUNDING * max(rates) or (rate < min(rates) / _ROUNDING and not may_unfreeze):
            find(rounds, "hook", f"this machine has another learning rate than the run, {advice}")


def _moves_only_by_epoch(trainer: Any) -> bool:
    """Return whether no scheduler moves within an epoch, or takes the run's state from :mod:`.decisions`."""
    is_automatic = trainer.lightning_module.automatic_optimization
    configs = trainer.lr_scheduler_configs
    return all(is_automatic and config.interval == "epoch" and not config.reduce_on_plateau for config in configs)


def _owners(trainer: Any) -> list[Any]:
    judges = (EarlyStopping, ProgressBar, *map(type, trainer.checkpoint_callbacks))
    return [*(callback for callback in trainer.callbacks if not isinstance(callback, judges)), trainer.lightning_module]
