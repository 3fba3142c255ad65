"""``attach``: a plan around the optimizer of any training loop, with the mean model and the checkpoints of the strategies."""

from __future__ import annotations

import atexit
import math
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any, Literal, NoReturn

import torch
import torch.distributed as dist
from torch import Tensor, nn
from torch.optim import Optimizer

from lightning_dopt import plans
from lightning_dopt._utils.checks import check_choice, check_duration, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt.checkpoints import copies, own_paths, rank_store, replica_files, rng, tensors, whole_files
from lightning_dopt.checkpoints.replica_files import KEY
from lightning_dopt.comm import Ledger, ProcessGroupWorld, SyncError, contributors, groups, outside, plain
from lightning_dopt.comm.reminder import say
from lightning_dopt.engine import Engine, equal
from lightning_dopt.engine.placement import Offload, check_offload
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.layouts import conform_states
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.lightning._private import is_lost_connection
from lightning_dopt.loops import calls, extras, signals
from lightning_dopt.loops.collectives import UserCollectives
from lightning_dopt.loops.loop import UserLoop, advance, counting_schedulers
from lightning_dopt.loops.steps import Steps
from lightning_dopt.loops.weights import Weights, plain_name
from lightning_dopt.plan import Plan
from lightning_dopt.processes import failure, rendezvous, stop_step, watch
from lightning_dopt.strategies.base import anchor_model, checks, consensus, embeddings, machines, start
from lightning_dopt.strategies.base.driver import LoopDriver, MachineEngine, make_engine
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.sites import hosted

State = dict[str, Any]

AT_SIGNAL = "sigterm.ckpt"
"""The checkpoint after SIGTERM, beside the last one, of a loop that has not said where it resumes from."""
INTERRUPTED = "lightning_dopt.interrupted"
"""The entry with the step, in a file that one rank has saved alone."""
IDLE_PASSES = 100
"""Passes through the body of :meth:`Run.steps` without a step, after which the loop counts as endless."""


