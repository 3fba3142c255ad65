"""PipelineStrategy: one model in stages, one or more on each rank."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Literal

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.part import as_part
from lightning_dopt._utils.patch import patched
from lightning_dopt._utils.random import key
from lightning_dopt.checkpoints import _private_loops as loops
from lightning_dopt.comm import outside, plain
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    LightningModule,
    Precision,
    TrainerFn,
    _private,
)
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.checks import refuse_unequal_ranks
from lightning_dopt.strategies.base.clipping import clips_for
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.strategies.base.facts import shared_facts
from lightning_dopt.strategies.base.measured import metrics_of
from lightning_dopt.strategies.base.meter import log_ledger
from lightning_dopt.strategies.base.settle import settle
from lightning_dopt.strategies.base.whole import around_loops
from lightning_dopt.strategies.local_learning import LocalBlocks, LocalRule
from lightning_dopt.strategies.local_learning.attachment import attached, example_of
from lightning_dopt.strategies.pipeline import checks
from lightning_dopt.strategies.pipeline.absent import explained
from lightning_dopt.strategies.pipeline.checkpoints import PipelineCheckpoints, forget
from lightning_dopt.strategies.pipeline.evaluation import PipelineEvaluation
from lightning_dopt.strategies.pipeline.own_stages import loader_of
from lightning_dopt.strategies.pipeline.replicas import PipelineReplicas, call_and_facts, check_plan, refuse_ties
from lightning_dopt.strategies.pipeline.runtime import Link, Program, Replay, Schedule, Stage, make_pipeline
from lightning_dopt.strategies.pipeline.runtime.cut import Balance
from lightning_dopt.strategies.pipeline.runtime.engines import Engine as PipelineEngine
from lightning_dopt.strategies.pipeline.runtime.traced import TracedStage
from lightning_dopt.strategies.pipeline.stages import StagesOfModule, cut_module
from lightning_dopt.strategies.pipeline.step import StagedStep, Undo


class PipelineStrategy(PipelineEvaluation):
    """Trains one model in stages: every rank holds some of its layers, and micro-batches go through them in turn.

    The module needs no changes. Its ``training_step`` is run in two halves: the part before its network on the rank of the first
    stage, the part after it on that of the last stage (see :class:`~lightning_dopt.strategies.pipeline.runtime.Replay`). All ranks
    read the same batches and log the same values. Steps of validation, test and prediction run on all ranks, which all get the
    network's output.

    The update is that of the loss of the whole batch. Micro-batches count by their samples, and means in the loss by their own
    denominators, such as the tokens that are not padding. For other losses the module can define ``loss_count(batch)``, which
    returns the number that the loss of a batch is divided by. Code that needs all weights belongs into :meth:`whole_model`.

    Args:
        split: The modules of the network that start a new stage: their indices or names, in order; ``None`` makes equal stages.
            See :func:`~lightning_dopt.strategies.pipeline.runtime.cut`; its ``example`` is the module's ``example_input_array``,
            or what the step makes of two samples.
        schedule: The name of a schedule, see :func:`~lightning_dopt.strategies.pipeline.runtime.make_program`. With ``"local"``
            each stage learns from a loss of its own, and no gradients are sent.
        num_microbatches: Number of micro-batches of a batch; a batch with fewer samples has one micro-batch for each.
        activation_link: Compresses activations between stages, such as ``Clapping("FU", 0.5, Int4())``; ``None`` sends them
            unchanged.
        gradient_link: Compresses the gradients of activations; ``None`` sends them unchanged.
        chunks: Stages per rank, for schedules with a variable number, such as ``"interleaved"``; ``None`` means 2.
        engine: What runs the steps: ``"torch"`` is ``torch.distributed.pipelining``, ``"native"`` the runtime of this package, and
            ``"auto"`` torch if there are no links and torch has the schedule.
        balance: The quantity that is equal for all stages with ``split=None``: ``"parameters"``, or the ``"time"`` for the
            ``example_input_array``.
        network: The name of the network in the module; ``""`` for the module itself, if its step calls that.
        samples: The entry of a batch (key or index) with the index of each sample in the data set, for ``AQSGD``.
        pipeline_size: Ranks of one pipeline; ``None``: all. With fewer, several pipelines train replicas of the model, each on
            its own share of the data.
        plan: Synchronizes these replicas, such as ``plans.diloco(100)``; ``None`` averages gradients in every step.
        rule: How stages learn with ``schedule="local"``, such as ``AugLocal(depth=1)``.
        outputs: Ranks that run steps of validation and test: ``"all"``, or only that of the ``"last"`` stage, which sends its logs
            to the others. Prediction always runs on all.
        whole_at_end: Give every rank the weights of all stages after ``fit``, on the host. ``False``: each keeps its own only.
        seed: Seed of dropout, lazy sampling and codecs that draw random numbers.
        timeout: How long a rank waits for another one before it raises an error.
        process_group_backend: For Lightning's collectives and, on GPUs, torch's engine, which needs ``"nccl"`` there; the runtime
            of this package uses gloo.
        start_method: How Lightning starts the processes.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.
        check_loss: Refuse in the first step a loss that is no weighted sum of the losses of micro-batches, such as a
            contrastive one. ``False`` trains on those of the micro-batches.
        evaluation_link: Compresses activations in validation, test and prediction, such as ``Direct(Int8())``; ``None`` sends
            them unchanged.

    Raises:
        ValueError: an argument that cannot work, when the strategy or the Trainer is made; a module that cannot be cut or
            replayed, when a fit starts.
    """

    divides_loss = True

    def __init__(
        self,
        split: Sequence[int | str] | None = None,
        schedule: Schedule = "1f1b",
        num_microbatches: int = 4,
        activation_link: Link | None = None,
        gradient_link: Link | None = None,
        chunks: int | None = None,
        engine: PipelineEngine = "auto",
        balance: Balance = "parameters",
        network: str = "model",
        samples: int | str | None = None,
        pipeline_size: int | None = None,
        plan: Plan | str | None = None,
        rule: LocalRule | str = "auglocal",
        outputs: Literal["all", "last"] = "all",
        whole_at_end: bool = True,
        seed: int = 0,
        timeout: timedelta | float = timedelta(minutes=30),
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        *,
        check_loss: bool = True,
        evaluation_link: Link | None = None,
        log_metrics: bool = True,
    ) -> None:
        self.split = split
        self.schedule: Schedule = schedule
        self.num_microbatches, self.chunks = num_microbatches, chunks
        self.activation_link, self.gradient_link = activation_link, gradient_link
        self.pipeline_engine: PipelineEngine = engine
        self.balance: Balance = balance
        self.network, self.samples = network, samples
        self.pipeline_size = pipeline_size
        self.plan = None if plan is None else as_part(type(self).__name__, "plan", plan, Plan, plans.published())
        self.rule = as_part(type(self).__name__, "rule", rule, LocalRule)
        self.outputs, self.whole_at_end, self.seed = outputs, whole_at_end, seed
        self.check_loss = check_loss
        self.evaluation_link = evaluation_link
        checks.check_options(self)
        self.split = list(split) if split is not None else None  # options are compared between ranks as text
        self.probability = checks.probability_of(self)
        super().__init__(
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            log_metrics=log_metrics,
            process_group_backend=process_group_backend,
            timeout=timeout,
            start_method=start_method,
        )
        self.steps = 0
        """Optimizer steps taken."""
        self.parts: StagesOfModule | None = None
        self.staged = None
        self.replicas: PipelineReplicas | None = None
        """The plan between pipelines, if there are several."""
        self._checkpoints = PipelineCheckpoints(self)
        self._undo: list[Undo] = []

    # ------------------------------------------------------------------ start

    @override
    def set_world_ranks(self) -> None:
        """Refuse options that do not suit the number of ranks. Called when the Trainer is made, before any process starts."""
        super().set_world_ranks()
        if _private.layer_sync(self) is not None:
            raise RefusalError("Trainer(sync_batchnorm=True): ranks have different layers; leave it out")
        checks.check_devices(self.parallel_devices, self.precision_plugin)
        checks.check_size(self, self.num_nodes * self.num_processes)
        program = self._program()
        checks.check_split(self, program)
        check_plan(self.plan, self._pipelines, len(program.placement))

    def _program(self) -> Program:
        size = self.num_nodes * self.num_processes // self._pipelines
        return checks.program_for(self.schedule, size, self.num_microbatches, self.chunks)

    @override
    def setup(self, trainer: Any) -> None:
        """Cut the module, and create the pipeline and the optimizers of this rank's stages.

        Raises:
            ValueError: a module that cannot be cut or replayed, a callback or an optimizer that needs the whole model.
        """
        module, fitting = self._module, trainer.state.fn == TrainerFn.FITTING
        assert self.accelerator is not None
        self.accelerator.setup(trainer)
        if fitting:
            checks.check_module(module, trainer.callbacks)
        loader = loader_of(module)
        with self._name_failed_rank("comparison of options"):
            options = f"{self.signature}, split={self.split!r}, {self.plan!r}, evaluation_link={self.evaluation_link!r}"
            if loader is None:
                refuse_unequal_ranks(options, module)
            else:  # quantized weights have other shapes than absent ones; the loader compares the models
                refuse_unequal_ranks(options, torch.nn.Module(), shared_facts(trainer) if fitting else {})
        stages = None if loader is None else loader.stages()
        self.model = self.precision_plugin.convert_module(module)
        self._cut(module, fitting, stages)
        if fitting:
            self._share_random_numbers()
            self.setup_optimizers(trainer)
        self.setup_precision_plugin()
        self._patch(module, trainer, fitting)

    def _cut(self, module: LightningModule, fitting: bool, stages: list[Stage] | None) -> None:
        """Cut the network into stages, unless the module has done so, and create the pipeline."""
        program, mesh = self._program(), self._mesh
        assert mesh is not None
        stages = stages or cut_module(self, module, program.stages, self.root_device)
        if program.own_losses and fitting:
            stages = self._with_heads(module, stages)
        self.parts = StagesOfModule(module, stages, self._holders(program), mesh.rows("stage")[0], self.root_device)
        refuse_ties(self._pipelines, self.parts.tied)
        with self._name_failed_rank("start of the stages"):
            apart = any(plain.all_gather(self.parts.freed))
            self.parts.materialize()
            if not apart and not self._checkpoints.restored:
                self.parts.spread()
        missing = [name for names in plain.all_gather(self.parts.missing()) for name in names]
        if missing:
            raise RefusalError(
                f"{type(self).__name__}: '{missing[0]}' is on another rank since an earlier fit; load a checkpoint "
                "into a new module"
            )
        with checks.own_names():
            self.staged = StagedStep(module, self, self.parts, fitting)
        if any(isinstance(part, TracedStage) for part in stages[0].modules()):
            self.staged.watch_trace(self.split)
        self.parts.place()
        if not fitting:
            self._show = self.parts.hide()
        replica = mesh.index("replica")
        self._names = [stage.names for stage in stages]
        before = self.pipeline
        self.pipeline = make_pipeline(
            stages,
            program,
            self.staged.loss,
            self.staged.inputs,
            self.activation_link,
            self.gradient_link,
            key(self.seed, replica) if replica else self.seed,  # dropout differs between replicas
            self.timeout,
            self._own_pipeline(),
            self.precision_plugin.train_step_context,
            self.pipeline_engine,
        )
        if self.evaluation_link is not None:
            self.pipeline.runners[0].evaluation_link = self.evaluation_link
        self.pipeline.p2p.diagnose = self._diagnose
        if before is not None and not fitting:  # an evaluation between two fits
            self.pipeline.load_state_dict(before.state_dict())
        self.staged.connect(self.pipeline)

    def _with_heads(self, module: LightningModule, stages: list[Stage]) -> list[Stage]:
        """Add auxiliary heads to the stages and the module, until :meth:`teardown`."""
        with checks.own_names():
            replay = Replay(module, self.network)
            starts = [stage.names[0] for stage in stages[1:]]
            blocks = LocalBlocks(replay.network, starts, example_of(self._trainer, module, replay), self.rule)
            with_heads = blocks.stages()
        self.heads = blocks.heads
        self._undo.append(attached(module, self.heads))
        return with_heads

    @override
    def setup_optimizers(self, trainer: Any) -> None:
        """Create the optimizers of the whole model; parameters of other ranks never have a gradient."""
        super().setup_optimizers(trainer)
        module, parts = self._module, self.parts
        assert parts is not None
        checks.check_optimizers(self.optimizers, list(module.parameters()))
        for optimizer in self.optimizers:
            forget(optimizer, parts.own)

    def _begin_replicas(self, trainer: Any) -> None:
        """Create the driver of the plan between pipelines, if there are several."""
        if self.world is None:
            return
        assert self.parts is not None
        self.world.ledger = self.ledger
        plan = settle(*call_and_facts(self.plan, trainer), self._checkpoints.restored_plan)
        self.driver = self.replicas = PipelineReplicas(trainer, plan, self.world, self.parts.foreign)
        self.driver.check()

    def _patch(self, module: LightningModule, trainer: Any, fitting: bool) -> None:
        """Replace calls of the network, metrics and clipping by versions over all stages, until :meth:`teardown`."""
        staged, several = self.staged, self._same_stages()
        assert staged is not None
        self._undo += [staged.replaced_forward(), around_loops(trainer, explained)]
        self._undo += [staged.sync_metric(m, several) for m in metrics_of(module, "PipelineStrategy").values()]
        if not fitting:
            return
        # Keeps the default plugin, which the property creates at each access.
        self.precision_plugin = self.precision_plugin
        self._undo.append(staged.clip_for(self.precision_plugin))
        self.steps = 0
        assert self.pipeline is not None
        self.ledger = self.pipeline.ledger
        self.ledger.outside = outside.tally()
        self._checkpoints.begin()
        self._begin_replicas(trainer)
        self._checkpoints.restore()
        if self.probability is not None:
            checks.warn_of_repeats(module, trainer.accumulate_grad_batches, self.probability)
        replicas = self.replicas
        if replicas is None:
            self._handle_signals()
        else:
            late = replicas.engine.plan.overlaps
            self._handle_signals(self._sharing_writes(lambda: replicas.engine.waits_for_all(), late))

    # ------------------------------------------------------------------ the step

    @override
    def _start_training(self) -> None:
        """Refuse loaders that do not suit a pipeline, and free the stages of other ranks."""
        if self.probability is not None and len(loops.training_loaders(self._trainer) or ()) > 1:
            raise RefusalError("Clapping: repeats the batches of one training loader, not of several")
        assert self.parts is not None
        self._follow_hooks()
        self.parts.free()

    @override
    def training_step(self, *args: Any, **kwargs: Any) -> Any:
        """Run a batch forward and backward through all stages. Returns its loss with the gradients of this rank's stages."""
        assert self.staged is not None
        batch, number = args[0] if args else kwargs["batch"], self._trainer.fit_loop.batch_idx
        if number == 0:
            with self._name_failed_rank("comparison of batches"):
                self.staged.compare(batch)
        fresh = self._lazy is None or self._lazy.fresh(self._trainer.current_epoch, number)
        if self.replicas is not None:
            self.replicas.before_step()
        with patched(self, _trains=True):
            return self.staged.train(batch, number, fresh)

    @override
    def pre_backward(self, closure_loss: Tensor) -> None:
        """Prepare the replicas' gradient sync: backward adds the stages' gradients next."""
        super().pre_backward(closure_loss)
        if self.replicas is not None:
            self.replicas.watch_gradients()

    def _then_clip(self, closure: Callable[[], Any], optimizer: Optimizer) -> Any:
        """Clip by the norm over all stages. The plan would see only this rank's."""
        loss = closure()
        self.precision_plugin.clip_grad_by_norm(optimizer, self._trainer.gradient_clip_val)
        return loss

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        """Step an optimizer with the parameters of this rank's stages."""
        assert self.pipeline is not None
        if self.replicas is not None:
            if clips_for(self._trainer, self.replicas.engine.plan):
                closure = partial(self._then_clip, closure, optimizer)
            closure = self.replicas.wrap(closure, optimizer)
        out = super().optimizer_step(optimizer, closure, model, **kwargs)
        if self.replicas is not None:
            self.replicas.writes.stepped()
            self.replicas.after_step()
        self.steps += 1
        idle = self.staged.idle if self.staged is not None else None
        shares = {"pipeline/idle": idle} if idle is not None else {}
        log_ledger(self._module, self.pipeline.ledger, self.steps, shares)
        return out

    # ------------------------------------------------------------------ end

    @override
    def teardown(self) -> None:
        """Restore the module and release this rank's resources, without waiting for other ranks."""
        while self._undo:
            self._undo.pop()()
        self._end_hiding()
        super().teardown()
