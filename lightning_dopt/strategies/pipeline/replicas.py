"""Several pipelines as replicas of one model, with a plan between the ranks that hold the same stages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from typing import Any

import torch.distributed as dist
from torch import nn
from torch.optim import Optimizer

from lightning_dopt.comm import ProcessGroupWorld
from lightning_dopt.comm.groups import new_group
from lightning_dopt.comm.ledger import Ledger
from lightning_dopt.engine import Engine
from lightning_dopt.layouts import pinned_parameters
from lightning_dopt.lightning import LightningModule
from lightning_dopt.pipeline import Program
from lightning_dopt.pipeline.p2p import backends
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.strategies.base.checks import check_directions, check_momentum, refuse_optimizers, refuse_schedulers
from lightning_dopt.strategies.base.consensus import ConsensusModel
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.resume.copies import copied

MEAN_GRADIENT = Plan([Sync(what="gradients")])
"""The default plan between pipelines: gradients are averaged in every step."""


class Islands:
    """The process groups of several pipelines. Consecutive ranks form a pipeline. Creating them is collective.

    Args:
        size: Ranks of one pipeline.
        timeout: How long a rank waits for another one.
        backend: For messages between replicas; ``None`` takes that of the default group.
    """

    def __init__(self, size: int, timeout: timedelta, backend: str | None) -> None:
        self.size, self.count = size, dist.get_world_size() // size
        self.island, self.place = divmod(dist.get_rank(), size)
        pipelines = [self.ranks(k) for k in range(self.count)]
        same = [list(range(j, self.count * size, size)) for j in range(size)]
        self.pipeline = _own_group(pipelines, timeout, backends(dist.get_backend()))
        """The processes of this rank's pipeline."""
        self.replicas = _own_group(same, timeout, backend)
        """The processes with the same stages, one of each pipeline, for syncs of the plan."""
        self.metrics = _own_group(same, timeout, None)
        """The same processes, for metrics."""

    def close(self) -> None:
        """Destroy the groups; nothing may be in flight. Not collective."""
        for group in (self.pipeline, self.replicas, self.metrics):
            dist.destroy_process_group(group)
        del group, self.pipeline, self.replicas, self.metrics  # frees their threads now

    def ranks(self, island: int) -> list[int]:
        """The global ranks of a pipeline."""
        return list(range(island * self.size, (island + 1) * self.size))

    def holders(self, program: Program) -> list[list[int]]:
        """For each stage, the ranks of all pipelines that hold it."""
        return [
            [self.ranks(k)[row[stage]] for k in range(self.count) for row in program.placement]
            for stage in range(program.stages)
        ]


def _own_group(rows: list[list[int]], timeout: timedelta, backend: str | None) -> dist.ProcessGroup:
    """Create a process group for each row. Returns that of this rank."""
    made = [new_group(row, timeout, backend) for row in rows]
    own = made[next(k for k, row in enumerate(rows) if dist.get_rank() in row)]
    assert isinstance(own, dist.ProcessGroup)
    return own


