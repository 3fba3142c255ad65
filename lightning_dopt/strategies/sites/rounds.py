"""The rounds of a site between the steps of a training loop."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import math
import time
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, TypeVar

import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt._earlier import defaults
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.engine.masked_gradients import MaskedGradients
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import mostly_16_bits
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.outer import roles_of
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Plan
from lightning_dopt.sites import joining, stopping
from lightning_dopt.sites.joining import Entry
from lightning_dopt.sites.layout import Layout
from lightning_dopt.sites.options import OWNER, Options
from lightning_dopt.sites.site import Site
from lightning_dopt.sites.stores import Store, open_store
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt.strategies.base.optimizers import CopiesOfWeights
from lightning_dopt.strategies.base.written import updates_last
from lightning_dopt.strategies.sites import hosted
from lightning_dopt.strategies.sites.constants import constants
from lightning_dopt.strategies.sites.first_pass import shared_seed
from lightning_dopt.strategies.sites.frozen import FrozenWeights
from lightning_dopt.strategies.sites.leader import Leader
from lightning_dopt.strategies.sites.loaders import SiteLoaders
from lightning_dopt.strategies.sites.pretrained import Pretrained
from lightning_dopt.strategies.sites.reporter import Reporter, devices_in_words
from lightning_dopt.strategies.sites.tensors import SiteTensors, is_sharded
from lightning_dopt.strategies.sites.writes import Writes
from lightning_dopt_command import readings

T = TypeVar("T")

LABEL = "store"
"""Entry of the ledger."""
GOODBYE_SECONDS = 5.0
LAST_READING_SECONDS = 3.0
ADVICE_SECONDS = 120.0
"""Time that a site must have waited before it advises longer rounds."""


class SiteRounds:
    """The rounds of a site, on every rank. The loop's steps are those of the run.

    A loop calls :meth:`enter` and :meth:`join`. In each step it calls :meth:`before_step`, :meth:`add_samples` and
    :meth:`after_step`. It ends with :meth:`finish`, and in any case with :meth:`close`.

    Args:
        loop: The training loop.
        plan: The plan between the sites.
        leader: Runs the protocol on rank 0.
        run: :meth:`Leader.run`, with the strategy's handling of signals and lost ranks.
    """

    entry: Entry | None = None
    """This site's entry into the run; on rank 0 only."""
    site: Site
    """The protocol of this site; on rank 0 only."""
    reporter: Reporter | None = None
    """On rank 0 only, once the site has joined with something to train."""
    loaders: SiteLoaders
    tensors: SiteTensors
    writes: Writes
    masks: MaskedGradients | None = None
    """Finds the parameters that an isotropic change must spare."""

    def __init__(
        self,
        loop: Loop,
        plan: Plan,
        leader: Leader,
        run: Callable[[Callable[[], Coroutine[Any, Any, T]]], T],
    ) -> None:
        self.loop, self.plan, self.leader = loop, plan, leader
        self._run: Any = run
        self._store: Store | None = None
        self.active = False
        """Whether the site has joined, and has not finished."""
        self.before_last_reading: Callable[[], None] = lambda: None
        self._told = False
        self._entered = hosted.started_at()
        self._validated: tuple[str, int] | None = None
        """The name of the shared model, and the step, at the last validation."""
        self._validates_own = False
        """Whether validation has turned out to be more frequent than rounds."""
        self._own_validated_at = -1
        self._model_id = ""
        self._counted = self._planned = self._next_sync = -1
        self._samples: Tensor | float = 0.0
        self._loss: Tensor | float = 0.0
        self._batches = self._batch_lengths = 0
        self._since = 0.0
        self._reported = 0, 0
        self.numbers: dict[str, float] = {}
        """The counts for logs, as of the last sync."""

    # ------------------------------------------------------------------ start

    def enter(self, url: str, options: Options, store_options: Mapping[str, Any]) -> bool:
        """Enter the run, which needs no model yet. Return whether it began with the ``slow_link`` of 0.1.0, which it keeps.

        Raises:
            ValueError: the address, the secret or the plan is wrong.
        """

        async def enter() -> tuple[int, int | None]:
            store = self._store = open_store(url, store_options)
            self.entry = await joining.enter(store, options, self.plan, rank_zero_warn, say=rank_zero_info)
            return self.entry.number, self.entry.defaults

        number, version = self._run(enter)
        if version is not None:
            given, self.plan = self.plan, defaults.of_format(version, self.plan)
            if self.leader.leads:
                defaults.say_continues(self.plan, given)
        self.loaders = SiteLoaders(number, options.shares, options.folder)
        return bool(version == 3)

    def join(self, saved: dict[str, Any] | None, reseed: Callable[[int, int], None], ledger: Ledger) -> None:
        """Load the run's model, or start the run from the module's, and move the loop to the run's step.

        Args:
            saved: From :meth:`own_state`, if training is resumed.
            reseed: Gives this site random numbers of its own, by its number and first step.
            ledger: Counts bytes and waits.

        Raises:
            ValueError: the run has another model, is behind the checkpoint, or is another one that has ended.
        """
        loop, leader = self.loop, self.leader
        self._ledger = ledger
        self.tensors = leader.tensors = tensors = SiteTensors(loop.module)
        layout = Layout(self.plan, tensors.parameters, tensors.buffers, tensors.dtype)
        self.follow_optimizers()
        end, estimate = loop.ends()
        self._frozen = FrozenWeights(tensors, saved or {})
        self._rates = (saved or {}).get("rates") or _learning_rates(loop.optimizers)
        self._validates_own = (saved or {}).get("validates_own", False)
        more = {"facts": loop.shared_facts(), "digests": self._frozen.digests, "rates": self._rates}
        more["data_seed"] = shared_seed()
        own = saved["own"] if saved else None
        if self.entry is not None:
            self.site = Site(self.entry, layout, leader, end, estimate)
        self._run(partial(self._restore_live, own))
        present = tensors.present()
        self.writes = Writes(present[name] for name in tensors.parameters)
        if any(sync.isotropic for sync in self.plan) and not any(map(is_sharded, present.values())):
            self.masks = MaskedGradients(self.plan, {name: present[name] for name in tensors.parameters}, 1)
        layout.sparse_changes = mostly_16_bits([present[name] for name in tensors.parameters])
        sender = Sender.of({name: present[name] for name in tensors.parameters}, loop.optimizers, roles_of(loop.module))
        if self.masks is not None:
            sender = sender._replace(masked=self.masks.names)
        for fragment in layout.fragments:
            fragment.sender = fragment.sync.sender(sender)
            layout.sparse_changes |= fragment.sender.mostly_tables
            fragment.device = present[next(iter(tensors.parameters))].device
        with self._copies.following():
            state = self._run(partial(self._join, saved, loop.step, more))
        self.writes.synced()
        self.active = True
        self._joined, self._waited_before = time.perf_counter(), self._ledger.entry(LABEL).stall_s
        self._creator, self._stores_constants = state["creator"], state["stores_constants"]
        if self._stores_constants:
            self._store_constants()
        began = 0 if state["step"] == state["start"] else state["step"]
        self.loaders.run = self._creator
        self.loaders.begin_at(saved["began"] if saved else began)
        number = self.loaders.number
        # All sites may have called seed_everything, or resume from one checkpoint. Earlier releases saved no number.
        owner = saved.get("number", number if state["is_old"] else 0) if saved else 0
        if owner != number or (began and not saved):
            reseed(number, began)
        self._follow(state)
        if leader.background is not None and not self.site.ended:
            trained = [present[name] for name in tensors.parameters]
            devices = devices_in_words(trained[0].device, dist.get_world_size())
            self.reporter = Reporter(self.site, devices, sum(each.numel() * each.element_size() for each in trained))
            leader.background.run(self.reporter.start())

    def follow_optimizers(self) -> None:
        """Take the loop's present optimizers."""
        self._copies = CopiesOfWeights(self.loop.optimizers)

    async def _restore_live(self, own: dict[str, Any] | None) -> None:
        """A sharded checkpoint has the anchors only, but copies in the optimizer's state belong to the live weights."""
        for fragment in own["fragments"] if own else ():
            if fragment["live"]:
                await self.leader.write(fragment["live"])

    async def _join(self, saved: dict[str, Any] | None, step: int, more: dict[str, Any]) -> dict[str, Any]:
        site, module = self.site, self.loop.module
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
        if site.options.folder is not None and model.get("data_seed", more["data_seed"]) != more["data_seed"]:
            rank_zero_warn(
                f"site {name} has another seed than the run's first site, so machines with the same data repeat samples of "
                "each other; give seed_everything the same number on all"
            )
        if site.created and saved is not None:
            rank_zero_warn(
                f"site {name}: {url} had no run, so the checkpoint starts a new one; is this the right address?"
            )
        hosted.tell_joined()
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
        other = "another address" if site.options.folder is None else "another bucket or --dir"
        raise RefusalError(f"{line}; take {other} for a new run, {more} to continue it, or `dopt export` for its model")

    def _store_constants(self) -> None:
        blob = constants(self.loop, self.tensors)
        self._run(lambda: self.site.store_constants(blob))

    # ------------------------------------------------------------------ steps

    def before_step(self, may_skip: bool) -> None:
        """Skip the steps that this site has no time for, if the loop can follow. Further calls within a step do nothing."""
        if self._planned == self.loop.step:
            return
        skips, next_sync = 0, self._next_sync
        if self.leader.leads:
            if may_skip:
                skips = self.site.skip(self.loop.next_save())
            next_sync = self.site.next_sync  # it moves when a silent store answers again
        skips, self._next_sync = self.leader.tell(skips, next_sync)
        self._jump(skips)
        self._planned = self.loop.step

    def add_samples(self, count: Tensor | float, length: int = 0) -> None:
        """Add a batch to the site's weight; see :func:`count_of`. ``length`` is its number of samples, if that is known."""
        self._batch_lengths += length
        self._samples = self._samples + count

    def add_loss(self, loss: Tensor, factor: float = 1.0) -> None:
        """Note the loss of a batch for ``dopt status``. It stays a tensor, so that the host does not wait for the device."""
        if self.leader.leads and loss.numel() == 1:
            self._loss = self._loss + loss.detach().reshape(()).float() * factor
            self._batches += 1

    def add_validation(self, loss: float | None) -> None:
        """Note the loss of a validation for ``dopt status``."""
        if loss is not None and self.reporter is not None:
            self.reporter.validated(loss, self.loop.step)

    def before_update(self, optimizer: Optimizer) -> None:
        """Look for weights that the forward pass has written, unless the optimizer may have changed some since."""
        if updates_last(optimizer):
            self.writes.compare()

    def after_step(self, ends: bool = False) -> bool:
        """Send or apply what is due, if the loop has taken a step. Return whether there was a sync.

        Args:
            ends: Whether the loop ends here, even if that is before the step that it has announced.
        """
        if not self._count_steps():
            return False
        self.writes.stepped()
        if self.masks is not None:
            self.masks.stepped()
        if self.loop.step < self._next_sync and not ends:
            return False
        self._sync(partial(self._synced, ends))
        return True

    def _count_steps(self) -> int:
        steps, self._counted = self.loop.step - self._counted, self.loop.step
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
        if self.reporter is not None and math.isfinite(samples):
            lengths = self._batch_lengths * dist.get_world_size()
            self.reporter.trained(lengths or samples, samples, float(self._loss), self._batches)
        self._samples = self._loss = 0.0
        self._batches = self._batch_lengths = 0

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
        if self.reporter is not None:
            self.reporter.synced(self._ledger.entry(LABEL).stall_s - self._waited_before, sum(self._reported))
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
        self._count_bytes()
        numbers = {
            "comm/sites": len({offer.number for offer in site.head.counted}),
            "comm/late_rounds": site.standing.late,
            "comm/missed_rounds": site.standing.missed,
            "comm/dropped_samples": site.standing.dropped,
            "comm/skipped_steps": site.skipped,
            "comm/received_bytes": traffic.received,
        }
        place = {"step": site.step, "next": site.next_sync, "model": site.model_id}
        return place | {"ended": site.ended, "spoiled": site.spoiled, "log": numbers}

    def _count_bytes(self) -> None:
        """Add to the ledger what has left this machine. The overhead consists of snapshots, offers and records."""
        client, encoded = self.site.client, self.site.sender.payload
        payload, overhead = self._reported
        served = client.store.served()
        if served is None:
            self._reported = encoded, max(overhead, client.traffic.sent - encoded)
        else:  # the host writes to its own disk, and sends only what other machines fetch
            fetched = min(encoded, served - overhead)
            self._reported = fetched, served - fetched
        self._ledger.sent(LABEL, self._reported[0] - payload, self._reported[1] - overhead)

    def _follow(self, state: dict[str, Any]) -> None:
        self._jump(state["step"] - self.loop.step)
        self._next_sync, self.numbers = state["next"], state["log"]
        self._model_id = state["model"]
        self._counted, self._since = self.loop.step, time.perf_counter()
        if state["ended"]:
            self.loop.stop()

    def _jump(self, steps: int) -> None:
        if steps > 0:
            self.loop.skip(steps)
            self._counted = self.loop.step

    # ------------------------------------------------------------------ the run's model

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model on rank 0, which makes room for a copy of it."""
        if not self.leader.leads:
            return {}
        self.site.make_room()
        return self.site.anchors()

    def before_validation(self) -> None:
        """Put the run's model into the module, until :meth:`after_validation`.

        If that would repeat a result, on which callbacks stop the run or lower its rate, the site's own weights are validated
        from then on. Results of the two in turns could not be compared.
        """
        if not self.active or self.tensors.shown:
            return
        model_id, step = self._validated or ("", -1)
        if model_id == self._model_id and step != self.loop.step and not self._validates_own:
            self._validates_own = True
            rank_zero_warn(
                f"{OWNER}: validation is more frequent than rounds, so from now on it takes this site's own weights instead of "
                "the run's model, and so do the checkpoints that follow it"
            )
        self._validated = self._model_id, self.loop.step
        if self._validates_own:
            self._own_validated_at = self.loop.step
        else:
            self.show()

    def show(self) -> None:
        """Put the run's model into the module, until :meth:`after_validation`, even if it has been validated before."""
        self.tensors.show(self.anchors())
        self.writes.mark()

    @property
    def module_is_as_validated(self) -> bool:
        """Whether a checkpoint takes the module as it is, so that it holds the weights that its metrics are of."""
        return self.tensors.shown or self._own_validated_at == self.loop.step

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

    def close(self, failed: bool) -> None:
        """Remove all hooks, and release the store. Not collective."""
        if self.active:
            self.tensors.hide(agree=False)
        if self.masks is not None:
            self.masks.close()
        active, self.active = self.active, False
        store, self._store = self._store, None
        if active and self.leader.leads:  # after a signal or an error
            self._say_goodbye(self.site.leave())
        if store is not None and self.reporter is not None:
            self.before_last_reading()
            state = readings.STOPPED if active or self.site.stopped else readings.FINISHED
            self._say_goodbye(self.reporter.end(state), LAST_READING_SECONDS)
        if store is not None:  # a host would wait for this machine
            self._say_goodbye(store.close())
        self.leader.close(failed)

    def _say_goodbye(self, goodbye: Coroutine[Any, Any, None], seconds: float = GOODBYE_SECONDS) -> None:
        """Run a last request on rank 0, if the store answers soon."""
        assert self.leader.background is not None
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            self.leader.background.run(asyncio.wait_for(goodbye, seconds))


