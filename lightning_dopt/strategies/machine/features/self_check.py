"""Observe what a machine of a hosted run trains on and ends with, for :mod:`lightning_dopt.sites.features.outcome`.

A finding turns away a newcomer before its first sync, and later findings are warnings. Two faults may show only in training,
and end the machine that has brought them even then: a leak of validation samples, and other learning rates after a failed hook.
"""

from __future__ import annotations

import math
import os
from collections import deque
from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from statistics import fmean
from typing import TYPE_CHECKING, Any, TypeVar

import torch
from torch import Tensor
from typing_extensions import override

from lightning_dopt.engine.equal import digests
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_warn
from lightning_dopt.processes import launcher
from lightning_dopt.sites.features.outcome.exchange import CheckExchange
from lightning_dopt.sites.features.outcome.observations import OF_THE_RUN, SHARED_SAMPLES, EpochRead, Split
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.machine.batches import BatchSums
from lightning_dopt.strategies.machine.datasets import keyed_hash
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.loaders import TrainingData
from lightning_dopt.strategies.machine.rates import EpochRates, plain_rates
from lightning_dopt.strategies.machine.samples import TRAINED, VALIDATED
from lightning_dopt.strategies.machine.tensors import is_plain, whole
from lightning_dopt_command.store.calendar import Calendar

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds

T = TypeVar("T")
CHOSEN = 128
"""The number of samples that stand for an epoch."""
OBSERVED_PASSES = 2.0
"""Passes over its data after which a machine has seen nearly all samples, and hashes no more."""
KEPT_EPOCHS, KEPT_SPLITS = 256, 64
LOSSES = 8
"""The number of batches over which the first and the last loss are averaged."""


def _lowest(parts: Iterable[Tensor], count: int) -> Tensor:
    distinct: Tensor = torch.unique(torch.cat([torch.zeros(0, dtype=torch.int64, device="cpu"), *parts]))
    return distinct[:count].clone()


def _last(by_epoch: Mapping[int, T], count: int) -> dict[int, T]:
    return dict(list(by_epoch.items())[-count:])


def _allows_changes() -> bool:
    return bool(os.environ.get(launcher.ALLOW_CHANGES))


def find(rounds: SiteRounds, kind: str, line: str) -> None:
    """Warn all machines of something that makes the run's result doubtful, and note if this one would spoil it. In any thread."""
    check = rounds.feature(SelfCheck)
    if check is None:
        rank_zero_warn(line)
    elif check.exchange is not None:
        check.exchange.found.setdefault(kind, line)
        # A gather covers one machine with or without a newcomer, so turning that away would mend nothing.
        if kind == "schedule":
            check.fault = line


