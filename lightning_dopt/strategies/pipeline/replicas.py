"""Several pipelines as replicas of one model, with a plan between the ranks that hold the same stages."""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Any

from typing_extensions import override

from lightning_dopt._utils.tensors import live_state
from lightning_dopt.checkpoints.copies import copied
from lightning_dopt.comm.world import World
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.layouts import pinned_parameters
from lightning_dopt.lightning import LightningModule, Trainer
from lightning_dopt.outer import roles_of
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.strategies.base.clipping import largest_norm
from lightning_dopt.strategies.base.driver import PlanDriver
from lightning_dopt.strategies.base.mean_model import MeanModel
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.base.settle import Facts, Given
from lightning_dopt.strategies.pipeline.absent import is_absent

MEAN_GRADIENT = Plan([Sync(what="gradients")])
"""The default plan between pipelines: gradients are averaged in every step."""


class PipelineReplicas(PlanDriver):
    """Runs the plan between pipelines for this rank's stages.

    Args:
        trainer: The Trainer of the fit.
        plan: The plan.
        world: The ranks with the same stages.
        foreign: Names of the tensors in other stages.

    Raises:
        ValueError: the plan does not suit stages.
    """

    def __init__(self, trainer: Trainer, plan: Plan, world: World, foreign: Collection[str]) -> None:
        super().__init__(trainer, partial(_make_engine, plan, trainer.lightning_module, world, foreign), watches=False)

    @override
    def _connect(self) -> None:
        super()._connect()
        self.mean = MeanModel(self.engine)
        """The mean of all replicas."""

    @override
    def before_step(self) -> None:
        """Run the syncs that come before the forward pass."""
        self.refuse_new_parameters("PipelineStrategy(pipeline_size=...)")
        self.mean.known.forget()
        super().before_step()

    def leave_mean(self, unite_optimizers: Callable[[], None]) -> None:
        """At the end of training, complete the plan and leave the mean of all replicas in the module."""
        self.finish()
        unite_optimizers()
        self.mean.model().toggle()
        self.mean.known.forget()

    def own_state(self) -> dict[str, Any]:
        """This replica's own weights and the engine's state, which the main checkpoint lacks."""
        self.engine.run(self.engine.wait_pending())
        with self.mean.own():
            weights = copied({name: value for name, value in self.module.state_dict().items() if not is_absent(value)})
            return {"weights": weights, "engine": copied(self.engine.state_dict())}

    @override
    def close(self) -> None:
        """Release the engine after a fit, also after an error."""
        self.mean.hide()
        super().close()


def _make_engine(
    plan: Plan, module: LightningModule, world: World, foreign: Collection[str], index: OptimizerIndex
) -> Engine:
    saved = {id(tensor) for tensor in live_state(module).values()}
    engine = Engine(
        plan.with_options(fit_link=False),  # the stages of a replica would choose apart
        {name: p for name, p in index.trainable.items() if name not in foreign},
        world,
        buffers={name: b for name, b in module.named_buffers() if id(b) in saved and name not in foreign},
        lr=index.lr,
        optimizer_state=index.state,
        optimizers=index.optimizers,
        pinned=pinned_parameters(module),
        roles=roles_of(module),
        aligned=True,
    )
    if engine.passes == 2:
        raise RefusalError(
            "PipelineStrategy(plan=...): corrections such as SAM and Extragradient take two passes, stages take one"
        )
    return engine


def check_plan(plan: Plan | None, pipelines: int, pipes: int) -> None:
    """Refuse a plan that does not suit stages.

    Args:
        plan: The plan, if there is one.
        pipelines: Number of pipelines.
        pipes: Directions of the schedule.

    Raises:
        ValueError: the plan does not suit stages; says why.
    """
    if plan is None:
        return
    if pipelines == 1:
        raise RefusalError("PipelineStrategy(plan=...): needs several pipelines; give pipeline_size as well")
    if pipes > 1:
        raise RefusalError("PipelineStrategy(plan=...): needs a schedule with one direction, such as '1f1b'")
    if any(sync.when.measured or sync.when.reads_size or sync.when.reads_lr for sync in plan):
        raise RefusalError(
            "PipelineStrategy(plan=...): each stage would measure, and sync, at other steps; use a schedule of steps"
        )
    plan.check(pipelines)


def refuse_ties(count: int, names: Sequence[str]) -> None:
    """Refuse parameters in several stages if there are several pipelines: a plan would change each copy separately.

    Raises:
        ValueError: a parameter is in several stages.
    """
    if count > 1 and names:
        raise RefusalError(
            f"PipelineStrategy(pipeline_size=...): '{names[0]}' is in two stages, and a plan would change each copy separately; "
            "untie it, or cut such that it is in one stage"
        )


def call_and_facts(plan: Plan | None, trainer: Trainer) -> tuple[Given, Facts]:
    """Return what the plan between the pipelines is settled from."""
    return Given(plan or MEAN_GRADIENT), Facts(module=trainer.lightning_module, clip=largest_norm(trainer))