def count_of(module: nn.Module, batch: Any) -> Tensor | float:
    """Return what a batch adds to the site's weight: the module's ``loss_count``, such as tokens, or its samples."""
    own = getattr(module, "loss_count", None)
    if own is not None:
        count = own(batch)
        return count.detach().float() if isinstance(count, Tensor) else float(count)
    return float(length_of(batch) or 1)


def _learning_rates(optimizers: list[Optimizer]) -> list[float]:
    """Return the distinct learning rates of the optimizers, before any schedule; all sites should have the same."""
    rates = (group.get("initial_lr", group.get("lr")) for o in optimizers for group in o.param_groups)
    return sorted({float(f"{float(rate):.6g}") for rate in rates if rate is not None})


def length_of(batch: Any) -> int:
    """Return the first dimension of the first tensor in a batch, or the length of a list of texts; 0 if there is none."""
    if isinstance(batch, Tensor):
        return len(batch) if batch.dim() else 0
    if isinstance(batch, list | tuple):
        return len(batch) if batch and isinstance(batch[0], str) else next(filter(None, map(length_of, batch)), 0)
    if isinstance(batch, Mapping):
        return next(filter(None, map(length_of, batch.values())), 0)
    return length_of(vars(batch)) if dataclasses.is_dataclass(batch) else 0
