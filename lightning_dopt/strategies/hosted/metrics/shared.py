"""Follows a Lightning fit under a launcher, and shares its validations and its best checkpoints."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Coroutine
from contextlib import ExitStack
from typing import Any

from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.sites.features.metrics.exchange import LAST_SILENCE, Merge, Merged, Others
from lightning_dopt.sites.features.metrics.roster import ENDING, Profile
from lightning_dopt.sites.joining import polled
from lightning_dopt.sites.patience import LONGEST_WAIT
from lightning_dopt.strategies.hosted.metrics import _private, merging
from lightning_dopt.strategies.hosted.metrics.best import NO_BEST, Adopted, BestCheckpoints
from lightning_dopt.strategies.hosted.metrics.merging import MergedValidation, flattened
from lightning_dopt.strategies.hosted.metrics.monitors import monitored
from lightning_dopt.strategies.machine.features.metrics import MetricSharing
from lightning_dopt.strategies.machine.features.self_check import SelfCheck


class SharedMetrics:
    """The metrics of a fit that has joined its run, on every rank. All methods but :meth:`close` are collective.

    Args:
        trainer: The Trainer.
        sharing: The feature of this machine's rounds.
    """

    def __init__(self, trainer: Any, sharing: MetricSharing) -> None:
        self.trainer = trainer
        self.rounds = rounds = sharing.rounds
        self._sharing = sharing
        self._run = rounds.run
        self._leads = rounds.leader.leads
        self._best = BestCheckpoints(trainer)
        self._patches = ExitStack()
        self._validation: MergedValidation | None = None
        self._validations = rounds.validations
        self._data: str | None = None
        """The name of the validation data, once the other machines have been told."""
        self._abstains = False
        """Whether this machine's scores cannot be compared with those of the first machine."""
        self._validations.datasets = self._run(sharing.open)
        # Lightning may load the validation data only for the first validation.
        if not trainer.enable_validation or (trainer.val_dataloaders is not None and _may_read_early(trainer)):
            self._announce()

    def refuse_early(self, metric: str) -> None:
        """Turn away a newcomer with a metric that must stay on it, if it is known already that the data differ."""

        check = self.rounds.feature(SelfCheck)
        if self._data is not None and check is not None and check.is_newcomer and self._run(self._differs):
            raise RefusalError(merging.STAYS.format(metric))

    async def _differs(self) -> str | None:
        roster = self._sharing.roster

        async def look() -> str | None:
            await roster.look()
            return roster.differs() if {0, roster.number} <= roster.profiles.keys() else None

        return await roster.attempt(polled(roster.client, look, "the first machine", LONGEST_WAIT), LONGEST_WAIT)

    def _in_background(self, work: Coroutine[Any, Any, None]) -> None:
        async def spawn() -> None:
            self._sharing.roster.tasks.spawn(work)

        self.rounds.leader.run_alone(spawn())

    def _announce(self) -> None:
        if self._data is not None:
            return
        loaders = self.rounds.loaders
        names = [loaders.names.of_loader(loader) for loader in flattened(self.trainer.val_dataloaders)]
        self._data = loaders.names.joined(names, loaders.number) if names else ""
        if self._leads:
            self._in_background(self._sharing.roster.announce(Profile(self.rounds.site.options.name, self._data)))

    def publish_scores(self) -> None:
        """Tell the other machines of a new best checkpoint, if it has the shared model."""
        if self._leads and self._best.have_changed() and self._validations.is_shared:
            candidates = self._best.candidates(self._sharing.roster.number, self._validations.datasets)
            self._in_background(self._sharing.best.publish(candidates))

    # ------------------------------------------------------------------ a validation

    def begin_validation(self) -> None:
        """Merge the metrics of the validation that begins now, if the run has other machines."""
        self._announce()
        others = self._run(self._begin)
        self._validation = MergedValidation(self.trainer, self._merge, others)
        if others["exist"] and not self._abstains:
            self._validation.attach(self._patches)
        _private.after_validation(self._patches, self.trainer, self._end_validation)

    def refuse_own_weights(self) -> None:
        """Leave the best checkpoint to the earlier machine, if that has other validation data and cannot score these weights."""
        machine = self._validation and self._validation.others["first"]
        names = {str(saver.monitor) for saver in self._best.savers.values()}
        if machine and not self._abstains and names - _private.logged_in_training(self.trainer, names):
            self._abstains = True
            # Otherwise the last validation, in which all have the same average, would outrank the earlier ones.
            if self._leads:
                self._in_background(self._sharing.roster.announce(Profile(self.rounds.site.options.name, "")))
            rank_zero_warn(
                f"The best checkpoint is chosen on the validation data of machine {machine} alone, since each machine "
                "validates weights of its own, such as a moving average; give all machines the same validation data"
            )

    async def _begin(self) -> Others:
        number = self.rounds.validation_number
        if number is None:
            # A validation of this machine alone, as after a time, gets the number that a shared one would have here.
            return await self._sharing.exchange.begin(2 * self.rounds.loop.step, until=-1, decides=False)
        return await self._sharing.exchange.begin(number, ENDING if self.rounds.has_last_model else number)

    def _merge(self, label: str, value: Any, merge: Merge) -> Merged:
        return self._run(lambda: self._sharing.exchange.merge(label, self._validations.model, value, merge))

    def before_monitors(self) -> dict[str, float]:
        """Let the monitors compare this validation only with those of the same data. Return its merged values."""
        validation = self._validation
        if validation is None:
            return {}
        for name in monitored(self.trainer) & validation.shared.keys():
            self._best.on_own_data[float(self.trainer.callback_metrics[name])] = validation.shared[name]
        before = self._validations.datasets
        now = self._validations.datasets = validation.datasets
        if before not in (0, now):
            self._best.kept.switch(self.trainer, validation.shared, before, now)
            rank_zero_warn(
                f"Validation now covers {now} machines' data instead of {before}; checkpoints, early stopping and plateau "
                "schedulers compare only scores on the same data"
            )
        return validation.values

    def _end_validation(self) -> None:
        self._patches.close()
        validation, self._validation = self._validation, None
        if (check := self.rounds.feature(SelfCheck)) is not None:
            check.after_validation()
        if validation is None or not self._leads:
            return
        self.rounds.leader.run_alone(self._end())
        validation.explain()

    async def _end(self) -> None:
        self._sharing.exchange.end(self._validations.datasets)

    # ------------------------------------------------------------------ end

    def finish(self) -> None:
        """Agree on the best checkpoints."""
        self.publish_scores()
        names = _private.logged_in_training(self.trainer, monitored(self.trainer))
        local = sorted(name for name in names if not name.startswith(merging.OF_THE_MACHINE))
        if self._run(self._sharing.has_others) and local:
            merging.say_once(f"These training metrics cover this machine only: {', '.join(local)}")
        if self._best.savers:
            self.trainer.strategy.store.wait()
            for key, (path, score) in self._run(self._agree_on_best).items():
                self._best.adopt(key, path, score)

    async def _agree_on_best(self) -> dict[str, Adopted]:
        roster = self._sharing.roster
        step = self.rounds.site.head.step
        claim = await asyncio.to_thread(self._best.claim, roster.number, self._validations.datasets, step)
        if self._abstains:
            claim["candidates"] = dict.fromkeys(claim["candidates"])
        # A machine that leaves before the end has no number for its last validation.
        work = self._best.agree(self._sharing.best, claim, has_ended=self.rounds.validation_number is not None)
        adopted = await roster.attempt(work, math.inf, LAST_SILENCE)
        if adopted is not None or not roster.others:
            return adopted or {}
        own = ", ".join(candidate["path"] for candidate in filter(None, claim["candidates"].values()))
        roster.client.warn(
            f"cannot ask the other machines for their best checkpoint, so best_model_path is empty; its own is {own}"
        )
        return dict.fromkeys(claim["candidates"], NO_BEST)

    def close(self, may_test: bool) -> None:
        """Remove all patches, and tell the other machines not to wait for this one."""
        self._patches.close()
        self._sharing.leave(may_test)


def _may_read_early(trainer: Any) -> bool:
    """Return whether validation samples may be read before training. Its workers would inherit a file that is opened here."""
    reads_here = any(not getattr(loader, "num_workers", 0) for loader in flattened(trainer.val_dataloaders))
    forks = any(getattr(loader, "num_workers", 0) for loader in flattened(trainer.train_dataloader))
    return not (reads_here and forks)
