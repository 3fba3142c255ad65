"""Follows a Lightning fit under a launcher, and shares its validations and its best checkpoints."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import Any

from lightning_dopt.checkpoints.resumable_loader import unwrapped
from lightning_dopt.lightning import CombinedLoader, rank_zero_warn, sized_len
from lightning_dopt.sites.features.metrics.best import BestExchange
from lightning_dopt.sites.features.metrics.exchange import LAST_SILENCE, Merge, Merged, MetricExchange
from lightning_dopt.sites.features.metrics.roster import Profile, Roster
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt.strategies.base.losses import scalar
from lightning_dopt.strategies.machine.features.metrics import MetricSharing
from lightning_dopt.strategies.machine.features.self_check import SelfCheck
from lightning_dopt.strategies.sites.metrics import _private, monitors
from lightning_dopt.strategies.sites.metrics.best import BestCheckpoints
from lightning_dopt.strategies.sites.metrics.merging import MergedValidation
from lightning_dopt.strategies.sites.metrics.notices import Notices
from lightning_dopt.strategies.sites.metrics.sums import Sums


class SharedMetrics:
    """The metrics of a fit that has joined its run, on every rank. All methods but :meth:`close` are collective.

    Args:
        trainer: The Trainer.
        sharing: The feature of this machine's rounds.
    """

    # On rank 0 only:
    _roster: Roster
    _exchange: MetricExchange
    _best_exchange: BestExchange

    def __init__(self, trainer: Any, sharing: MetricSharing) -> None:
        self.trainer = trainer
        self.rounds = rounds = sharing.rounds
        self._sharing = sharing
        self._run = rounds.run
        self._leads = rounds.leader.leads
        self._best = BestCheckpoints(trainer)
        self._patches = ExitStack()
        self._validation: MergedValidation | None = None
        self._number = 0
        self._model = ""
        self._from_hooks: dict[int, Sums] = {}
        self._notices = Notices()
        self._data: str | None = None
        """The name of the validation data, once the other machines have been told."""
        self._datasets: int = self._run(self._start)
        """The number of datasets that the last validation has covered; 0 before the first."""
        # Lightning may load the validation data only for the first validation.
        if not trainer.enable_validation or (trainer.val_dataloaders is not None and _may_read_early(trainer)):
            self._announce()

    async def _start(self) -> int:
        self._sharing.open(first=lambda: self._best_exchange.withdraw())
        self._roster = self._sharing.roster
        self._exchange = self._sharing.exchange
        self._best_exchange = BestExchange(self._roster)
        return await self._roster.attempt(self._exchange.datasets_before(), LONGEST_WAIT) or 0

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        async def spawn() -> None:
            self._roster.tasks.spawn(work)

        self.rounds.leader.run_alone(spawn())

    def _announce(self) -> None:
        if self._data is not None:
            return
        loaders = self.rounds.loaders
        names = [loaders.names.of_loader(loader) for loader in _flattened(self.trainer.val_dataloaders)]
        self._data = loaders.names.joined(names, loaders.number) if names else ""
        if self._leads:
            self._in_background(self._roster.announce(Profile(self.rounds.site.options.name, self._data)))

    def publish_scores(self) -> None:
        """Tell the other machines of a new best checkpoint."""
        if self._leads and self._best.have_changed():
            candidates = self._best.candidates(self._roster.number, self._datasets)
            self._in_background(self._best_exchange.publish(candidates))

    # ------------------------------------------------------------------ a validation

    def begin_validation(self) -> None:
        """Merge the metrics of the validation that begins now, if the run has other machines."""
        self._announce()
        has_others, data_differ = self._run(self._begin)
        self._validation = MergedValidation(self.trainer, self._merge, data_differ, self._from_hooks)
        if has_others:
            self._validation.attach(self._patches)
        _private.after_validation(self._patches, self.trainer, self._end_validation)

    async def _begin(self) -> tuple[bool, bool]:
        rounds = self.rounds
        self._model = rounds.site.member.site
        if rounds.tensors.shown or rounds.has_last_model:
            self._model = rounds.site.mode.model_id
        # A validation of this machine alone, as after a time, gets the number that a shared one would have here.
        number = rounds.validation_number
        self._number = 2 * rounds.loop.step if number is None else number
        await self._exchange.begin(self._number, rounds.has_last_model, self._model, is_shared=number is not None)
        return bool(self._roster.others), self._exchange.data_differ

    def _merge(self, key: str, value: Any, merge: Merge) -> Merged:
        return self._run(lambda: self._exchange.merge(key, value, merge))

    def before_monitors(self) -> dict[str, float]:
        """Reset the best scores if this validation covers other data than the one before. Return its merged values."""
        validation = self._validation
        if validation is None:
            return {}
        before = self._datasets
        self._datasets = min((result["datasets"] for result in validation.results), default=1)
        is_comparable = before in (0, self._datasets)
        if not is_comparable and self._leads:
            self._best.before_reset = self._best.candidates(self._roster.number, before)
        if not is_comparable and monitors.reset_best_scores(self.trainer, validation.shared):
            rank_zero_warn(
                f"From step {self.trainer.global_step} on, validation covers {self._datasets} machines' data instead of "
                f"{before}, so checkpoints, early stopping and plateau schedulers forget their best scores; saved files stay"
            )
        # A callback may have swapped in weights of its own, which only the values show.
        is_foreign = not validation.data_differ and validation.changed(tolerance=0.0)
        if is_foreign or self._is_borrowed(validation):
            scores = (scalar(self.trainer.callback_metrics.get(saver.monitor)) for saver in self._best.savers.values())
            self._best.borrowed.update(score for score in scores if score is not None)
        return validation.values

    def _is_borrowed(self, validation: MergedValidation) -> bool:
        """Return whether a machine with other weights has fixed the result."""
        return any(result["model"] != self._model for result in validation.results)

    def _end_validation(self) -> None:
        self._patches.close()
        validation, self._validation = self._validation, None
        if (check := self.rounds.feature(SelfCheck)) is not None:
            loaders = _flattened(self.trainer.val_dataloaders)
            size = sum(sized_len(getattr(loader, "dataset", None)) or 0 for loader in loaders)
            check.after_validation(self._data or "", size)
        if validation is None or not self._leads:
            return
        if validation.data_differ:
            self._from_hooks[self._number] = validation.from_hooks
        self.rounds.leader.run_alone(self._end())
        self._notices.after_validation(validation, self.rounds.has_last_model)
        if not validation.data_differ and not self._is_borrowed(validation):
            self._notices.name_unequal(validation.changed(tolerance=0.01))

    async def _end(self) -> None:
        self._exchange.end(self._datasets)

    # ------------------------------------------------------------------ end

    def finish(self) -> None:
        """Agree on the best checkpoints, if this machine has reached the end of the run."""
        self.publish_scores()
        if not self._run(self._has_others):
            return
        self._notices.after_training(self.trainer)
        if not self._best.savers:
            return
        self.trainer.strategy.store.wait()
        for key, (path, score) in self._run(self._agree_on_best).items():
            self._best.adopt(key, path, score)

    async def _has_others(self) -> bool:
        await self._roster.attempt(self._exchange.flush(), LONGEST_WAIT)
        await self._roster.attempt(self._roster.look(), LONGEST_WAIT)
        return bool(self._roster.others)

    async def _agree_on_best(self) -> dict[str, tuple[str, float]]:
        adopted = None
        # A machine that leaves before the end has no number for its last validation.
        if self.rounds.validation_number is not None:
            step = self.rounds.site.head.step
            claim = await asyncio.to_thread(self._best.claim, self._roster.number, self._datasets, step)
            adopted = await self._roster.attempt(self._best.agree(self._best_exchange, claim), math.inf, LAST_SILENCE)
        if adopted is None:
            self._roster.client.warn(
                "ends without the other machines, so best_model_path is the best of its own checkpoints"
            )
        return adopted or {}

    def close(self) -> None:
        """Remove all patches, and tell the other machines not to wait for this one."""
        self._patches.close()
        self._sharing.leave()


def _flattened(loaders: Any) -> list[Any]:
    if loaders is None:
        return []
    return list(map(unwrapped, CombinedLoader(loaders).flattened))


def _may_read_early(trainer: Any) -> bool:
    """Return whether validation samples may be read before training. Its workers would inherit a file that is opened here."""
    reads_here = any(not getattr(loader, "num_workers", 0) for loader in _flattened(trainer.val_dataloaders))
    forks = any(getattr(loader, "num_workers", 0) for loader in _flattened(trainer.train_dataloader))
    return not (reads_here and forks)