class Run(Steps):
    """One replica for each process, synchronized by a plan at the steps of its optimizer. ``attach`` is another name for it.

    All ranks start from rank 0's weights, and must take the same number of steps. After :meth:`finish`, or the end of a ``with``
    block, they hold the mean model. Call all methods on all ranks. Without a process group, one is made from torchrun's variables.

    Under ``dopt host`` and ``dopt join``, or with an address, the ranks are one machine of a run that others join and leave. They
    average their gradients in every step, the plan holds between the machines, and the run's model takes the place of the mean.

    Args:
        model: On this rank's device, and not wrapped in DDP or FSDP.
        optimizer: Its optimizer, or several. Steps of the first are those that the plan counts.
        plan: A plan, such as ``plans.slow_link(within=8)``, or the name of a method. An address means ``slow_link`` there.
            The name ``"slow_link"`` is a preset: ``evaluate`` and ``offload`` are ``"auto"`` unless you give them, and on several
            machines the ranks of each form one replica.
        scaler: The ``GradScaler`` of float16 training.
        evaluate: What :meth:`mean_model` and checkpoints hold: ``"anchor"`` is the model of the last round, and sends no weights.
            ``"auto"`` takes it where the mean of all replicas would hold up a run of ``slow_link``.
        offload: Keep anchors, outer optimizers and error memories in main memory; ``"auto"`` if the device is short of memory.
        timeout: How long a rank waits for others before it raises an error; a number means seconds.
        url: The folder or bucket of a run, as for :class:`SiteStrategy`.
        site_options: With an address: ``name``, ``min_sites``, ``quorum``, ``grace``, ``closer``, ``averaging``, ``pace`` and
            ``store_options`` of :class:`SiteStrategy`.
    """

    plan: Plan
    """The plan over the slow links."""
    _preset: Mapping[str, Any] = {}
    """The options that the name of the plan sets."""
    finished = interrupted = _started = _in_block = False
    left_out: frozenset[str] = frozenset()
    """Names of weights that need not be saved, such as the frozen base of LoRA."""
    site_number = 0
    """The number that a hosted run or a bucket has given this machine, to choose its data by; 0 with fixed ranks."""
    at_site = False
    """Whether the ranks are one machine of a hosted run or at a bucket."""

    def __new__(cls, *args: Any, **options: Any) -> Any:
        """Create a :class:`SiteRun` under ``dopt host`` and ``dopt join``, and for an address."""
        plan = args[2] if len(args) > 2 else options.get("plan")
        if cls.at_site or not is_site(plan, options.get("url")):
            run = super().__new__(cls)
            if cls is Run and plan in (None, "slow_link"):
                run._preset = {name: "auto" for name in ("evaluate", "offload") if name not in options}
            return run
        if cls is not Run:
            raise RefusalError(f"{cls.__name__}: derive it from SiteRun to train in a hosted run or at a bucket")
        from lightning_dopt.loops.site import SiteRun  # which derives from this class

        return super().__new__(SiteRun)

    def __init__(
        self,
        model: nn.Module,
        optimizer: Optimizer | Sequence[Optimizer],
        plan: Plan | str | Path = "slow_link",
        *,
        scaler: Any = None,
        evaluate: Literal["auto", "consensus", "anchor"] = "consensus",
        offload: Offload = False,
        timeout: timedelta | float = timedelta(minutes=30),
        url: str | Path | None = None,
        site_options: Mapping[str, Any] | None = None,
    ) -> None:
        inner: list[Any] = list(optimizer) if isinstance(optimizer, Sequence) else [optimizer]
        for k, each in enumerate(inner):
            if type(each).__name__ == "AcceleratedOptimizer":  # its step() is called for each accumulated batch
                inner[k], scaler = each.optimizer, scaler or each.scaler
        _refuse_unsuitable(model, inner)
        self.weights = Weights(model, inner)
        module = self.weights.module
        scaler = scaler if scaler is not None and scaler.is_enabled() else None
        self.loop = UserLoop(module, inner, scaler)
        evaluate = self._preset.get("evaluate", evaluate)
        offload = self._preset.get("offload", offload)
        self._evaluate = check_choice("attach", "evaluate", evaluate, ("consensus", "anchor", "auto"))
        self._offload = check_offload("attach", offload)
        self.timeout = check_duration("attach", "timeout", timeout)
        self.device = inner[0].param_groups[0]["params"][0].device
        among_ranks = self._choose_plan(plan, url, dict(site_options or {}))
        checks.check_optimizers(among_ranks, inner, "", "GradScaler" if scaler else "")
        _connect_ranks(self.device, self.timeout, among_ranks)
        self.global_rank, self.world_size = dist.get_rank(), dist.get_world_size()
        self.node_rank = int(os.environ.get("GROUP_RANK", os.environ.get("NODE_RANK", self.global_rank)))
        self.checkpoint_io, self.store = whole_files.WholeFiles(), rank_store.RankStore(self)
        outside.begin()
        with calls.before_the_run("attach"):
            checks.refuse_unequal_ranks(f"{among_ranks!r}, {evaluate=}", module, {})
            start.share_start(module)
        self._among_ranks = among_ranks
        self._follows_machines = isinstance(plan, str) and among_ranks == plans.slow_link()
        world = self.world = self._make_world()
        world.ledger = self.ledger = Ledger(outside=outside.tally())
        """The bytes that this rank has sent, and the seconds that it has waited."""
        super().__init__(LoopDriver(self.loop, self._make_engine), model)
        self._make_consensus()
        self.values: dict[str, Any] = {}
        """The plain values of checkpoints, such as the epoch: those of :meth:`resume`, updated by :meth:`save`."""
        self.save_at_signal: Callable[[], Any] | None = None
        """Writes the checkpoint after SIGTERM on all ranks, and returns its path. :meth:`resume` sets it."""
        self._save_beside: Callable[[], Any] | None = None
        self.save_alone: Callable[[str], Any] | None = None
        """Writes this replica under a name, without any other rank, and returns its path or ``None``."""
        self._first_step = 0
        self._digests = equal.digests(module.parameters())
        self._written: Any = None
        self._result_step: int | None = None  # after this step, the mean model is the result as it is
        self._watch_ranks()
        atexit.register(self._at_exit)
        self._hooks.callback(atexit.unregister, self._at_exit)
        self._enter()

    def _make_world(self) -> ProcessGroupWorld:
        """Connect the ranks for the plan. On several machines, ``slow_link`` follows their layout."""
        if not machines.crosses_by_gloo(self._among_ranks, self.world_size):
            return ProcessGroupWorld(self.timeout)
        per_machine = machines.ranks_per_machine()
        if per_machine == self.world_size:
            return ProcessGroupWorld(self.timeout)
        if self._follows_machines:
            self._set_within(per_machine)
        world = ProcessGroupWorld(self.timeout, "gloo")
        world.site_backend = groups.fastest_backend(self.device)
        return world

    def _set_within(self, within: int) -> bool:
        """Let so many ranks form a replica, and return whether that is a change."""
        plan = _slow_link_within(within)
        if plan == self._among_ranks:
            return False
        self.plan = self._among_ranks = plan
        self._may_clip_first = True
        machines.tell_replicas(within)
        return True

    def _make_engine(self, index: OptimizerIndex) -> Engine:
        kind = MachineEngine if self.at_site else Engine
        return make_engine(self._among_ranks, self.loop.module, index, self.world, True, self._offload, kind)

    def _make_consensus(self) -> None:
        self.consensus = consensus.ConsensusModel(self.engine, self.loop.module)
        self.consensus.evaluate = self._evaluate
        self.consensus.is_last_step = lambda: self._result_step == self.step or self.has_ended

    def _choose_plan(self, plan: Any, url: str | Path | None, site_options: State) -> Plan:
        """Return the plan among the ranks."""
        if site_options:
            raise RefusalError(f"attach(site_options={site_options!r}): needs an address, `dopt host` or `dopt join`")
        plan = embeddings.with_dense_tables(as_part("attach", "plan", plan, Plan, plans.published()), self.loop.module)
        if self._evaluate == "anchor":
            anchor_model.check_anchors("attach", plan)
        checks.refuse_unmeasured_errors(plan, [])
        self.plan = plan
        return self.plan

    def _watch_ranks(self) -> None:
        world, store = self.world, contributors.default_store()
        self.watch = watch.Watch(
            store, world.rank, world.size, waiting_step=lambda: world.waiting_step, waits=self.ledger.waits.oldest
        )
        world.diagnose = self.watch.diagnose
        own = stop_step.store_of_run()
        self._calls = calls.Calls(own, self.watch)
        self._signal = signals.StopStep(own, world.rank, world.size, self.timeout)
        self._hooks.callback(self._signal.close)
        self.watch.on_poll = self._poll
        self.watch.start()

    def _poll(self) -> None:
        with suppress(RuntimeError):  # the store has ended with rank 0, which the watch reports
            self._signal.poll()
            self._calls.poll()

    def _enter(self) -> None:
        if checks.warn_of_silence(self.engine, math.inf, self.world_size):
            self.driver.never_warn()
        if self.world_size > 1 and any(sync.when.period != 1 for sync in self.plan):
            self._collectives = UserCollectives()

    @property
    def engine(self) -> Engine:
        """The engine of the plan among the ranks."""
        return self.driver.engine

    @property
    def step(self) -> int:
        """The complete steps of the run, with those before a resume and those that loss scaling or this machine has skipped."""
        return self.loop.step

    def gather(self, value: Any, where: str = "agreement of all ranks") -> dict[int, Any]:
        """Return plain data of all ranks, by rank. A rank that waits for long says ``where``."""
        if self._collectives is not None:
            self._collectives.excuse()
        with failure.answers(where, self.global_rank, self.engine.step, self.watch):
            return dict(enumerate(plain.all_gather(value)))

    # ------------------------------------------------------------------ steps

    def steps(self, total: int, schedulers: Any = (), *, every: int | None = None) -> Iterator[int]:
        """Yield the number of complete steps before each optimizer step, like ``range(run.step, total)``.

        In a hosted run or at a bucket, a machine that is slow or joins late leaves numbers out.

        Args:
            total: The step at which the run ends.
            schedulers: One or several schedulers of the learning rate, which count the steps of the run. They are advanced here.
            every: The steps that complete a multiple of this number are not left out for slowness, such as those that save.

        Raises:
            ValueError: the body of the loop never steps the optimizer.
        """
        schedulers = counting_schedulers(schedulers)
        periods = [] if every is None else [check_int("run.steps", "every", every, 1)]
        self.begin(check_int("run.steps", "total", total, 0), periods)
        idle = 0
        while True:
            for scheduler in schedulers:
                advance(scheduler, self.step)
            if self.has_ended:
                return
            self.stop_if_signaled()
            self.skip()
            for scheduler in schedulers:
                advance(scheduler, self.step)
            before = self.step
            yield before
            idle = idle + 1 if self.step == before else 0
            if idle >= IDLE_PASSES:
                raise RefusalError(
                    f"run.steps: the loop has not stepped the optimizer in {idle} passes; take one step in each, and accumulate "
                    "gradients in a loop within it"
                )

    def begin(self, total: int, periods: Sequence[int] = ()) -> None:
        """Announce a loop that follows :attr:`step` up to ``total``; see :meth:`steps`."""
        if self.finished:
            raise RuntimeError("attach: the run has ended; attach the model again to train it further")
        self.loop.total, self.loop.periods = total, list(periods)

    @property
    def has_ended(self) -> bool:
        """Whether a loop that follows :attr:`step` has nothing left to train."""
        return self.finished or self.loop.stopped or self.step >= self.loop.total

    def skip(self) -> None:
        """Before a step, move :attr:`step` over those that this machine has no time for. Fixed ranks take all."""

    def count(self, samples: Tensor | float) -> None:
        """Count the samples or tokens of a batch, by which machines are weighted. Fixed ranks have equal weights."""

    def _reconnect(self) -> None:
        self.driver.reconnect()
        self._make_consensus()

    def _replace_optimizer(self, position: int, optimizer: Optimizer) -> None:
        """Continue the plan as after a resume, with another optimizer."""
        if self.engine.corrections:
            raise RefusalError(
                f"attach: the plan's {self.engine.plan.corrections[0]!r} cannot follow a new optimizer; keep the attached one and "
                "clear its state, or call run.finish() and attach the new one"
            )
        optimizers = self.loop.optimizers.copy()
        optimizers[position] = optimizer
        checks.check_optimizers(self.engine.plan, optimizers, "", "GradScaler" if self.loop.scaler else "")
        self.engine.run(self.engine.wait_pending())
        self.driver.writes.compare()
        state, written = self.engine.state_dict(), self.driver.writes.was_written()
        self.loop.optimizers = optimizers
        self._reconnect()
        self.engine.load_state_dict(state)
        if written:
            self.driver.writes.write()

    def _begin_training(self) -> None:
        """Follow weights that were loaded since the model was attached."""
        if not self._started:
            self._started = True
            for optimizer in self.optimizers:
                checks.refuse_rising_rate(self.engine.plan, optimizer)
            parameters = list(self.loop.module.parameters())
            if any(self.gather(equal.digests(parameters) != self._digests).values()):
                equal.share(parameters, 0)  # buffers may have seen a batch already
                self._reconnect()

    def _before_step(self) -> None:
        self._begin_training()
        if not self._has_stepped:
            self._first_step = self.step
        self.watch.raise_if_cut_off(self.step + 1, needs_rank_0=self._in_block)
        self.stop_if_signaled()
        self.consensus.known.forget()
        self.driver.before_step()

    def _after_step(self) -> None:
        """Run the syncs of a step. Whether a rank has written its weights follows each round, and is read a round later."""
        engine, writes = self.engine, self.driver.writes
        if engine.communicates():
            self.driver.refuse_new_parameters("attach")
        rounds = [runner.rounds for runner in engine.runners]
        self.driver.after_step()
        self.loop.step += 1
        if writes.can_restart and self.world_size > 1 and rounds != [runner.rounds for runner in engine.runners]:
            if self._written is not None and self._written.wait():
                writes.restart()
            flag = torch.tensor([writes.was_written()], dtype=torch.uint8, device=self.device)
            self._written = self.world.all_reduce_max(flag, "stop")

    # ------------------------------------------------------------------ the mean model

    def agree(self, call: str) -> None:
        """Check that all ranks make the same call after the same step, and follow written weights."""
        shown, writes = self.consensus.shown, self.driver.writes
        if not shown:
            writes.compare()
        with self._calls.waiting(call, self.engine.step):
            reports = self.gather((call, self.step, writes.was_written()), f"{call}, which all ranks must reach")
        calls.refuse_unequal({rank: report[:2] for rank, report in reports.items()})
        if shown:
            return
        if self._written is not None:
            self._written.wait()
        self._written = None
        if any(report[2] for report in reports.values()):
            writes.restart()

    @contextmanager
    def mean_model(self, *, call: str = "run.mean_model()") -> Iterator[nn.Module]:
        """Within the block, the model holds the mean of all replicas. Enter it between two steps.

        Args:
            call: Names the user's call in errors.
        """
        with self._showing(call, validates=True):
            yield self.model

    @contextmanager
    def model_to_save(self, call: str) -> Iterator[None]:
        """Like :meth:`mean_model`, for a checkpoint. All ranks must enter it, even within a block of :meth:`mean_model`."""
        if self._is_shown:
            self.agree(call)
        with self._showing(call, validates=False):
            yield

    @contextmanager
    def _showing(self, call: str, validates: bool) -> Iterator[None]:
        if self.finished or self._is_shown:
            yield
            return
        self._begin_training()
        self.agree(call)
        self._show(validates)
        try:
            yield
        finally:
            self._hide()

    @property
    def _is_shown(self) -> bool:
        return self.consensus.shown

    def _show(self, validates: bool) -> None:
        is_result = self._evaluate == "anchor" and self._result_step == self.step
        self.consensus.evaluate = "consensus" if is_result else self._evaluate
        self.consensus.show()
        if not self.consensus.anchored:  # an anchor lacks the last steps
            self._result_step = self.step

    def _hide(self) -> None:
        if self.consensus.hide():
            self.driver.writes.write()
        self.driver.writes.synced()

    # ------------------------------------------------------------------ end

    def complete(self) -> None:
        """After the last step, apply the messages in flight, so that evaluations and checkpoints are of the final model."""
        if not self.finished:
            self._begin_training()
            self.agree(calls.FINISH)
            self._complete()

    def _complete(self) -> None:
        if self._result_step == self.step:  # this mean was evaluated or saved, and must not move again
            self.driver.finish(as_it_is=True)
            return
        self.driver.finish(as_it_is=self.consensus.compresses_final_mean)
        self.driver.writes.synced()
        self._result_step = self.step

    def finish(self) -> None:
        """Complete the plan, and leave the mean model on all ranks. A mean that was shown after the last step is the result."""
        if not self.finished:
            self.complete()
            self.engine.run(self.driver.copies.unite(self.engine))
            self.consensus.leave()
            self._disconnect()

    def _disconnect(self) -> None:
        self.close()
        self.watch.stop(wait=10.0)  # a thread that returns from torch while Python exits aborts the process
        self.world.close()

    def close(self) -> None:
        """Remove all hooks, and leave this replica's weights as they are. It waits for no other rank."""
        self.finished = True
        self.watch.stop()
        self._hooks.close()
        self.driver.close()
        self.engine.flat.release()

    def __enter__(self) -> Run:
        self._in_block = True
        return self

    def __exit__(self, kind: Any, error: BaseException | None, traceback: Any) -> None:
        if error is None:
            self.finish()
        elif not self.finished:
            self._fail(error)

    def _fail(self, error: BaseException) -> None:
        """Tell the other ranks of an error, and end the run. If other machines are lost, save this replica."""
        self.interrupted = self.watch.saving = True
        try:
            self.watch.failed(error, self.engine.step + 1)
            is_lost = isinstance(error, SyncError) or is_lost_connection(error)
            if is_lost and rendezvous.apart(self.world_size):
                self._rescue()
        finally:
            self.close()

    def _rescue(self) -> None:
        """Save the first replica of this machine, if it has trained, under a name that replaces no complete checkpoint."""
        has_trained = self._has_stepped and self.step > self._first_step
        is_first = os.environ.get("LOCAL_RANK", "0") == "0"
        if self.save_alone is None or self.at_site or failure.may_spoil_weights(self.plan):
            return
        if has_trained and is_first:
            with rank_store.warns_on_error("this replica cannot be saved"), self.consensus.own():
                if path := self.save_alone(f"interrupted-rank{self.global_rank}"):
                    say(f"[rank {self.global_rank}] has saved its replica of step {self.step} as {path}")

    def _at_exit(self) -> None:
        error = getattr(sys, "last_value", None)
        if error is not None:  # it has ended a script without a `with` block
            self._fail(error)
        elif self._has_stepped:
            rank_zero_warn(
                "run.finish() was not called, so each process has ended with its own weights instead of the shared model; call it "
                "after the last step, or use `with dopt.attach(...)`"
            )
        self.watch.stop(wait=2.0)

    def stop_if_signaled(self) -> None:
        """Between two steps, save and raise ``SystemExit`` if all ranks stop here after SIGTERM."""
        if not self.finished and self._signal.is_due(self.step):
            self._stop()

    def _stop(self) -> NoReturn:
        self.consensus.is_stopping = lambda: True
        save = self.save_at_signal or self._save_beside
        if save is None:
            rank_zero_warn(
                f"SIGTERM: stopped after {self.step} steps without a checkpoint; run.resume(path) before the loop says "
                "where to save"
            )
        else:
            path = save()
            rank_zero_info(f"SIGTERM: stopped after {self.step} steps, and saved {path}")
        self.gather(None)  # rank 0 holds the store, from which others may still read the step
        self._disconnect()
        raise SystemExit(signals.STATUS)

    # ------------------------------------------------------------------ state

    def _weights(self) -> State:
        optimizers = [each.state_dict() for each in self.optimizers]
        return {**self.weights.state_dict(self.left_out), "optimizer_states": optimizers}

    def _load_weights(self, state: State) -> None:
        self.weights.load_state_dict(state, strict=not self.left_out)
        for optimizer, saved in zip(self.optimizers, state["optimizer_states"], strict=True):
            optimizer.load_state_dict(saved)
        conform_states(self.optimizers)

    def _refuse_finished(self) -> None:
        if self.finished:
            raise RuntimeError("attach: the run has ended, and the model holds its result; save that with torch.save")

    def _own_state(self) -> State:
        self._refuse_finished()
        self.engine.run(self.engine.wait_pending())
        scaler = self.driver.scaler and self.driver.scaler.state_dict()
        state = {**self._weights(), "engine": self.engine.state_dict(), "scaler": scaler, "rng": rng.rng_state()}
        return state | {"step": self.step, "is_result": self._result_step == self.step}

    def state_dict(self) -> State:
        """Return a copy of this rank's weights, optimizers, scaler, random generators and plan."""
        with self.consensus.own():
            return copies.copied(self._own_state(), "cpu")

    def load_state_dict(self, state: State) -> None:
        """Continue exactly where :meth:`state_dict` was taken on this rank."""
        self.engine.run(self.engine.wait_pending())
        if self._follows_machines:
            begun = machines.within_as_begun(state["engine"]["plan"], _slow_link_within, self.world_size)
            if begun is not None and self._set_within(begun):
                self._reconnect()
        self._load_weights(state)
        names = {key: list(map(plain_name, state["engine"].get(key, ()))) for key in ("zero_rates", "masked")}
        self.engine.load_state_dict(state["engine"] | names)  # earlier releases took the names of a compiled model
        if self.driver.scaler and state["scaler"]:
            self.driver.scaler.load_state_dict(state["scaler"])
        rng.set_rng_state(state["rng"])
        self.driver.writes.begin_again()
        self.loop.step = state.get("step", self.engine.step)
        self._result_step = self.step if state.get("is_result") else None
        self._started = True

    def save(self, path: Any, **more: Any) -> None:
        """Save the mean model in ``path``, and each rank's state in ``path.replicas/``.

        Args:
            path: A file or an address.
            **more: Objects with a ``state_dict()``, and plain values such as ``epoch=3``, which also go into :attr:`values`.
        """
        objects, values = extras.split(more)
        states = extras.states(objects, self.values | values)
        self.values |= values
        self.write(path, lambda: {**self._weights(), **states})
        self.save_beside(path, partial(self.save, **objects), partial(self._checkpoint, objects))

    def _checkpoint(self, objects: State) -> State:
        return {**self._weights(), **extras.states(objects, self.values)}

    def save_beside(self, path: Any, save: Callable[[str], None], state: Callable[[], State]) -> None:
        """Say how to save in the folder of a checkpoint when training ends early.

        Args:
            path: The checkpoint.
            save: Called on all ranks after SIGTERM, unless :attr:`save_at_signal` is set.
            state: Returns what one rank saves after the loss of other machines.
        """
        folder = os.path.dirname(path)

        def save_alone(name: str) -> str:
            file = os.path.join(folder, f"{name}.ckpt")
            self.checkpoint_io.save_checkpoint(tensors.separated({**state(), INTERRUPTED: self.step}), file)
            return file

        self._save_beside = partial(_saved, os.path.join(folder, AT_SIGNAL), save)
        self.save_alone = save_alone

    def try_write(self, path: Any) -> None:
        """Warn if this rank could not save beside a checkpoint. It is no error: the loop may only read there."""
        if whole_files.is_local(path):
            with rank_store.warns_on_error(f"rank {self.global_rank} cannot save in the folder of {path}"):
                own_paths.try_write(os.path.dirname(path) or ".")

    def resume(self, path: Any, **more: Any) -> int:
        """Continue from what :meth:`save` has written, if any node has it. After SIGTERM, the run is saved there.

        Args:
            path: A file or an address.
            **more: Objects to restore, and defaults for :attr:`values`, which gets the plain values of the checkpoint.

        Returns:
            The number of complete steps.

        Raises:
            ValueError: the checkpoint is not one of :meth:`save`, or lacks one of the objects.
        """
        objects, defaults = extras.split(more)

        def restore(state: State) -> None:
            if not {"state_dict", "optimizer_states", "more"} <= state.keys():
                raise RefusalError(
                    f"run.resume: {path} was not written by run.save; load it into the model yourself, and resume from another path"
                )
            self.values |= extras.load(path, state, objects)
            self._load_weights(state)

        self.agree("run.resume()")
        self.try_write(path)
        self.values |= defaults
        found = self.gather([whole_files.exists(f"{path}{suffix}") for suffix in ("", ".replicas")])
        if any(main or (parts and not found[0][1]) for main, parts in found.values()):  # or the first node has lost it
            self.read(path, restore)
        self.save_at_signal = partial(_saved, path, partial(self.save, **objects))
        self.save_beside(path, partial(self.save, **objects), partial(self._checkpoint, objects))
        return self.step

    def write(self, path: Any, state: Callable[[], State], call: str = "run.save()") -> None:
        """Write ``state()`` of the mean model, and for each rank that of its replica together with :meth:`state_dict`."""
        self._refuse_finished()
        write = self.checkpoint_io.save_checkpoint if self.global_rank == 0 else lambda *_: None
        with self.model_to_save(call):
            mean, engine = state(), self.engine
            main = self.store.contents(mean, changing=self.consensus.swapped)
            with self.consensus.own():
                own = {**state(), KEY: self._own_state()}
                save = self.store.write(path, self.step, own, main=main, unfinished=True)
            about = {"schedules": engine.schedules(), "step": self.step, "at_site": self.at_site}
            mean[KEY] = replica_files.pointer(save.tag, self.world_size, repr(self.plan), None, **about)
            self.store.commit_state(save, mean, write, None)

    def read(self, path: Any, restore: Callable[[State], None], exact: bool = True, **options: Any) -> None:
        """Call ``restore`` with the state that this rank has written, and continue; or else with that of the mean model."""
        self.store.all_load = True
        with plain.allowed():
            main = self.store.find(path, partial(self.checkpoint_io.load_checkpoint, **options), KEY, "replicas")
            pointer = (main.entry or {}) if exact else {}
            same_kind = pointer.get("at_site", False) == self.at_site
            with replica_files.same_format(path, pointer):
                fits = same_kind and pointer.get("world_size") == self.world_size
                own = self.store.read_own(main, pointer["replicas"])[0] if fits else None
            state = own or self.store.whole(main)
        saved, interrupted_at = state.pop(KEY, None), state.pop(INTERRUPTED, None)
        restore(state)
        if own is not None:
            self.load_state_dict(saved)
        elif pointer:
            rank_zero_warn(
                f"{path} has no replicas for these ranks: all continue from the mean, with rank 0's optimizer"
            )
            self.engine.run(self.engine.wait_pending())
            self._reconnect()
            if same_kind:
                self.engine.load_schedules(pointer["schedules"])
            self.loop.step = pointer.get("step", self.engine.step)
            self._started = True
        elif exact and interrupted_at is not None:
            rank_zero_warn(f"{path} was saved by one rank alone: all continue from its replica, and the plan begins")
            self.loop.step = interrupted_at


