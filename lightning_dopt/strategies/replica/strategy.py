"""ReplicaStrategy: one replica of the model for each process, synchronized by a plan."""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from typing import Any, Literal

import torch
from torch.optim import Optimizer

from lightning_dopt import plans
from lightning_dopt._utils.checks import check_choice, check_int
from lightning_dopt._utils.part import as_part
from lightning_dopt._utils.patch import patched
from lightning_dopt.checkpoints.copies import release_freed_memory
from lightning_dopt.comm import Link, ProcessGroupWorld, SyncError
from lightning_dopt.comm.leave_out import make_leave_out
from lightning_dopt.comm.link import LinkClock
from lightning_dopt.comm.links import REST, OnLostPeer, make_links
from lightning_dopt.engine import Engine
from lightning_dopt.engine.late import check_late
from lightning_dopt.engine.lost_peers import check_links
from lightning_dopt.engine.placement import Offload, check_offload
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    Precision,
    TrainerFn,
    TrainerStatus,
    _private,
)
from lightning_dopt.plan import Plan, StateDtype, Sync
from lightning_dopt.processes.stop_signal import StopSignal
from lightning_dopt.strategies.base import PlanDriver
from lightning_dopt.strategies.base.anchor_model import check_anchors
from lightning_dopt.strategies.base.checks import (
    check_late_steps,
    refuse_unequal_ranks,
    warn_of_averages,
)
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.strategies.base.consensus import ConsensusModel
from lightning_dopt.strategies.base.driver import make_engine
from lightning_dopt.strategies.base.embeddings import with_dense_tables
from lightning_dopt.strategies.base.loop import TrainerLoop
from lightning_dopt.strategies.base.meter import check_step_seconds
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.base.start import share_start
from lightning_dopt.strategies.base.written import OnWrite
from lightning_dopt.strategies.replica.around_callbacks import BeforeCallbacks, remove_callbacks
from lightning_dopt.strategies.replica.changes import Changes
from lightning_dopt.strategies.replica.checkpoints import ReplicaCheckpoints
from lightning_dopt.strategies.replica.evaluation import ReplicaEvaluation
from lightning_dopt.strategies.replica.pacer import Pacer, check_pace, check_trainer, skipped_loss
from lightning_dopt.sync.pace import LocalSteps


