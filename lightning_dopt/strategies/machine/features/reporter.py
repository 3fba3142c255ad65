"""Writes the readings of a site into its store, in the background. No step and no round waits for them."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections import deque
from collections.abc import Callable, Mapping
from dataclasses import replace
from itertools import count
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist
from typing_extensions import override

from lightning_dopt.comm.ledger import all_reduce_bytes
from lightning_dopt.processes import launcher
from lightning_dopt.sites.features.outcome.verdict import Verdict
from lightning_dopt.sites.site import Site
from lightning_dopt.strategies.base.losses import validation_accuracy, validation_loss
from lightning_dopt.strategies.machine.batches import BatchSums
from lightning_dopt.strategies.machine.features.base import Feature
from lightning_dopt.strategies.machine.features.self_check import SelfCheck
from lightning_dopt_command import readings
from lightning_dopt_command.store.client import Client
from lightning_dopt_command.store.stores import BucketStore

if TYPE_CHECKING:
    from lightning_dopt.strategies.machine.rounds import SiteRounds

LAST_READING_SECONDS, OWN_COPY_SECONDS = 3.0, 5.0
BUCKET_SECONDS = 30.0
"""Time between two readings where requests are billed."""
_FEW_SITES = 8
"""With more sites, readings become less frequent, so that their number in a second stays the same."""


def devices_in_words(device: torch.device, ranks: int) -> str:
    """Name the devices of a machine, such as ``2 x NVIDIA L4``."""
    name = device.type.upper()
    if device.type == "cuda":
        name = torch.cuda.get_device_name(device)
    if ranks == 1:
        return name
    if device.type == "cpu":
        return f"CPU, {ranks} ranks"
    return f"{ranks} x {name}"


def add_validation(rounds: SiteRounds, metrics: Mapping[str, Any]) -> None:
    """Note the loss and the accuracy of a validation for ``dopt status``."""
    loss = validation_loss(metrics)
    reporter = reporter_of(rounds)
    if loss is not None and reporter is not None:
        reporter.validated(loss, validation_accuracy(metrics), rounds.loop.step)


def reporter_of(rounds: SiteRounds) -> Reporter | None:
    """Return the reporter of rank 0, once the machine has joined with something to train."""
    reports = rounds.feature(StatusReports)
    return None if reports is None else reports.reporter


class StatusReports(Feature):
    """Connects a :class:`Reporter` with the loop."""

    reporter: Reporter | None = None
    before_last: Callable[[], None] | None = None
    """Called before the last report."""

    @override
    def joined(self) -> None:
        rounds = self.rounds
        if not rounds.leader.leads or rounds.site.ended:
            return
        present = rounds.tensors.present()
        trained = [present[name] for name in rounds.tensors.parameters]
        devices = devices_in_words(trained[0].device, dist.get_world_size())
        gradient_bytes = sum(parameter.numel() * parameter.element_size() for parameter in trained)
        self.reporter = Reporter(rounds.site, devices, gradient_bytes, lambda: rounds.is_validating)
        check = rounds.feature(SelfCheck)
        if check is not None and check.exchange is not None:
            self.reporter.verdict = check.exchange.verdict
        rounds.leader.run_alone(self.reporter.start())

    @override
    def before_sync(self) -> None:
        if self.reporter is not None:
            self.reporter.waits = True

    @override
    def trained(self, count: float, sums: BatchSums) -> None:
        if self.reporter is not None and math.isfinite(count):
            samples = sums.length * dist.get_world_size()
            self.reporter.trained(samples or count, count, float(sums.loss), sums.losses)

    @override
    def follow(self, data: None) -> None:
        if self.reporter is not None:
            self.reporter.synced(self.rounds.account.waited, self.rounds.account.sent)

    @override
    def close(self, was_interrupted: bool) -> None:
        if self.reporter is None:
            return
        if self.before_last is not None:
            self.before_last()
        state = readings.STOPPED if was_interrupted or self.rounds.site.stopped else readings.FINISHED
        self.rounds.leader.try_alone(self.reporter.end(state), LAST_READING_SECONDS)
        self.rounds.leader.try_alone(self.reporter.save_own_copy(), OWN_COPY_SECONDS)


class Reporter:
    """Counts in the thread that trains, and writes in the site's event loop.

    Args:
        site: A site that has joined.
        devices: Its devices, in words.
        gradient_bytes: The size of all gradients, which DDP would average in each step.
        validates: Tells whether the loop validates now.
    """

    last: readings.Reading | None = None
    """The newest reading."""
    waits = False
    """Whether the thread that trains waits for a round."""
    verdict: Verdict | None = None
    """The figures of the self-check, which change in the event loop."""
    _writing: asyncio.Future[None]

    def __init__(self, site: Site, devices: str, gradient_bytes: int, validates: Callable[[], bool]) -> None:
        self._validates = validates
        self._site = site
        self._store = site.client.store
        self._gradient_bytes = gradient_bytes
        self.first_step = site.step
        self.counts = readings.Reading(site.options.name, site.member.site, device=devices, step=site.step)
        """The counts as of the last sync. Only the thread that trains replaces them."""
        self._skipped_before = site.skipped
        self.idleness = readings.Idleness()
        self._losses = readings.LossSum()
        self._samples = self._weight = 0.0
        self._began = time.perf_counter()
        # With a client of its own, a failing reading neither warns nor counts as silence of the store.
        self._client = Client(self._store, timeout=0.0, warn=lambda line: None)
        self._client.envelope = site.client.envelope
        self._client.traffic = site.client.traffic
        self._numbers = count()
        self._kept: dict[int, readings.Reading] = {}
        self._taken_at: dict[int, float] = {}
        """The monotonic time of each, since this machine's clock may be set before a reading is written."""
        self._stored: set[int] = set()
        self._pings: deque[tuple[float, float]] = deque(maxlen=12)
        """The last round trips to a host, each with the seconds by which the host's clock is ahead of the monotonic one."""

    # ------------------------------------------------------------------ in the thread that trains

    def trained(self, samples: float, weight: float, loss_sum: float, batches: int) -> None:
        """Count the batches since the last call. ``weight`` is what they add to the site's weight in a round."""
        self._samples += samples
        self._weight += weight
        self._losses.add(loss_sum, batches)

    def synced(self, waited: float, sent: int) -> None:
        """Update :attr:`counts`, with the seconds and bytes since this process has joined."""
        site = self._site
        self.waits = False
        before = self.counts
        machines = {site.member.number} | {offer.number for offer in site.head.offers}
        ddp_sent = (site.step - before.step) * all_reduce_bytes(self._gradient_bytes, len(machines))
        dropped = site.standing.dropped / site.layout.rounds_per_period  # each fragment counts the samples again
        dropped += site.standing.dropped_alone
        seconds = time.perf_counter() - self._began
        if site.ended:
            # Waiting for the others after the last step has not slowed this machine's training.
            seconds -= waited - (before.waited or 0.0)
            waited = before.waited or 0.0
        self.counts = replace(
            before,
            step=site.step,
            seconds=seconds,
            samples=self._samples,
            dropped=self._samples * min(1.0, dropped / (self._weight or 1.0)),
            waited=waited,
            sent=sent,
            ddp_sent=(before.ddp_sent or 0) + ddp_sent,
            **self._losses.fields,
        )

    def validated(self, loss: float, accuracy: float | None, step: int) -> None:
        """Note the results of a validation."""
        self.counts = replace(self.counts, val_loss=loss, val_accuracy=accuracy, val_step=step)
        if not step:  # a later one must not replace it before the next reading
            self._writing.get_loop().call_soon_threadsafe(self._take_reading, readings.TRAINING, self.counts)

    # ------------------------------------------------------------------ in the event loop

    async def start(self) -> None:
        """Begin to write readings."""
        self._take_reading(readings.TRAINING)
        self._writing = asyncio.ensure_future(self._keep_writing())

    async def end(self, state: str) -> None:
        """Write the last reading, unless the store is away."""
        self._writing.cancel()
        self._take_reading(state)
        if not self._site.client.is_cut_off:
            await self._write()

    async def save_own_copy(self) -> None:
        """Keep the readings on this machine too, for ``dopt status`` and the model card after the host has ended."""
        if self._site.keeper.copy is not None:
            for number, reading in reversed(self._kept.items()):
                await self._site.keeper.copy.keep(self._key(number), reading.encoded)

    async def _keep_writing(self) -> None:
        writing = asyncio.ensure_future(self._write())
        try:
            while True:
                await asyncio.sleep(self._every)
                self._take_reading(self._observe())
                if writing.done():
                    writing = asyncio.ensure_future(self._write())
        finally:
            writing.cancel()

    def _observe(self) -> str:
        """Return the state of this machine. This thread outlives a step that hangs, so only steps show progress."""
        # The first step may compile the model, and hooks after the last one may save or test it.
        has_long_task = self._validates() or not self._steps or self._site.ended
        self.idleness.observe(self._every, self._steps, self.waits, has_long_task)
        if self.idleness.is_hung:
            return readings.HUNG
        if not self._site.mode.is_online:
            return readings.ALONE
        return readings.TRAINING

    @property
    def _steps(self) -> int:
        return max(self._site.step - self.first_step - (self._site.skipped - self._skipped_before), 0)

    @property
    def _every(self) -> float:
        seconds = BUCKET_SECONDS if isinstance(self._store, BucketStore) else readings.EVERY
        return seconds * max(1.0, len(self._site.head.offers) / _FEW_SITES)

    def _take_reading(self, state: str, counts: readings.Reading | None = None) -> None:
        site = self._site
        now: dict[str, Any] = {"step": site.step, "last_step": site.last_step, "sync_every": site.history.round.period}
        now |= {"steps": self._steps, "idle": self.idleness.seconds}
        if (verdict := self.verdict) is not None:
            now |= {"coverage": verdict.coverage, "same_batches": verdict.same_batches, "leaked": verdict.leaked}
            now |= {"last_learning_rate": verdict.learning_rate, "unequal_tensors": verdict.unequal}
            now["findings"] = " ".join(verdict.findings)
        if site.layout.fitted:
            now["bits"] = site.layout.setting_after(site.head).bits
        if self._store.served() is None:  # the host reaches its store without a link
            now["mbit"] = self._link_speed()
            now["round_trip"] = min([seconds for seconds, _ in self._pings] or site.pace.requests, default=None)
        self.last = replace(counts or self.counts, time=time.time(), every=self._every, state=state, **now)
        self._kept[next(self._numbers)] = self.last
        readings.thin(self._kept)
        self._taken_at = {number: self._taken_at.get(number, time.monotonic()) for number in self._kept}
        launcher.report(self.last)

    def _link_speed(self) -> float | None:
        """Return the Mbit/s of the best recent upload. It is a lower bound, since the store also takes time."""
        round_trip = min((seconds for seconds, _ in self._pings), default=0.0)
        # If an upload is little more than a round trip, the difference is noise.
        rates = [8e-6 * nbytes / max(seconds - round_trip, seconds / 4) for nbytes, seconds in self._site.pace.uploads]
        return max(rates, default=None)

    async def _write(self) -> None:
        """Make the store hold the kept readings. What fails is tried again with the next one, as after an outage."""
        with contextlib.suppress(OSError):
            ahead = await self._ping()
            for number, reading in reversed(list(self._kept.items())):
                if number not in self._stored and number in self._kept:
                    when = reading.time if ahead is None else self._taken_at[number] + ahead
                    await self._client.write(self._key(number), replace(reading, time=when).encoded)
                    self._stored.add(number)
            dropped = self._stored - self._kept.keys()
            await self._client.delete([self._key(number) for number in dropped])
            self._stored -= dropped

    async def _ping(self) -> float | None:
        """Time a round trip to the host, and return the seconds by which its clock is ahead; ``None`` at a bucket."""
        began = time.monotonic()
        clock = await self._store.clock()
        if clock is None:
            return None
        seconds = time.monotonic() - began
        ahead = clock + seconds / 2 - time.monotonic()
        # Round trips cannot explain such a difference, so the host's clock was set, or this machine was suspended.
        if any(abs(ahead - earlier) > seconds + trip + 1.0 for trip, earlier in self._pings):
            self._pings.clear()
        self._pings.append((seconds, ahead))
        # The shortest round trip gives the most exact difference.
        _, ahead = min(self._pings)
        return ahead

    def _key(self, number: int) -> str:
        return f"{readings.FOLDER}/{self.counts.start}/{number:010}"