attach = Run


def is_address(plan: Any) -> bool:
    """Return whether the argument for a plan is a folder or a bucket."""
    return isinstance(plan, os.PathLike) or (isinstance(plan, str) and "/" in plan)


def is_site(plan: Any, url: Any) -> bool:
    """Return whether these arguments make the ranks one machine of a hosted run or at a bucket."""
    return url is not None or is_address(plan) or hosted.is_launched()


def _saved(path: Any, save: Callable[[Any], None]) -> Any:
    save(path)
    return path


def _slow_link_within(within: int) -> Plan:
    return plans.slow_link(within=within)


def _connect_ranks(device: torch.device, timeout: timedelta, plan: Plan) -> None:
    if device.type == "cuda":
        torch.cuda.set_device(device)
    if not dist.is_initialized():
        failure.warn_of_stale_addresses()
        store = None if "WORLD_SIZE" in os.environ else dist.HashStore()  # type: ignore[attr-defined]
        alone: State = {} if store is None else {"store": store, "rank": 0, "world_size": 1}
        place = rendezvous.Place.of_environment()
        backend = groups.fastest_backend(device) if device.type == "cuda" else "gloo"
        if place is not None and not place.one_machine and machines.crosses_by_gloo(plan, place.size):
            backend = "gloo"
        with rendezvous.connecting(place, timeout, backend == "gloo"):
            dist.init_process_group(backend, timeout=timeout, **alone)


def _refuse_unsuitable(model: nn.Module, optimizers: Sequence[Optimizer]) -> None:
    """Refuse a model or optimizers that communicate by themselves, or that belong to another run."""
    kinds = {
        kind.__name__ for part in (*model.modules(), *model.parameters(), *optimizers) for kind in type(part).__mro__
    }
    wrappers = {"DistributedDataParallel", "DataParallel", "FullyShardedDataParallel", "FSDPModule", "DeepSpeedEngine"}
    if found := kinds & {*wrappers, "SyncBatchNorm", "ZeroRedundancyOptimizer", "DTensor"}:
        raise RefusalError(f"attach: {max(found)} communicates in every step; give a plain model and optimizer instead")
    if any(hasattr(each.step, "attached") for each in optimizers):
        raise RefusalError("attach: the optimizer belongs to another run; call finish() of that run first")
