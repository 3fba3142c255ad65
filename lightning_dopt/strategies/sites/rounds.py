"""The rounds of a site between Lightning's batches."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import time
import warnings
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, TypeVar

from torch import Tensor

from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.engine.masked_gradients import MaskedGradients
from lightning_dopt.lightning import Callback, LightningModule, Trainer, rank_zero_info, rank_zero_warn
from lightning_dopt.outer.ramp import inner_kind
from lightning_dopt.plan import Plan
from lightning_dopt.strategies._private import unwrap_optimizer
from lightning_dopt.strategies.base.facts import shared_facts
from lightning_dopt.strategies.base.meter import exact
from lightning_dopt.strategies.base.optimizers import CopiesOfWeights
from lightning_dopt.strategies.base.written import updates_last
from lightning_dopt.strategies.sites import _private
from lightning_dopt.strategies.sites.constants import constants
from lightning_dopt.strategies.sites.frozen import FrozenWeights
from lightning_dopt.strategies.sites.leader import Leader
from lightning_dopt.strategies.sites.loaders import SiteLoaders
from lightning_dopt.strategies.sites.pretrained import Pretrained
from lightning_dopt.strategies.sites.runtime import stopping
from lightning_dopt.strategies.sites.runtime.joining import Entry
from lightning_dopt.strategies.sites.runtime.layout import Layout
from lightning_dopt.strategies.sites.runtime.options import OWNER
from lightning_dopt.strategies.sites.runtime.site import Site
from lightning_dopt.strategies.sites.tensors import SiteTensors, is_sharded
from lightning_dopt.strategies.sites.writes import Writes

T = TypeVar("T")

LABEL = "store"
"""Entry of the ledger."""
GOODBYE_SECONDS = 5.0
ADVICE_SECONDS = 120.0
"""Time that a site must have waited before it advises longer rounds."""


class SiteRounds(Callback):
    """The first callback of a site's fit, on every rank. The run's steps are the Trainer's ``global_step``.

    Args:
        trainer: Trainer of the fit.
        plan: The plan between the sites.
        leader: Runs the protocol on rank 0.
        run: :meth:`Leader.run`, with the strategy's handling of signals and lost ranks.
    """

    entry: Entry | None = None
    """This site's entry into the run; on rank 0 only."""
    site: Site
    """The protocol of this site; on rank 0 only."""
    loaders: SiteLoaders
    tensors: SiteTensors
    writes: Writes
    masks: MaskedGradients | None = None
    """Finds the parameters that an isotropic change must spare."""

    def __init__(
        self,
        trainer: Trainer,
        plan: Plan,
        leader: Leader,
        run: Callable[[Callable[[], Coroutine[Any, Any, T]]], T],
    ) -> None:
        self.trainer, self.plan, self.leader = trainer, plan, leader
        self._run: Any = run
        self.active = False
        """Whether the site has joined, and has not finished."""
        self._has_jumped = self._told = False
        self._entered = time.time()
        self._validated: tuple[str, int] | None = None
        """The last record and the step at the last validation."""
        self._validates_own = False
        """Whether validation has turned out to be more frequent than rounds."""
        self._own_validated_at = -1
        self._head = ""
        self._counted = self._planned = self._next_sync = -1
        self._samples: Tensor | float = 0.0
        self._loss: Tensor | float = 0.0
        self._batches = 0
        self._since = 0.0
        self._reported = 0, 0
        self._numbers: dict[str, float] = {}

    @property
    def _ledger(self) -> Ledger:
        ledger: Ledger = self.trainer.strategy.ledger  # type: ignore[attr-defined]
        return ledger

    @property
    def _in_last_batch(self) -> bool:
        return self.trainer.is_last_batch and self.trainer.current_epoch + 1 == self.trainer.max_epochs

    # ------------------------------------------------------------------ start

    def join(self, saved: dict[str, Any] | None, reseed: Callable[[int, int], None]) -> None:
        """Load the run's model, or start the run from the module's, and move the Trainer to the run's step.

        Args:
            saved: From :meth:`own_state`, if training is resumed.
            reseed: Gives this site random numbers of its own, by its number and first step.

        Raises:
            ValueError: the run has another model, is behind the checkpoint, or is another one that has ended.
        """
        trainer, leader = self.trainer, self.leader
        self.tensors = leader.tensors = tensors = SiteTensors(trainer.lightning_module)
        layout = Layout(self.plan, tensors.parameters, tensors.buffers, tensors.dtype)
        self._copies = CopiesOfWeights(list(map(unwrap_optimizer, trainer.optimizers)))
        known = trainer.lightning_module.automatic_optimization and trainer.estimated_stepping_batches > 0
        estimate = trainer.estimated_stepping_batches if known else math.inf
        self._frozen = FrozenWeights(tensors, saved or {})
        self._rates = (saved or {}).get("rates") or _learning_rates(trainer)
        self._validates_own = (saved or {}).get("validates_own", False)
        more = {"facts": shared_facts(trainer), "digests": self._frozen.digests, "rates": self._rates}
        own = saved["own"] if saved else None
        if self.entry is not None:
            end = trainer.max_steps if trainer.max_steps > 0 else math.inf
            self.site = Site(self.entry, layout, leader, end, estimate)
        self._run(partial(self._restore_live, own))
        present = tensors.present()
        self.writes = Writes(present[name] for name in tensors.parameters)
        if any(sync.isotropic for sync in self.plan) and not any(map(is_sharded, present.values())):
            self.masks = MaskedGradients(self.plan, {name: present[name] for name in tensors.parameters}, 1)
        inner = inner_kind(list(map(unwrap_optimizer, trainer.optimizers)))
        for fragment in layout.fragments:
            fragment.masked, fragment.inner = () if self.masks is None else self.masks.names, inner
        with self._copies.following():
            state = self._run(partial(self._join, saved, trainer.global_step, more))
        self.writes.synced()
        self.active = True
        self._joined, self._waited_before = time.perf_counter(), self._ledger.entry(LABEL).stall_s
        self._creator, self._stores_constants = state["creator"], state["stores_constants"]
        if self._stores_constants:
            self._store_constants()
        began = 0 if state["step"] == state["start"] else state["step"]
        self.loaders.begin_at(saved["began"] if saved else began)
        number = self.loaders.number
        # All sites may have called seed_everything, or resume from one checkpoint. Earlier releases saved no number.
        owner = saved.get("number", number if state["is_old"] else 0) if saved else 0
        if owner != number or (began and not saved):
            reseed(number, began)
        self._follow(state)

    async def _restore_live(self, own: dict[str, Any] | None) -> None:
        """A sharded checkpoint has the anchors only, but copies in the optimizer's state belong to the live weights."""
        for fragment in own["fragments"] if own else ():
            if fragment["live"]:
                await self.leader.write(fragment["live"])

    async def _join(self, saved: dict[str, Any] | None, step: int, more: dict[str, Any]) -> dict[str, Any]:
        site, module = self.site, self.trainer.lightning_module
        own = saved["own"] if saved else None
        model = await site.join(self._frozen.hash, step, own, more, lambda: Pretrained(module).lookup)
        url, name = site.client.store.url, site.options.name
        is_ours = saved is not None and saved.get("run", model["creator"]) == model["creator"]
        if site.ended and not (site.created or is_ours):
            self._refuse_ended()
        elif site.stopped or await stopping.is_requested(site.client):
            rank_zero_warn(f"site {name}: the run was asked to stop; `dopt stop {url} --undo` lets it continue")
        if model["end"] != site.last_step and not site.ended:
            rank_zero_warn(
                f"site {name} ends at step {site.last_step}, the run's first site at step {model['end']}, so their schedules "
                "may differ; give all the same max_steps"
            )
        if model.get("rates", self._rates) != self._rates:
            rank_zero_warn(
                f"site {name} has the learning rates {self._rates}, the run's first site {model['rates']}; their changes are "
                "averaged all the same"
            )
        if site.created and saved is not None:
            rank_zero_warn(
                f"site {name}: {url} had no run, so the checkpoint starts a new one; is this the right address?"
            )
        where = "starts the run" if site.created else f"joins at step {site.step}"
        ended = "; the run was stopped" if site.stopped else "; the run has ended" if site.ended else ""
        rank_zero_info(f"site {name}, number {site.member.number}, {where}: {url}{ended}")
        is_first_again = site.member.number == 0 and site.head.step > model["start"] and not site.ended
        died_early = is_first_again and await site.lacks_constants()
        about = {"creator": model["creator"], "start": model["start"], "is_old": "facts" not in model}
        return self._state() | about | {"stores_constants": site.created or died_early}

    def _refuse_ended(self) -> None:
        """Refuse a run with nothing left to train; if it has ended while this site was starting, only warn."""
        site, url = self.site, self.site.client.store.url
        state = "was stopped at" if site.stopped else "has ended at" if site.head.last else "is already at"
        line = f"{url}: the run {state} step {site.head.reached}, so site {site.options.name} has nothing to train"
        if site.head.time - 0.1 > self._entered:  # records round their time to 0.1 s
            rank_zero_warn(f"{line}, and returns the run's model")
            return
        more = f"`dopt stop {url} --undo`" if site.stopped else "a larger max_steps"
        raise ValueError(
            f"{line}; take another address for a new run, {more} to continue it, or `dopt export` for its model"
        )

    def _store_constants(self) -> None:
        blob = constants(self.trainer, self.tensors)
        self._run(lambda: self.site.store_constants(blob))

    # ------------------------------------------------------------------ steps

    def on_train_batch_start(self, trainer: Trainer, pl_module: LightningModule, batch: Any, batch_idx: int) -> None:
        """Before the first batch of a step, skip the steps that this site has no time for."""
        if not self.active:
            return
        if self._planned != trainer.global_step:
            paced = self.leader.leads and pl_module.automatic_optimization
            told = (self.site.skip(_private.next_save(trainer)), self.site.next_sync) if paced else (0, self._next_sync)
            skips, self._next_sync = self.leader.tell(*told)
            self._jump(skips)
            self._planned = trainer.global_step
        self._samples = self._samples + _count(pl_module, batch)

    def on_before_optimizer_step(self, trainer: Trainer, pl_module: LightningModule, optimizer: Any) -> None:
        """Look for weights that the forward pass has written, unless an optimizer may have changed some since."""
        if self.active and pl_module.automatic_optimization and updates_last(unwrap_optimizer(optimizer)):
            self.writes.compare()

    def on_train_batch_end(self, trainer: Trainer, pl_module: LightningModule, outputs: Any, *_: Any) -> None:
        """After an optimizer step, send or apply what is due."""
        if not self.active:
            return
        loss = outputs.get("loss") if isinstance(outputs, dict) else outputs
        if self.leader.leads and isinstance(loss, Tensor) and loss.numel() == 1:
            # Lightning has divided the loss; it stays a tensor, so that the host does not wait for the device.
            self._loss = self._loss + loss.detach().reshape(()).float() * trainer.accumulate_grad_batches
            self._batches += 1
        steps = self._count_steps()
        if not steps:
            return
        self.writes.stepped()
        if self.masks is not None:
            self.masks.stepped()
        ends = self._in_last_batch
        if trainer.global_step >= self._next_sync or ends:
            self._sync(partial(self._synced, ends))
            pl_module.log_dict({name: exact(value) for name, value in self._numbers.items()}, on_epoch=False)

    def _count_steps(self) -> int:
        steps, self._counted = self.trainer.global_step - self._counted, self.trainer.global_step
        if steps:
            now = time.perf_counter()
            for _ in range(steps if self.leader.leads else 0):
                self.site.stepped((now - self._since) / steps)
            self._since = now
        return steps

    def _report_work(self) -> None:
        samples, written = self.leader.total(float(self._samples), self.writes.found())
        if self.leader.leads and written:
            self.site.overwritten()
        if self.leader.leads:
            self.site.trained(
                samples if math.isfinite(samples) else 0.0,
                float(self._loss) / self._batches if self._batches else math.nan,
            )
        self._samples, self._loss, self._batches = 0.0, 0.0, 0

    def _sync(self, make: Callable[[], Coroutine[Any, Any, dict[str, Any]]]) -> None:
        self.tensors.check()
        self.writes.compare()
        self._report_work()
        began = time.perf_counter()
        with self._copies.following():
            state = self._run(make)
        self.writes.synced()
        self._own_validated_at = -1
        self._ledger.stalled(LABEL, time.perf_counter() - began)
        self._tell_of_waiting()
        if state["spoiled"]:  # its moments are not finite either
            for optimizer in self._copies.optimizers:
                optimizer.state.clear()
        self._follow(state)

    def _tell_of_waiting(self) -> None:
        waited, passed = self._ledger.entry(LABEL).stall_s - self._waited_before, time.perf_counter() - self._joined
        if waited > max(ADVICE_SECONDS, passed / 3) and not self._told:
            self._told = True
            rank_zero_warn(
                f"{OWNER}: this site has waited for rounds {waited / passed:.0%} of the time; `dopt tune --store s3` tells how "
                "long rounds should be for its link"
            )

    async def _synced(self, ends: bool) -> dict[str, Any]:
        if ends:
            self.site.end = min(self.site.end, self.site.step)
        await self.site.sync()
        return self._state()

    def _state(self) -> dict[str, Any]:
        """Count the bytes sent, and return the state that all ranks need after a sync."""
        site, traffic = self.site, self.site.client.traffic
        payload, overhead = self._reported
        # The overhead consists of snapshots, offers and records.
        self._reported = (site.sender.payload, max(overhead, traffic.sent - site.sender.payload))
        self._ledger.sent(LABEL, self._reported[0] - payload, self._reported[1] - overhead)
        numbers = {
            "comm/sites": len({offer.number for offer in site.head.counted}),
            "comm/late_rounds": site.standing.late,
            "comm/missed_rounds": site.standing.missed,
            "comm/dropped_samples": site.standing.dropped,
            "comm/skipped_steps": site.skipped,
            "comm/received_bytes": traffic.received,
        }
        place = {"step": site.step, "next": site.next_sync, "head": site.head.digest}
        return place | {"ended": site.ended, "spoiled": site.spoiled, "log": numbers}

    def _follow(self, state: dict[str, Any]) -> None:
        trainer = self.trainer
        self._jump(state["step"] - trainer.global_step)
        self._next_sync, self._numbers = state["next"], state["log"]
        self._head = state["head"]
        self._counted, self._since = trainer.global_step, time.perf_counter()
        at_limit = 0 < trainer.max_steps <= trainer.global_step or self._in_last_batch
        if state["ended"] and not at_limit:
            trainer.should_stop = True

    def _jump(self, steps: int) -> None:
        """Move the Trainer's step, and the schedules that follow it."""
        if steps <= 0:
            return
        trainer, module = self.trainer, self.trainer.lightning_module
        first = trainer.global_step
        _private.skip_steps(trainer, steps)
        self._counted = trainer.global_step
        for config in trainer.lr_scheduler_configs:
            if config.reduce_on_plateau:
                continue
            if module.automatic_optimization and config.interval == "step":
                with warnings.catch_warnings():
                    warnings.simplefilter("ignore")  # of a schedule's step before the optimizer's first
                    for _ in range((first + steps) // config.frequency - first // config.frequency):
                        module.lr_scheduler_step(config.scheduler, None)
            elif not self._has_jumped:
                rank_zero_warn(
                    f"{OWNER}: this site skips steps of the run, and {type(config.scheduler).__name__} does not follow; use a "
                    "schedule with interval='step', or compute the rate from trainer.global_step"
                )
        self._has_jumped = True

    # ------------------------------------------------------------------ the run's model

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model on rank 0, which makes room for a copy of it."""
        if not self.leader.leads:
            return {}
        self.site.make_room()
        return self.site.anchors()

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        """Validate the run's model; the strategy restores this site's weights after all callbacks.

        If that would repeat a result, on which callbacks stop the run or lower its rate, the site's own weights are validated
        from then on. Results of the two in turns could not be compared.
        """
        if not self.active or self.tensors.shown:
            return
        head, step = self._validated or ("", -1)
        if head == self._head and step != trainer.global_step and not self._validates_own:
            self._validates_own = True
            rank_zero_warn(
                f"{OWNER}: validation is more frequent than rounds, so from now on it takes this site's own weights instead of "
                "the run's model, and so do the checkpoints that follow it"
            )
        self._validated = self._head, trainer.global_step
        if self._validates_own:
            self._own_validated_at = trainer.global_step
        else:
            self.tensors.show(self.anchors())
            self.writes.mark()

    @property
    def module_is_as_validated(self) -> bool:
        """Whether a checkpoint takes the module as it is, so that it holds the weights that its metrics are of."""
        return self.tensors.shown or self._own_validated_at == self.trainer.global_step

    def after_validation(self) -> None:
        """Continue with the site's own weights, or with those that the user's code has written."""
        if self.active and self.tensors.hide():
            self.writes.continue_from_mark()

    def own_state(self, collective: bool, copies: bool = True) -> dict[str, Any]:
        """Return what a resumed site needs besides the run. Its weights and error feedback need all ranks."""
        own: list[dict[str, Any] | None] = [None]

        async def read() -> None:
            own[0] = await self.site.state_dict(copies, copies_live=self.tensors.shown)

        if collective and self.active:
            self._report_work()
            with self.tensors.own_weights():
                self._run(read)
        place = {"run": self._creator, "number": self.loaders.number, "began": self.loaders.began}
        return (
            self._frozen.state_dict()
            | place
            | {"rates": self._rates, "validates_own": self._validates_own, "own": own[0]}
        )

    # ------------------------------------------------------------------ end

    def finish(self) -> None:
        """Contribute the last steps, leave the run's model in the module, and see to it that it can be exported."""
        if not self.active:
            return
        self._count_steps()
        if self._run(self._lacks_constants):
            self._store_constants()
        self._sync(self._finished)
        self.active = False
        if self.leader.leads:
            self.site.history.anchors.clear()  # the module holds them now, and the end of a fit copies it
        self._frozen.warn_if_moved()

    async def _lacks_constants(self) -> bool:
        return not self._stores_constants and await self.site.lacks_constants()

    async def _finished(self) -> dict[str, Any]:
        await self.site.finish()
        return self._state() | {"ended": False}

    def leave(self) -> None:
        """Say goodbye after a signal or an error, if the store answers soon. Not collective."""
        active, self.active = self.active, False
        if active and self.leader.background is not None:
            with contextlib.suppress(OSError, asyncio.TimeoutError):
                self.leader.background.run(asyncio.wait_for(self.site.leave(), GOODBYE_SECONDS))


def _count(module: LightningModule, batch: Any) -> Tensor | float:
    """Return what a batch adds to the site's weight: the module's ``loss_count``, such as tokens, or its samples."""
    own = getattr(module, "loss_count", None)
    if own is not None:
        count = own(batch)
        return count.detach().float() if isinstance(count, Tensor) else float(count)
    return float(_length(batch) or 1)


def _learning_rates(trainer: Trainer) -> list[float]:
    """Return the distinct learning rates of the optimizers, before any schedule; all sites should have the same."""
    rates = (group.get("initial_lr", group.get("lr")) for o in trainer.optimizers for group in o.param_groups)
    return sorted({float(f"{float(rate):.6g}") for rate in rates if rate is not None})


def _length(batch: Any) -> int:
    """Return the first dimension of the first tensor in a batch, or the length of a list of texts; 0 if there is none."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.dim() else 0
    if isinstance(batch, list | tuple):
        return len(batch) if batch and isinstance(batch[0], str) else next(filter(None, map(_length, batch)), 0)
    if isinstance(batch, Mapping):
        return next(filter(None, map(_length, batch.values())), 0)
    return _length(vars(batch)) if dataclasses.is_dataclass(batch) else 0