class PipelineReplicas:
    """Runs the plan between pipelines for this rank's stages.

    Args:
        plan: The plan.
        world: The ranks with the same stages.
        ledger: Counts the bytes, together with those within the pipeline.
    """

    def __init__(self, plan: Plan, world: ProcessGroupWorld, ledger: Ledger) -> None:
        self.plan, self.world = plan, world
        world.ledger = ledger
        self._last = False
        self._engine: Engine | None = None
        self._consensus: ConsensusModel | None = None

    @property
    def engine(self) -> Engine:
        """The engine, after :meth:`begin`."""
        assert self._engine is not None
        return self._engine

    @property
    def consensus(self) -> ConsensusModel:
        """The mean of all replicas, after :meth:`begin`."""
        assert self._consensus is not None
        return self._consensus

    def begin(
        self, module: LightningModule, foreign: Collection[str], optimizers: list[Optimizer], schedulers: list[Any]
    ) -> None:
        """Create the engine for the parameters of this rank's stages.

        Raises:
            ValueError: the plan does not suit the optimizers, the schedulers or stages.
        """
        refuse_schedulers(self.plan, schedulers)
        check_momentum(self.plan, optimizers)
        refuse_optimizers(self.plan, optimizers)
        check_directions(self.plan, optimizers, module.trainer)
        index = OptimizerIndex(module, optimizers, 0)
        away = set(foreign)
        mine = {name: p for name, p in index.trainable.items() if name not in away}
        saved = module.state_dict(keep_vars=True)
        buffers = {n: b for n, b in module.named_buffers() if n in saved and n not in away}
        self._engine = Engine(
            self.plan,
            mine,
            self.world,
            buffers=buffers,
            lr=index.lr,
            optimizer_state=index.state,
            optimizers=optimizers,
            pinned=pinned_parameters(module),
        )
        if self._engine.passes == 2:
            raise ValueError("PipelineStrategy(plan=...): SAM and Extragradient take two passes, stages take one")
        self._consensus = ConsensusModel(self._engine)

    def before_step(self) -> None:
        """Run the syncs that come before the forward pass."""
        self.consensus.known.forget()
        self.engine.run(self.engine.before_step())

    def before_backward(self) -> None:
        """Watch the gradients of the last backward pass before an optimizer step, so that syncs can start early."""
        if self._last:
            self.engine.watch_gradients(0)
        self._last = False

    def with_gradients(self, closure: Callable[[], Any]) -> Callable[[], Any]:
        """A closure that also synchronizes the gradients."""

        def closure_and_sync() -> Any:
            self._last = True
            out = closure()
            self.engine.run(self.engine.on_gradients(None, 0))
            return out

        return closure_and_sync

    def after_step(self) -> None:
        """Run the syncs that come after the optimizer's step."""
        self.engine.run(self.engine.after_step())

    def finish(self) -> None:
        """At the end of training, complete the plan and leave the mean of all replicas in the module."""
        self.engine.run(self.engine.finish())
        self.consensus.model().toggle()
        self.consensus.known.forget()

    def own_state(self, module: nn.Module, foreign: Collection[str]) -> dict[str, Any]:
        """This replica's own weights and the engine's state, which the main checkpoint lacks."""
        self.engine.run(self.engine.land())
        away = set(foreign)
        with self.consensus.own():
            weights = copied({name: value for name, value in module.state_dict().items() if name not in away})
        return {"weights": weights, "engine": copied(self.engine.state_dict())}

    def close(self) -> None:
        """Release the engine after a fit, also after an error."""
        if self._consensus is not None:
            self._consensus.hide()
        if self._engine is not None:
            self._engine.close()


def check_plan(plan: Plan | None, pipelines: int, pipes: int) -> None:
    """Refuse a plan that does not suit stages.

    Args:
        plan: The plan, if there is one.
        pipelines: Number of pipelines.
        pipes: Directions of the schedule.

    Raises:
        ValueError: it does not; with the reason.
    """
    if plan is None:
        return
    if pipelines == 1:
        raise ValueError("PipelineStrategy(plan=...): needs several pipelines; give pipeline_size as well")
    if pipes > 1:
        raise ValueError("PipelineStrategy(plan=...): needs a schedule with one direction, such as '1f1b'")
    if any(sync.when.measured or sync.when.reads_size or sync.when.reads_lr for sync in plan):
        raise ValueError(
            "PipelineStrategy(plan=...): each stage would measure, and sync, at other steps; use a schedule of steps"
        )
    plan.check(pipelines)


def refuse_ties(count: int, names: Sequence[str]) -> None:
    """Refuse parameters in several stages if there are several pipelines: a plan would change each copy separately.

    Raises:
        ValueError: there are some.
    """
    if count > 1 and names:
        raise ValueError(
            f"PipelineStrategy(pipeline_size=...): '{names[0]}' is in two stages, and a plan would change each copy separately; "
            "untie it, or cut such that it is in one stage"
        )