class SelfCheck(Feature):
    """The observer on one rank. No method waits for a device or for the store, except :meth:`after_last_hooks`."""

    exchange: CheckExchange | None = None
    """On rank 0 only."""
    fault = ""
    """Why the run would train something else than its script means, once this machine takes part."""
    failed_hook = ""
    """A hook whose rest was left out. It may have changed the learning rates."""
    at_site: EpochRates
    is_newcomer = False
    """Whether this machine comes after another one, and has never sent a change. The same on all ranks."""

    def __init__(self, rounds: SiteRounds, saved: Mapping[str, Any]) -> None:
        super().__init__(rounds, saved)
        self._leader = rounds.leader
        self._samples = rounds.samples
        self._samples.training.switch(True)
        self._has_first_samples = False
        self._of_the_run: dict[str, str] = {}
        self._validated: frozenset[int] = frozenset()
        self._highest_rate = self._last_rate = 0.0
        self._first_losses: list[float] = []
        self._last_losses: deque[float] = deque(maxlen=LOSSES)
        self._has_seen_start = False
        self._came_new = False
        self._other_rates = ""
        """The line that turns away a newcomer with other learning rates than the run."""
        self.at_site = EpochRates()
        if rounds.leader.leads:
            self.exchange = CheckExchange(rounds.entry, _allows_changes())

    @override
    def joined(self) -> None:
        self._has_seen_start = self.rounds.loop.step == 0
        if self.exchange is not None:
            self._report(data=self.rounds.loaders.name, since=self.rounds.site.step)
            self._leader.run_alone(self.exchange.start(self._is_first()))
        self.is_newcomer = bool(self._leader.tell(self._leader.leads and self._comes_new())[0])
        self._came_new = self.is_newcomer

    @property
    def _calendar(self) -> Calendar | None:
        site = self.rounds.site
        return site.head.calendar or site.member.calendar_after(site.head)

    def _is_first(self) -> bool:
        member = self.rounds.site.member
        return member.hosts or (self._calendar is not None and member.number == self._calendar.first)

    def _comes_new(self) -> bool:
        """Ask the calendar, which remembers a machine across restarts. One that has only begun the run has sent nothing yet."""
        if self._calendar is None or self._is_first():
            return False
        member = self.rounds.site.member
        own = self._calendar.readers.get(member.number)
        return own is None or own.seen <= member.start

    def _observe(self, **values: Any) -> None:
        assert self.exchange is not None
        self.exchange.own = replace(self.exchange.own, **values)

    def _report(self, **values: Any) -> None:
        assert self.exchange is not None
        self._observe(report=replace(self.exchange.own.report, **values))

    @override
    def before_sync(self) -> None:
        """Turn away a newcomer with a fault, before its steps reach the run."""
        if self.failed_hook and self.exchange is not None:
            self._compare_rates()
        if self.is_newcomer:
            self.is_newcomer = False
            self.rounds.run(self._admit)

    def _compare_rates(self) -> None:
        # A further newcomer would take these rates for the run's.
        self.at_site.is_told = not self._came_new
        differ_at_once = self.is_newcomer and self.at_site.differ_at_first_sync(self.rounds.loop.optimizers)
        if not (differ_at_once or self.at_site.differ()):
            return
        line = (
            f"machine {self.rounds.options.name} has other learning rates than the run, since {self.failed_hook} fails "
            "for the epochs that it has missed; let that hook handle an epoch without batches"
        )
        find(self.rounds, "schedule", line)
        if self._came_new and not _allows_changes():
            self._other_rates = line

    async def _admit(self) -> None:
        self.follow("" if _allows_changes() else self.fault)

    @override
    def for_ranks(self) -> str:
        """Return why this machine must not continue, unless the user has allowed it."""
        assert self.exchange is not None
        return "" if self.rounds.site.ended else self.exchange.leak or self._other_rates

    @override
    def follow(self, data: str) -> None:
        if data:
            raise RefusalError(f"{data}. To join all the same, add --allow_changes before the --")

    # ------------------------------------------------------------------ samples

    def add_training_batch(self, batch: Any, passes: float, epoch: int) -> None:
        """Note a batch after so many passes of this start. ``epoch`` is 0 unless machines divide the epochs."""
        if passes >= OBSERVED_PASSES:
            self._samples.training.switch(False)
        if self._has_first_samples or self.exchange is None:
            return
        if (first := self._samples.first_samples(batch, epoch)) is not None:
            self._has_first_samples = True
            self._report(first_samples=first)

    def after_validation(self) -> None:
        """Note the end of a validation. Collective."""
        if self._samples.validation_is_new:
            taken = self._leader.gather(self._samples.take_validation())
            self._validated = frozenset(_lowest(taken, VALIDATED).tolist())
        self.collect_samples()
        if self.exchange is not None:
            self._report(validation=self._validated, validated_in=self._epoch_of_loaders)
            self._observe(has_validated=True)  # last, since another thread judges

    def collect_samples(self) -> None:
        """Let the verdict follow the samples that all ranks have trained on. Collective."""
        new = _lowest(self._leader.gather(self._samples.training.take(TRAINED)), TRAINED)
        if self.exchange is None:
            return
        trained, splits = self.exchange.own.trained, self.exchange.own.splits
        if len(new):
            lowest = sorted(trained.union(new.tolist()))[:TRAINED]
            trained = frozenset(lowest)
            self._report(training=frozenset(lowest[:SHARED_SAMPLES]))
        # Before its first validation, all validation samples would seem foreign to this machine.
        awaits_validation = self._samples.validates and self._samples.validation_is_new
        if (epoch := self._epoch_of_loaders) >= 0 and not awaits_validation:
            splits = _last({**splits, epoch: Split(self._validated, trained)}, KEPT_SPLITS)
        self._observe(trained=trained, splits=splits, validates=self._samples.validates)

    @property
    def _epoch_of_loaders(self) -> int:
        """See :attr:`Report.validated_in`."""
        loop = self.rounds.loop
        return loop.trainer.current_epoch if isinstance(loop, TrainerLoop) and self._samples.reloads else -1

    # ------------------------------------------------------------------ epochs

    def after_epoch(self, epoch: int, data: TrainingData, batches: int, readers: Collection[int]) -> None:
        """Note that this machine has read so many batches of a loader in an epoch, from its start to its end. Collective.

        Args:
            epoch: The epoch.
            data: The loader.
            batches: This rank's batches.
            readers: The numbers of the machines that have divided the epoch.
        """
        if data.order is None or self._samples.is_private:
            return
        planned = _lowest([_scattered(data.order.samples_of_pass())], CHOSEN)
        # A further pass follows a whole one.
        count = None if data.order.passes_before else batches * data.keys_per_batch
        read = _lowest([_scattered(data.order.samples_of_pass(count))], CHOSEN)
        chosen = frozenset(_lowest(self._leader.gather(planned), CHOSEN).tolist())
        of_ranks = chosen.intersection(_lowest(self._leader.gather(read), CHOSEN).tolist())
        if self.exchange is None or not chosen:
            return
        epochs = _last(
            {**self.exchange.own.epochs, epoch: EpochRead(chosen, of_ranks, frozenset(readers))}, KEPT_EPOCHS
        )
        self._observe(epochs=epochs)
        self._report(read={number: part.read for number, part in epochs.items()}, training_name=data.name or "")

    # ------------------------------------------------------------------ losses, the learning rate and the end

    @override
    def trained(self, count: float, sums: BatchSums) -> None:
        """Note the loss. The sync has already waited for the device."""
        loss = sums.mean_loss()
        if self._has_seen_start and math.isfinite(loss):
            losses = self._first_losses if len(self._first_losses) < LOSSES else self._last_losses
            losses.extend([loss] * sums.losses)

    @override
    def before_step(self) -> None:
        """Note the learning rates."""
        loop = self.rounds.loop
        self._last_rate = max(plain_rates(loop.optimizers[:1]), default=0.0)
        self._highest_rate = max(self._highest_rate, self._last_rate)
        if isinstance(loop, TrainerLoop):
            self.at_site.note(loop.trainer.current_epoch, loop.step, loop.optimizers)

    @override
    def finished(self) -> None:
        """Note the run's last weights. Collective."""
        tensors = self.rounds.tensors
        entries = tensors.named.state(self.rounds.loop.module)
        parameters = tensors.named_parameters()
        # By identity, since a tied weight has further names in the state dict.
        trained = {id(parameters[name]) for name in tensors.parameters}
        for name, value in entries.items():
            if name in tensors.parameters or id(value) in trained:
                self._of_the_run[name] = described(value, self.rounds.key)

    @override
    def after_last_hooks(self, all_have_written: bool) -> None:
        """Compare the module with those of the other machines, and print the closing line. Collective."""
        self.collect_samples()
        entries = self.rounds.tensors.named.state(self.rounds.loop.module)
        state = {name: described(value, self.rounds.key) for name, value in entries.items()}
        # Other processors and compilers round the outer steps differently. The records have already compared these values.
        for name, text in self._of_the_run.items():
            if text and state.get(name) == text:
                state[name] = text + OF_THE_RUN

        async def compare() -> str:
            assert self.exchange is not None
            head = self.rounds.site.head
            awaited = set()
            standing = self.rounds.site.standing
            self._report(dropped=standing.missed + bool(standing.dropped_alone))
            self._observe(skipped=self.rounds.site.skipped)
            if self._highest_rate:
                self._observe(learning_rate=self._last_rate / self._highest_rate)
            # A machine that leaves early has said that its model is not the run's last.
            if head.last:
                self._report(record=head.digest, state={name: text for name, text in state.items() if text})
                if len(self._last_losses) == LOSSES:
                    self._report(first_loss=fmean(self._first_losses), last_loss=fmean(self._last_losses))
                awaited = {offer.number for offer in head.on_time.values()} - {self.rounds.site.member.number}
            await self.exchange.finish(awaited)
            return self.exchange.leak

        self.follow(self.rounds.run(compare))

    @override
    def close(self, was_interrupted: bool) -> None:
        if self.exchange is not None:
            self._leader.run_alone(self.exchange.close())


def _scattered(keys: Tensor) -> Tensor:
    """Map keys to numbers of which the lowest are spread over the data set."""
    return keys * 2_654_435_761 % 2**32


def described(value: Any, key: str) -> str:
    """Return the type and a hash of an entry of a state dict; nothing for an object without a text that machines share."""
    if isinstance(value, Tensor) and (is_plain(value) or not value.numel()):
        content = digests([whole(value)]) if value.numel() else None
        return f"{str(value.dtype).removeprefix('torch.')}:{keyed_hash(key, (tuple(value.shape), content))}"
    if isinstance(value, int | float | str):
        return f"plain:{keyed_hash(key, value)}"
    return ""