class ReplicaStrategy(ReplicaEvaluation):
    """Trains one replica per process, and synchronizes them as a plan says.

    Automatic and manual optimization, gradient accumulation, clipping, mixed precision, schedulers, compiled modules and
    all launchers work as with ``DDPStrategy``. Steps are optimizer steps.

    Args:
        *syncs: The syncs of the plan, in order, or a complete plan. Without any, and without ``plan``, replicas train alone.
        plan: A complete plan instead, for example ``plans.diloco(sync_every=100)``, or the name of a method: ``"k_gt"``.
        evaluate: The model that is validated: ``"consensus"`` swaps in the mean of all replicas during validation and leaves it
            in the module after ``fit``; ``"anchor"`` validates and saves the model of the last round instead, which sends
            no weights, and takes the mean only at the end; ``"local"`` keeps each rank's own weights. ``"auto"`` is
            ``"consensus"``, unless that would hold up a run of ``slow_link``: then ``"anchor"``, with a compressed final mean.
        buffers: ``"average"`` averages floating point buffers (BatchNorm statistics, by the law of total variance) whenever
            the plan's first sync runs, ``"local"`` never does; the consensus model always holds their average.
        offload: Keep anchors, outer optimizers and error memories in main memory (pinned for CUDA) instead of on the parameters'
            device; they pass through it in parts. Buckets of gradients with a memory are then sent after backward, one by one.
            ``"auto"`` offloads the state of rounds if the device is short of memory.
        clock: Which optimizer's steps count, if there are several (index as in ``configure_optimizers``).
        pace: ``LocalSteps(H, dynamic=True)`` lets slow ranks take fewer steps per round of ``H``, so that other ranks wait less.
            A slow rank takes all steps with communication, so these must be few. It does not train on the batches of the
            steps that it skips. See :class:`~lightning_dopt.strategies.replica.pacer.Pacer`.
        measure_every: Optimizer steps between measurements of ``consensus/distance`` during training. Each takes an all-reduce
            of the model; 0 measures at validation only.
        link: Also estimate how long the run would take if all ranks were connected by such links: ``comm/link_s`` is the time so
            far, from measured computing and modelled messages, and ``comm/link_stall_s`` the part of it spent waiting. Each
            rank counts its own messages only. So the time equals that of ``Simulation`` if ranks are equally fast and send the
            same number of bytes in each round; otherwise waiting for slow ranks is missing. Syncs with
            ``transport="auto"`` use the transport that is faster over this link.
        link_step_seconds: Seconds of computing per optimizer step for this estimate, as ``step_seconds`` of ``Simulation``.
            ``None`` measures them.
        timeout: How long a rank waits for others before it raises an error; a number means seconds.
        on_lost_peer: ``"end"``: a rank that fails ends the run on all others, with an error that names it. ``"continue"``: the
            others continue without it. That needs a plan that communicates with neighbors with symmetric weights, gloo, and
            processes that are started one by one. If rank 0 fails, the run ends. See the page on failures.
        patience: Seconds to wait for a neighbor before both suspend their link; ``None``: up to ``timeout``.
        rest: Number of exchanges of the pair for which a link stays suspended.
        leave_out: Number of late ranks that a sync does not wait for; fewer than half. Their gradients or changes are used in the
            next sync. Late means ``patience`` seconds after the others, by default a quarter of the time of a round. Needs gloo,
            and a plan with one sync of gradients or changes over all ranks, such as ``plans.compressed_ddp()`` or
            ``plans.diloco()``. See the page on failures.
        process_group_backend: ``"gloo"``, ``"nccl"``; ``None`` picks by device.
        start_method: How Lightning starts the processes.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        state_dtype: ``"bfloat16"`` halves outer momentum and residuals; see :class:`~lightning_dopt.Plan`. ``None``: as the plan.
        shard_outer: Divide the state of outer optimizers among the ranks of a site; see there. ``None``: as the plan.
        last_round: End with a compressed round instead of a mean in float32; see there. ``None``: as the plan.

    Raises:
        ValueError: an argument or a plan that cannot work, when the strategy or the Trainer is made.
    """

    def __init__(
        self,
        *syncs: Sync | Plan,
        plan: Plan | str | None = None,
        evaluate: Literal["auto", "consensus", "anchor", "local"] = "consensus",
        buffers: Literal["average", "local"] = "average",
        offload: Offload = False,
        clock: int = 0,
        pace: LocalSteps | None = None,
        measure_every: int = 0,
        link: Link | None = None,
        link_step_seconds: float | None = None,
        timeout: timedelta | float = timedelta(minutes=30),
        on_lost_peer: OnLostPeer = "end",
        patience: float | None = None,
        rest: int = REST,
        leave_out: int = 0,
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        state_dtype: StateDtype | None = None,
        shard_outer: bool | None = None,
        last_round: bool | None = None,
    ) -> None:
        name = type(self).__name__
        if syncs and plan is not None:
            raise RefusalError(f"{name}(plan=...): give the syncs either one by one or as a plan, not both")
        if len(syncs) == 1 and not isinstance(syncs[0], Sync):
            plan, syncs = syncs[0], ()
        self.plan = Plan(syncs) if plan is None else as_part(name, "plan", plan, Plan, plans.published())  # type: ignore[arg-type]
        self.plan = self.plan.with_options(state_dtype=state_dtype, shard_outer=shard_outer, last_round=last_round)
        if pace is not None:  # slow ranks skip the steps between rounds, so these must be known
            self.plan = self.plan.with_options(fit_link=False)
        check_choice(name, "evaluate", evaluate, ("consensus", "anchor", "local", "auto"))
        if evaluate == "anchor":
            check_anchors(name, self.plan)
        self.evaluate = evaluate
        self.buffer_policy = check_choice(name, "buffers", buffers, ("average", "local"))
        self.offload = check_offload(name, offload)
        self.clock_index = check_int(name, "clock", clock, 0)
        self.pace = pace
        check_pace(name, pace, self.plan)
        self.measure_every = check_int(name, "measure_every", measure_every, 0)
        self.link_step_seconds = check_step_seconds(name, link_step_seconds, link)
        make_links(0, 1, on_lost_peer, None if leave_out else patience, rest, name)  # these two only check the options
        make_leave_out(name, leave_out, patience, 1, on_lost_peer)
        self.patience, self.rest, self.leave_out = patience, rest, leave_out
        if leave_out and pace is not None:
            raise RefusalError(
                f"{name}(leave_out={leave_out}, pace={pace!r}): both let slow ranks skip steps; use one of them"
            )
        super().__init__(
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
        )
        self.on_lost_peer = on_lost_peer
        self.link = link
        self.consensus: ConsensusModel | None = None
        self.pacer: Pacer | None = None
        self._checkpoints = ReplicaCheckpoints(self)

    consensus_class: type[ConsensusModel] = ConsensusModel
    _engine_class: type[Engine] = Engine
    writes = True
    """Whether this rank takes part in writing checkpoints."""
    rescued: str | None = None
    """The file in which this rank has saved its replica after the loss of other machines."""
    _has_local_steps = False
    """Whether :meth:`_local_step` can take the steps in which no sync is due."""
    _in_local_step = False
    _device: torch.device | None = None

    @property
    def root_device(self) -> torch.device:
        """The device of this rank. Kept during a fit: ``DDPStrategy`` reads the environment for every batch."""
        return self._device or super().root_device

    # ------------------------------------------------------------------ start

    def set_world_ranks(self) -> None:
        """Refuse options that do not suit the number of ranks. Called when the Trainer is made, before any process starts."""
        super().set_world_ranks()
        if _private.layer_sync(self) is not None:
            raise RefusalError(
                "Trainer(sync_batchnorm=True): makes every forward pass communicate; use buffers='average'"
            )
        size = self.num_nodes * self.num_processes
        self.plan.check(size)
        check_late(self.plan, self.leave_out)
        check_pace(type(self).__name__, self.pace, self.plan, size)
        make_leave_out(type(self).__name__, self.leave_out, self.patience, size, self.on_lost_peer)
        patience = None if self.leave_out else self.patience
        links = make_links(0, size, self.on_lost_peer, patience, self.rest, type(self).__name__)
        if links is not None:
            check_links(self.plan, size, links)

    def _make_groups(self) -> None:
        if self.world is None or self.world.closed:
            before, self.world = self.world, self._make_world()
            if before is not None:
                self.world.ledger = before.ledger  # of the last fit, until the next one
            self.world.diagnose = self._diagnose

    def _make_world(self) -> ProcessGroupWorld:
        return ProcessGroupWorld(
            timeout=self.timeout,
            backend=self._process_group_backend,
            on_lost_peer=self.on_lost_peer,
            patience=self.patience,
            rest=self.rest,
            leave_out=self.leave_out,
        )

    def setup(self, trainer: Any) -> None:
        """Create the engine, once the module, its optimizers and the precision plugin are ready."""
        super().setup(trainer)
        if trainer.state.fn != TrainerFn.FITTING:
            return
        module, world = self.lightning_module, self.world
        assert module is not None
        assert world is not None
        self._device = super().root_device
        world.ledger = self._new_ledger()
        world.clock = LinkClock(self.link) if self.link is not None else None
        with self._name_failed_rank("comparison of options"):
            refuse_unequal_ranks(self._options(), module)
        self._resumed = self._checkpoints.restored  # before begin(), which uses the state up
        if not self.restore_checkpoint_after_setup:
            _private.release_loaded_weights(trainer)  # before anchors and memories are created
        self.plan = with_dense_tables(self.plan, module, self._checkpoints.restored_plan)
        if not self._resumed:
            self._share_start(module)
        else:
            release_freed_memory()
        self._connect()
        assert self.driver is not None
        assert self.engine is not None
        self._begun = False
        if self.pace is not None:
            check_trainer(self.pace, module, trainer)
            self.pacer = Pacer(self.pace, self.engine)
        if self.leave_out:
            check_late_steps(self.leave_out, module, trainer)
        self._checkpoints.begin()
        self.driver.check()  # after begin(), which may restore the plan that the run began with
        early = self._exchange_now if self.in_step and self.engine.together else None
        late = self.plan.overlaps or self.leave_out > 0
        self._signal = StopSignal(trainer, self._syncs_next, self._exchange, late, early, self._trains_alone)
        self._stop_between_rounds()
        trainer.callbacks.insert(0, BeforeCallbacks(self, not self.driver.idle))
        if self.evaluate != "local":
            warn_of_averages(self.plan, self.world_size, trainer.callbacks)

    def _stop_between_rounds(self) -> None:
        """Let ranks answer a signal without the two rounds that a plan with overlap would need for that. Collective."""
        assert self.engine is not None
        assert self._signal is not None
        if self.plan.overlaps and self.in_step and self.engine.together and self._watch is not None:
            with self._name_failed_rank("comparison of options"):
                self._signal.agree_through_store(self._watch, lambda: self._step)

    def on_train_start(self) -> None:
        """Also note the step with which this fit begins."""
        self._checkpoints.first_step, self.rescued = self._trainer.global_step, None
        super().on_train_start()

    def _options(self) -> str:
        """The options that must be equal on all ranks, as text."""
        options = {
            "buffers": self.buffer_policy,
            "evaluate": self.evaluate,
            "clock": self.clock_index,
            "pace": self.pace,
        }
        options |= {"leave_out": self.leave_out}
        return ", ".join([repr(self.plan), *(f"{name}={value!r}" for name, value in options.items())])

    def _connect(self) -> None:
        module = self.lightning_module
        assert module is not None
        if self.driver is None:
            self.driver = PlanDriver(
                self._trainer, self._make_engine, self.clock_index, self.link_step_seconds, on_write=self._on_write
            )
        else:
            self.driver.reconnect()
        self.engine = self.driver.engine
        self.consensus = self.consensus_class(self.engine, module)
        self.consensus.evaluate = self.evaluate
        self.consensus.is_last_step = self._is_last_step
        self.consensus.is_stopping = self._is_stopping
        self._changes = Changes(module)
        measures = self.pace is not None or self.measure_every > 0
        self._has_local_steps = self.driver.idle and not (measures or self.driver.index.several)
        if self.pacer is not None:
            self.pacer.engine = self.engine

    def _is_last_step(self) -> bool:
        """Whether training has reached its planned end. ``should_stop`` does not count, since ranks may differ in it."""
        trainer = self._trainer
        return 0 < trainer.max_steps <= trainer.global_step or TrainerLoop(trainer).in_last_batch

    def _is_stopping(self) -> bool:
        return self._signal is not None and (self._signal.agreed or self._signal.saving)

    @property
    def _on_write(self) -> OnWrite:
        return "warn" if self.tolerant else "agree"

    def _make_engine(self, index: OptimizerIndex) -> Engine:
        """Create the engine of the module and its optimizers."""
        assert self.lightning_module is not None
        assert self.world is not None
        average = self.buffer_policy == "average"
        return make_engine(
            self.plan, self.lightning_module, index, self.world, average, self.offload, self._engine_class
        )

    def _share_start(self, module: LightningModule) -> None:
        with self._name_failed_rank("broadcast of the start"):
            share_start(module)

    # ------------------------------------------------------------------ the step

    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run the syncs that come before the forward pass, then the module's training step."""
        assert self.driver is not None
        if self.pacer is not None:
            self.pacer.begin()
            if not self.pacer.takes_part:
                return skipped_loss(self.root_device)
        self._checkpoints.hide()
        if not self._begun:
            self._begin_training()
        assert self.consensus is not None
        self.consensus.known.forget()  # the step makes the kept mean useless; this frees it
        if self._in_local_step:
            self.driver.writes.before_forward()
            return super().training_step(*args, **kwargs)
        if self.driver.engine.is_late:
            return skipped_loss(self.root_device)
        self.driver.before_step()
        return super().training_step(*args, **kwargs)

    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step an optimizer: gradients are synchronized at the end of the closure, parameters after the update."""
        if not self._begun:
            self._begin_training()
        driver = self.driver
        assert driver is not None
        engine = driver.engine
        if self._has_local_steps and engine.can_skip_step_hooks:
            return self._local_step(driver, optimizer, closure, model or driver.module, kwargs)
        if self.pacer is not None and not self.pacer.takes_part:
            closure()  # for Lightning, which insists on it; training_step returns at once
            engine.skip(1)
            engine.run(self.pacer.agree())
            self._measure(driver)
            return None
        if engine.is_late and not any(engine.gradients):
            closure()
            driver.writes.compare()
            self._sync_parameters(driver)
            return None
        out = super().optimizer_step(optimizer, driver.wrap(closure, optimizer), model, **kwargs)
        driver.writes.stepped()
        if driver.is_clock(optimizer):
            self._sync_parameters(driver)
        return out

    def _local_step(
        self, driver: PlanDriver, optimizer: Optimizer, closure: Callable[[], Any], model: Any, options: dict[str, Any]
    ) -> Any:
        """Take a step between two rounds, which is only counted."""
        closure = driver.writes.before_update(closure)
        self._in_local_step = True
        try:
            out = self.precision_plugin.optimizer_step(optimizer, model=model, closure=closure, **options)
        finally:
            self._in_local_step = False
        driver.writes.stepped()
        driver.engine.count()
        if driver.speeds is not None:
            driver.speeds.stepped()
        driver.meter.stepped()
        return out

    def _sync_parameters(self, driver: PlanDriver) -> None:
        """Run the syncs that are due after a step of the clock optimizer."""
        if self.pacer is not None:
            self.pacer.computed()
        driver.after_step()
        if self.pacer is not None:
            driver.engine.run(self.pacer.agree())
        self._measure(driver)
        if self.pacer is not None:
            self.pacer.resume()

    def after_backward(self) -> None:
        """Synchronize gradients before any hook sees them, if an optimizer steps next."""
        if self.driver is not None:
            self.driver.after_backward()

    def _measure(self, driver: PlanDriver) -> None:
        assert self.consensus is not None
        if self.measure_every and driver.engine.step % self.measure_every == 0:
            self.consensus.measure()
        driver.meter.stepped()

    @property
    def logs(self) -> bool:
        """Whether :meth:`log_communication` has something to do after this batch."""
        return self.driver is not None and self.driver.meter.due(self.driver.engine)

    def log_communication(self) -> None:
        """Log what the ledger has counted, where Lightning writes logs and at the end of an epoch."""
        if self.driver is not None and self.consensus is not None:
            self.driver.meter.log_if_due(self.driver.engine, self.consensus.distance)

    # ------------------------------------------------------------------ failure and end

    def on_exception(self, exception: BaseException) -> None:
        """If the other machines are lost, also save this replica next to the last checkpoint."""
        super().on_exception(exception)
        if isinstance(exception, SyncError) and self.num_nodes > 1 and self._watch is not None and not self.steps_alone:
            with patched(self._watch, saving=True):
                self.rescued = self._checkpoints.rescue()

    def teardown(self) -> None:
        """Release what belongs to this fit. Waits for other ranks only if there was nothing to train."""
        if self.fitting and self._trainer.state.status == TrainerStatus.RUNNING:
            self.end_training()
        self._end_watch()
        if self._device is not None:  # a fit was set up
            remove_callbacks(self._trainer)
        self._device = None
        if self.consensus is not None:
            self.consensus.hide()
            self.consensus.known.forget()
        driver, self.driver = self.driver, None
        if driver is not None:
            driver.close()
            driver.engine.flat.release()
        self._checkpoints.teardown()
        if self.world is not None and not self.tolerant and not self.interrupted:
            self.world.close()  # a process may see hundreds of fits
        super().teardown()

    def __getstate__(self) -> dict[str, Any]:
        """The state without objects that cannot be pickled, for launchers that start new interpreters."""
        state = super().__getstate__()
        state.update(_signal=None, driver=None)
        return state
