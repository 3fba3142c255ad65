"""The rounds of a site between the steps of a training loop."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from collections.abc import Callable, Coroutine, Mapping
from functools import partial
from typing import Any, TypedDict, TypeVar

import torch
import torch.distributed as dist
from torch import Tensor
from torch.optim import Optimizer

from lightning_dopt._earlier import defaults
from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.engine.variates.replica import ControlVariates
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.plan import Plan
from lightning_dopt.sites import gathering, joining
from lightning_dopt.sites.joining import RunEntry
from lightning_dopt.sites.layout import Layout
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.sites.site import Site
from lightning_dopt.sites.variates import SiteVariates
from lightning_dopt.strategies.base.losses import validation_accuracy, validation_loss
from lightning_dopt.strategies.base.optimizers import CopiesOfWeights
from lightning_dopt.strategies.base.written import updates_last
from lightning_dopt.strategies.sites import hosted, rewound
from lightning_dopt.strategies.sites.accounting import StoreAccount, metrics_of
from lightning_dopt.strategies.sites.assigned import AssignedBuffers
from lightning_dopt.strategies.sites.batches import BatchSums
from lightning_dopt.strategies.sites.constants import constants
from lightning_dopt.strategies.sites.identity import DataNames
from lightning_dopt.strategies.sites.leader import Leader
from lightning_dopt.strategies.sites.loaders import SiteLoaders
from lightning_dopt.strategies.sites.position import LengthNotice, SiteLoop
from lightning_dopt.strategies.sites.rates import scheduled_share
from lightning_dopt.strategies.sites.reporter import Reporter, devices_in_words
from lightning_dopt.strategies.sites.self_check import SelfCheck
from lightning_dopt.strategies.sites.start import JoinedRun, SiteStart
from lightning_dopt.strategies.sites.tensors import SiteTensors
from lightning_dopt.strategies.sites.traits import attach_traits
from lightning_dopt.strategies.sites.validation import ValidationChoice
from lightning_dopt.strategies.sites.variates import changed_variates, share_variates, variates_of
from lightning_dopt.strategies.sites.whole_model import WholeModel, site_tensors, toggled
from lightning_dopt.strategies.sites.writes import SiteWrites
from lightning_dopt_command import readings
from lightning_dopt_command.store.calendar import Calendar
from lightning_dopt_command.store.stores import Store, open_store

T = TypeVar("T")

GOODBYE_SECONDS = 5.0
LAST_READING_SECONDS = 3.0


class _SyncState(TypedDict):
    """The state that all ranks get from the leader after a sync. It is a dictionary, since only plain data is sent."""

    step: int
    next: int
    """The step of the next sync."""
    model: str
    """See :attr:`Site.model_id`."""
    ended: bool
    spoiled: bool
    """Whether the sync has replaced weights that were not finite or far off."""
    added: list[str]
    """See :attr:`Site.added`."""
    variates: dict[str, bool]
    """See :func:`changed_variates`."""
    log: dict[str, float]
    calendar: dict[str, Any] | None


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

    entry: RunEntry | None = None
    """This site's entry into the run; on rank 0 only."""
    site: Site
    """The protocol of this site; on rank 0 only."""
    reporter: Reporter | None = None
    """On rank 0 only, once the site has joined with something to train."""
    self_check: SelfCheck | None = None
    """``None`` without a launcher, and in runs of earlier releases."""
    loaders: SiteLoaders
    tensors: SiteTensors
    assigned: AssignedBuffers
    whole: WholeModel | None = None
    """``None`` in runs of earlier releases, which share only the weights that are trained from the start."""
    writes: SiteWrites
    traits: ReplicaTraits | None = None
    variates: ControlVariates | None = None
    validation_number: int | None = None
    """Names the present validation alike on all machines, and grows; ``None`` if only this machine validates now."""
    has_calendar = False
    """See :attr:`RunEntry.has_calendar`."""
    format: int
    """The format of the run."""
    key: str
    """See :attr:`RunEntry.key`."""
    last_step = math.inf
    """The step at which the run's calendar ends, unless the run is stopped earlier."""
    has_last_model = False
    """Whether this machine has taken its last round."""

    def __init__(
        self,
        loop: SiteLoop,
        plan: Plan,
        leader: Leader,
        run: Callable[[Callable[[], Coroutine[Any, Any, T]]], T],
    ) -> None:
        self.loop = loop
        self.plan = plan
        self.leader = leader
        self.run: Any = run
        """Runs a coroutine on rank 0, and returns its result on all ranks."""
        self._store: Store | None = None
        self.active = False
        """Whether the site has joined, and has not finished."""
        self.before_last_reading: Callable[[], None] = lambda: None
        self._started_at = hosted.started_at()
        self._validation = ValidationChoice()
        self._length_notice = LengthNotice()
        self._may_skip = False
        self._sums = BatchSums()
        self._next_sync = -1
        self._planned_step = -1
        """The step for which :meth:`before_step` has run."""
        self._counted_step = -1
        """The last step that the protocol has been told of."""
        self._counted_at = 0.0
        self._has_stepped = False
        self._sees_updates = False
        """Whether the loop calls :meth:`before_update`."""
        self.numbers: dict[str, float] = {}
        """The counts for logs, as of the last sync."""

    # ------------------------------------------------------------------ start

    def enter(self, url: str, options: SiteOptions, store_options: Mapping[str, Any]) -> bool:
        """Enter the run, which needs no model yet. Return whether it began with the ``slow_link`` of 0.1.0, which it keeps.

        Raises:
            ValueError: the address, the secret or the plan is wrong.
        """

        async def enter() -> tuple[int, int | None, bool, int, str]:
            store = self._store = open_store(url, store_options)
            self.entry = await joining.enter(store, options, self.plan, rank_zero_warn, say=rank_zero_info)
            return self.entry.number, self.entry.defaults, self.entry.has_calendar, self.entry.format, self.entry.key

        number, version, self.has_calendar, self.format, self.key = self.run(enter)
        if version is not None:
            given = self.plan
            self.plan = defaults.of_format(version, given)
            if self.leader.leads:
                defaults.say_continues(self.plan, given)
        # Earlier runs without a calendar have no use for the names of data.
        reads = self.leader.leads and (self.has_calendar or self.format >= 4)
        self.loaders = SiteLoaders(
            number, options.shares, options.folder, DataNames(self.key, reads, self.leader.total)
        )
        self.loaders.divides_any_order = self.format >= 4
        own_seed = torch.initial_seed() % 2**62
        if self.leader.tell(own_seed) != [own_seed]:
            self.loaders.seed_of_rank = dist.get_rank()
        return bool(version == 3)

    def is_undone(self, checkpoint: Any) -> bool:
        """Return whether ``dopt rewind`` has come after a checkpoint, which then must not be resumed. Collective."""
        return bool(self.run(lambda: rewound.is_undone(self.entry, checkpoint)))

    def join(self, saved: dict[str, Any] | None, reseed: Callable[[int, int], None], ledger: Ledger) -> None:
        """Load the run's model, or start the run from the module's, and move the loop to the run's step.

        Args:
            saved: From :meth:`own_state`, if training is resumed.
            reseed: Gives this site random numbers of its own, by its number and first step.
            ledger: Counts bytes and waits.

        Raises:
            ValueError: the run has a different model, is behind the checkpoint, or is another one that has ended.
        """
        loop = self.loop
        leader = self.leader
        self._account = StoreAccount(ledger)
        self.tensors = leader.tensors = tensors = site_tensors(loop, saved or {})
        self.assigned = AssignedBuffers(leader, (saved or {}).get("assigned", ()))
        layout = Layout(self.plan, tensors.parameters, tensors.buffers, tensors.dtype)
        self.follow_optimizers()
        end, estimate = loop.ends()
        start = SiteStart(loop, tensors, saved, self._started_at)
        self._frozen = start.frozen
        self._rates = start.rates
        if saved:
            self._validation.takes_own = saved.get("validates_own", False)
        progress = loop.progress() if self.has_calendar else None
        if self.entry is not None:
            self.site = Site(self.entry, layout, self.assigned, end, estimate, progress, self._started_at)
        self.run(lambda: start.restore_live(self.site))
        present = tensors.present()
        trained = {name: present[name] for name in tensors.parameters}
        self.writes = SiteWrites(trained.values())
        self.traits = attach_traits(layout, loop, trained, first_edition=self.format < 3)
        self.variates = variates_of(self.traits)
        if self.variates is not None and leader.leads:
            self.site.variates = SiteVariates(self.variates, self.site.client)

        self._share_whole_model(saved or {})

        async def join() -> tuple[JoinedRun, _SyncState]:
            if self.has_calendar:
                await gathering.announce_length(self.site.entry, progress)
            run = await start.join(self.site)
            self.site.member.ranks = dist.get_world_size()
            return run, self._state()

        with self._copies.following():
            run, state = self.run(join)
        self.writes.synced()
        if self.whole is not None:
            self.whole.joined()
        self.active = True
        self._account.start_clock()
        self._joined_run: JoinedRun = run
        if run["stores_constants"]:
            self._store_constants()
        start.seed(run, self.loaders, reseed)
        self._follow(state)
        if self.has_calendar and self.format >= 4:
            self.self_check = SelfCheck(leader, self.site if leader.leads else None, self.key)
        self._start_reporter()

    def _share_whole_model(self, saved: Mapping[str, Any]) -> None:
        if self.format < 3:
            return
        self.whole = WholeModel(self.loop, self.leader, self.run, self._frozen, self.assigned, saved)
        if self.leader.leads:
            self.whole.connect(self.site)

    def _follow_added(self, added: list[str]) -> None:
        """Treat the weights that the run has added like those that it has begun with."""
        if not self.tensors.follow(added):
            return
        present = self.tensors.present()
        trained = {name: present[name] for name in self.tensors.parameters}
        self.writes.watch(trained.values())
        if self.traits is not None and self.leader.leads:
            self.traits.close()
            self.traits = attach_traits(self.site.layout, self.loop, trained, first_edition=self.format < 3)

    def _start_reporter(self) -> None:
        if self.leader.background is None or self.site.ended:
            return
        present = self.tensors.present()
        trained = [present[name] for name in self.tensors.parameters]
        devices = devices_in_words(trained[0].device, dist.get_world_size())
        gradient_bytes = sum(parameter.numel() * parameter.element_size() for parameter in trained)
        self.reporter = Reporter(self.site, devices, gradient_bytes)
        if self.self_check is not None and self.self_check.exchange is not None:
            self.reporter.verdict = self.self_check.exchange.verdict
        self.leader.background.run(self.reporter.start())

    def follow_optimizers(self) -> None:
        """Take the loop's present optimizers."""
        self._copies = CopiesOfWeights(self.loop.optimizers)
        if self.variates is not None:
            self.variates.follow(self.loop.optimizers)
        if self.whole is not None:
            self.whole.unfrozen.watch(self.loop.optimizers)

    def _store_constants(self) -> None:
        blob, groups = constants(self.loop, self.tensors, in_groups=self.whole is not None)
        self.run(lambda: self.site.store_constants(blob, groups))

    # ------------------------------------------------------------------ steps

    def before_step(self, may_skip: bool) -> None:
        """Skip the steps that this site has no time for, if the loop can follow. Further calls within a step do nothing."""
        if self._planned_step == self.loop.step:
            return
        self._may_skip = may_skip
        self.assigned.before_step()
        if self.whole is not None:
            self.whole.before_step()
        skips = 0
        next_sync = self._next_sync
        if self.leader.leads:
            if may_skip:
                skips = self.site.skip(self.loop.next_save())
            next_sync = self.site.next_sync  # it moves when a silent store answers again
        skips, self._next_sync = self.leader.tell(skips, next_sync)
        self._jump(skips)
        self._planned_step = self.loop.step
        if self.self_check is not None:
            self.self_check.before_step(self.loop.optimizers)

    def find(self, kind: str, line: str) -> None:
        """Warn of something that makes the run's result doubtful, on all machines if the run checks itself."""
        if self.self_check is None:
            rank_zero_warn(line)
        else:
            self.self_check.find(kind, line)

    def add_samples(self, count: Tensor | float, length: int = 0) -> None:
        """Add a batch to the site's weight; see :func:`~.batches.count_of`. ``length`` is its number of samples, if known."""
        self._sums.length += length
        self._sums.count = self._sums.count + count

    def add_loss(self, loss: Tensor, factor: float = 1.0) -> None:
        """Note the loss of a batch for ``dopt status``."""
        if self.leader.leads and loss.numel() == 1:
            self._sums.loss = self._sums.loss + loss.detach().reshape(()).float() * factor
            self._sums.losses += 1

    def add_validation(self, metrics: Mapping[str, Any]) -> None:
        """Note the loss and the accuracy of a validation for ``dopt status``."""
        loss = validation_loss(metrics)
        if loss is not None and self.reporter is not None:
            self.reporter.validated(loss, validation_accuracy(metrics), self.loop.step)

    def before_update(self, optimizer: Optimizer) -> None:
        """Look for weights that the forward pass has written, unless the optimizer may have changed some since."""
        self._sees_updates = True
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
        if self.whole is not None and not self._has_stepped:
            self._after_first_step()
        if self.traits is not None:
            self.traits.stepped()
        if self.loop.step < self._next_sync and not ends:
            return False
        self._sync(partial(self._sync_site, ends))
        return True

    def _after_first_step(self) -> None:
        self._has_stepped = True
        self.assigned.look()
        (written,) = self.leader.total(self.writes.found())
        with self._copies.following():
            self.run(lambda: self.site.after_first_step(bool(written), self._sees_updates))
        self.writes.synced()

    def _count_steps(self) -> int:
        """Tell the protocol of the steps since the last call, and return their number."""
        steps = self.loop.step - self._counted_step
        if not steps:
            return 0
        now = time.perf_counter()
        if self.leader.leads:
            for _ in range(steps):
                self.site.stepped((now - self._counted_at) / steps)
        self._counted_step = self.loop.step
        self._counted_at = now
        return steps

    def paused(self, seconds: float) -> None:
        """Leave a pause out of the time of the next step, so that this site does not take itself for slow."""
        self._counted_at += seconds

    def _jump(self, steps: int) -> None:
        if steps > 0:
            self.loop.skip(steps)
            self._counted_step = self.loop.step

    # ------------------------------------------------------------------ a sync

    def _sync(self, on_leader: Callable[[], Coroutine[Any, Any, _SyncState]]) -> None:
        """Hand the work since the last sync to the protocol, wait for it, and follow its result. Collective."""
        self.tensors.check(may_freeze=self.whole is not None)
        self.assigned.look()
        if self.whole is not None:
            self.whole.before_sync()
        # Writes of the user's code are looked for before the sync, which writes weights itself.
        self.writes.compare()
        self._report_work()
        if self.reporter is not None:
            self.reporter.waits = True
        began = time.perf_counter()
        with phase("wait"), self._copies.following():
            state = self.run(on_leader)
        self.writes.synced()
        self._account.count_wait(time.perf_counter() - began)
        if self.reporter is not None:
            self.reporter.synced(self._account.waited, self._account.sent)
        # The moments of weights that were not finite or far off would spoil the restored ones.
        if state["spoiled"]:
            for optimizer in self._copies.optimizers:
                optimizer.state.clear()
        self._follow(state)

    def _report_work(self) -> None:
        """Tell the protocol of the samples and the writes of all ranks. Collective."""
        sums = self._sums
        count, written = self.leader.total(float(sums.count), self.writes.found())
        self._sums = BatchSums()
        if not self.leader.leads:
            return
        if self.has_calendar and (progress := self.loop.progress()) is not None:
            self.site.report(progress, self._may_skip)
        self.site.member.data = self.loaders.name
        self.site.member.rate = scheduled_share(self.loop.optimizers)
        if written:
            self.site.overwritten()
        if not math.isfinite(count):
            return
        self.site.trained(count, sums.mean_loss())
        if self.reporter is not None:
            samples = sums.length * dist.get_world_size()
            self.reporter.trained(samples or count, count, float(sums.loss), sums.losses)

    async def _sync_site(self, ends: bool) -> _SyncState:
        if ends:
            self.site.counter.end_here()
        await self.site.sync()
        return self._state()

    def _state(self) -> _SyncState:
        """Count the bytes sent, and return the state that all ranks need after a sync."""
        site = self.site
        self._account.count_bytes(site)
        calendar = site.calendar
        if calendar is not None and not site.ended:
            self._length_notice.update(calendar, site.member.report())
        return _SyncState(
            step=site.step,
            next=site.next_sync,
            model=site.model_id,
            ended=site.ended,
            spoiled=site.standing.spoiled,
            added=site.added,
            variates=changed_variates(site),
            log=metrics_of(site),
            calendar=None if calendar is None else calendar.plain(),
        )

    def _follow(self, state: _SyncState) -> None:
        """Move the loop to the leader's step, and stop it if nothing is left to train."""
        if state["calendar"] is not None:
            calendar = Calendar.from_plain(state["calendar"])
            self.last_step = calendar.last_step()
            self.loop.follow(calendar)
        self._jump(state["step"] - self.loop.step)
        self._next_sync = state["next"]
        self.numbers = state["log"]
        self._follow_added(state["added"])
        if self.variates is not None:
            share_variates(self.variates, state["variates"], self.leader)
        self._validation.synced(state["model"])
        self._counted_step = self.loop.step
        # The wait for a round must not count as time of the next step, or the site would take itself for slow.
        self._counted_at = time.perf_counter()
        if state["ended"]:
            self.has_last_model = True
            if self.whole is not None:
                self.whole.after_last_round()
            self.loop.stop()

    # ------------------------------------------------------------------ the run's model

    def anchors(self) -> dict[str, Tensor]:
        """Return the run's model on rank 0, which makes room for a copy of it. Collective."""
        self.assigned.look()
        if not self.leader.leads:
            return {}
        self.site.make_room()
        return self.site.anchors()

    def before_validation(self) -> None:
        """Put the run's model into the module until :meth:`after_validation`, if :class:`ValidationChoice` takes it."""
        if self.reporter is not None:
            self.reporter.validates = True
        if not self.active or self.tensors.shown:
            return
        self.assigned.leave_steps()
        self._validation.begin(self.loop.step)
        if not self._validation.takes_own:
            self.show()

    def show(self) -> None:
        """Put the run's model into the module, until :meth:`after_validation`, even if it has been validated before."""
        self.tensors.show(self.anchors())
        self.writes.mark()

    @property
    def module_is_as_validated(self) -> bool:
        """Whether a checkpoint takes the module as it is, so that it holds the weights that its metrics are of."""
        return self.tensors.shown or self._validation.own_validated_at == self.loop.step

    def after_validation(self) -> None:
        """Continue with the site's own weights, or with those that the user's code has written."""
        if self.reporter is not None:
            self.reporter.validates = False
        if not self.active:
            return
        self.assigned.look()
        if self.tensors.hide():
            self.writes.continue_from_mark()

    def own_state(self, collective: bool, copies: bool = True) -> dict[str, Any]:
        """Return what a resumed site needs besides the run. Its weights and error feedback need all ranks."""
        own: dict[str, Any] | None = None

        # The state is not returned, since the leader would then send it to all ranks.
        async def read() -> None:
            nonlocal own
            own = await self.site.state_dict(copies, copies_live=self.tensors.shown)

        if collective and self.active:
            self.assigned.look()
            self._report_work()
            with self.tensors.own_weights():
                self.run(read)
        return {
            **self._frozen.state_dict(),
            "toggled": toggled(self.tensors),
            "assigned": self.assigned.names,
            "run": self._joined_run["creator"],
            "number": self.loaders.number,
            "began": self.loaders.began,
            "rates": self._rates,
            "validates_own": self._validation.takes_own,
            "loop": self.loop.state_dict(),
            "own": own,
        }

    # ------------------------------------------------------------------ end

    def take_last_rounds(self) -> None:
        """End at the present step, and put the last model into the module, unless that has happened. Collective."""
        if self.active and not self.has_last_model:
            self._count_steps()
            self._sync(partial(self._sync_site, ends=True))
        if self.active and self.whole is not None:
            self.whole.after_last_batch()

    def finish(self) -> None:
        """Contribute the last steps, leave the run's model in the module, and see to it that it can be exported."""
        if not self.active:
            return
        self._count_steps()
        if self.run(self._lacks_constants):
            self._store_constants()
        self._sync(self._finish_site)
        self.active = False
        if self.leader.leads:
            self.site.history.anchors.clear()  # the module holds them now, and the end of a fit copies it
        if self.whole is None:
            self._frozen.warn_if_moved()
        else:
            self.whole.finished()

    def after_last_hooks(self, all_have_written: bool = False) -> None:
        """Agree on the weights that hooks have written after :meth:`finish`, and compare the result with the other machines'.

        Args:
            all_have_written: Whether the machines may have loaded different weights, although this one's are unchanged.
        """
        if self.active:
            return
        if self.whole is not None:
            self.whole.after_last_hooks(all_have_written)
        if self.self_check is not None:
            self.self_check.finish(self.loop.module, self.run)

    async def _lacks_constants(self) -> bool:
        return not self._joined_run["stores_constants"] and await self.site.lacks_constants()

    async def _finish_site(self) -> _SyncState:
        await self.site.finish()
        state = self._state()
        # The loop has ended by itself, and need not be stopped.
        state["ended"] = False
        return state

    def close(self, failed: bool) -> None:
        """Remove all hooks, and release the store. Not collective."""
        if self.active:
            self.tensors.hide(agree=False)
        if self.traits is not None:
            self.traits.close()
        if self.variates is not None:
            self.variates.close()
        if self.whole is not None:
            self.whole.unfrozen.close()
        if self.self_check is not None:
            self.self_check.close()
        was_interrupted = self.active
        self.active = False
        store, self._store = self._store, None
        if was_interrupted and self.leader.leads:
            self._say_goodbye(self.site.leave())
        if store is not None and self.reporter is not None:
            self.before_last_reading()
            state = readings.STOPPED if was_interrupted or self.site.stopped else readings.FINISHED
            self._say_goodbye(self.reporter.end(state), LAST_READING_SECONDS)
            self._say_goodbye(self.reporter.save_own_copy())
        if store is not None:  # a host would wait for this machine
            self._say_goodbye(store.close())
        self.leader.close(failed)

    def _say_goodbye(self, goodbye: Coroutine[Any, Any, None], seconds: float = GOODBYE_SECONDS) -> None:
        """Run a last request on rank 0, if the store answers soon."""
        assert self.leader.background is not None
        with contextlib.suppress(OSError, asyncio.TimeoutError):
            self.leader.background.run(asyncio.wait_for(goodbye, seconds))
