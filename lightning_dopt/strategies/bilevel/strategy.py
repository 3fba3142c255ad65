"""Strategies for modules with two levels: D-SOBA, SPARKLE, or a custom plan."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from contextlib import nullcontext
from datetime import timedelta
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim.lr_scheduler import ReduceLROnPlateau
from typing_extensions import override

from lightning_dopt._utils.hints import Unpack
from lightning_dopt.comm.link import Link
from lightning_dopt.compress.base import Codec
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import (
    Accelerator,
    CheckpointIO,
    ClusterEnvironment,
    Precision,
    TrainerFn,
    _private,
    rank_zero_warn,
)
from lightning_dopt.strategies.base.checks import warn_of_skipped_hooks
from lightning_dopt.strategies.base.collectives import StartMethod
from lightning_dopt.strategies.base.keywords import (
    FixedRankOptions,
)
from lightning_dopt.strategies.base.optimizers import OptimizerIndex
from lightning_dopt.strategies.base.two_passes import muted
from lightning_dopt.strategies.bilevel import runtime as bilevel
from lightning_dopt.strategies.bilevel.module import BilevelModule
from lightning_dopt.strategies.bilevel.runtime.curvature import Difference, Order
from lightning_dopt.strategies.bilevel.runtime.engine import BilevelEngine, check_levels
from lightning_dopt.strategies.bilevel.runtime.level import Level, LevelName
from lightning_dopt.strategies.bilevel.runtime.losses import Losses
from lightning_dopt.strategies.bilevel.runtime.plan import BilevelPlan, Sweep
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.topology.base import Topology

_LOWER, _UPPER = 0, 1


class BilevelStrategy(ReplicaStrategy):
    """Trains a :class:`BilevelModule` with a :class:`BilevelPlan`.

    Args:
        plan: The method, for example ``bilevel.sparkle(Ring())``.
        evaluate: See :class:`ReplicaStrategy`, as for all that follow.
        buffers: See :class:`ReplicaStrategy`; averaged when the lower level's first sync runs.
        offload: See :class:`ReplicaStrategy`.
        measure_every: See :class:`ReplicaStrategy`.
        link: See :class:`ReplicaStrategy`.
        link_step_seconds: See :class:`ReplicaStrategy`.
        timeout: See :class:`ReplicaStrategy`.
        process_group_backend: See :class:`ReplicaStrategy`.
        start_method: See :class:`ReplicaStrategy`.
        accelerator: See ``DDPStrategy``.
        parallel_devices: See ``DDPStrategy``.
        cluster_environment: See ``DDPStrategy``.
        checkpoint_io: See ``DDPStrategy``.
        precision_plugin: See ``DDPStrategy``.
        log_metrics: Whether loggers, callbacks and the progress bar get the metrics ``comm/*`` and ``consensus/*``.

    Raises:
        ValueError: a plan that does not have two levels or does not suit the number of ranks, when the strategy or the Trainer is
            made; a module with losses, parameters or optimizers that do not form two levels, when a fit starts.
    """

    _takes_within = False
    _follows_any_step = False
    divides_loss = True
    _steps_by_backward = False
    plan: BilevelPlan

    def __init__(
        self,
        plan: BilevelPlan,
        evaluate: Literal["consensus", "local"] = "consensus",
        buffers: Literal["average", "local"] = "average",
        offload: bool = False,
        measure_every: int = 0,
        link: Link | None = None,
        link_step_seconds: float | None = None,
        timeout: timedelta | float = timedelta(minutes=30),
        process_group_backend: str | None = None,
        start_method: StartMethod = "popen",
        *,
        accelerator: Accelerator | None = None,
        parallel_devices: list[torch.device] | None = None,
        cluster_environment: ClusterEnvironment | None = None,
        checkpoint_io: CheckpointIO | None = None,
        precision_plugin: Precision | None = None,
        log_metrics: bool = True,
    ) -> None:
        if not isinstance(plan, BilevelPlan):
            raise RefusalError(
                f"{type(self).__name__}(plan={plan!r}): must be a BilevelPlan, such as bilevel.sparkle()"
            )
        super().__init__(
            plan=plan,
            evaluate=evaluate,
            buffers=buffers,
            offload=offload,
            clock=_UPPER,
            measure_every=measure_every,
            link=link,
            link_step_seconds=link_step_seconds,
            timeout=timeout,
            process_group_backend=process_group_backend,
            start_method=start_method,
            accelerator=accelerator,
            parallel_devices=parallel_devices,
            cluster_environment=cluster_environment,
            checkpoint_io=checkpoint_io,
            precision_plugin=precision_plugin,
            log_metrics=log_metrics,
        )

    # ------------------------------------------------------------------ start

    @override
    def setup_optimizers(self, trainer: Any) -> None:
        """Create the optimizers, and refuse a module without two levels."""
        module, name = self.lightning_module, type(self).__name__
        if not isinstance(module, BilevelModule):
            raise RefusalError(f"{name}: needs a BilevelModule with two losses, got {type(module).__name__}")
        if getattr(self.precision_plugin, "scaler", None) is not None:
            raise RefusalError("Trainer(precision='16-mixed'): second derivatives and differences need unscaled losses")
        levels = module_levels(module)
        super().setup_optimizers(trainer)
        if trainer.state.fn == TrainerFn.FITTING:
            if any(isinstance(config.scheduler, ReduceLROnPlateau) for config in self.lr_scheduler_configs):
                raise RefusalError(
                    f"{name}: ReduceLROnPlateau follows a metric, which steps do not have; use another scheduler"
                )
            _check_optimizers(name, [_private.unwrap_optimizer(o) for o in self.optimizers], levels)
            warn_of_skipped_hooks(name, trainer)

    @override
    def _make_engine(self, index: OptimizerIndex) -> Engine:
        module, world = self.lightning_module, self.world
        assert isinstance(module, BilevelModule)
        assert world is not None
        saved = set(module.state_dict())
        lower, upper = module_levels(module)
        return BilevelEngine(
            self.plan,
            lower,
            upper,
            world,
            index.lr,
            lambda: {n: b for n, b in module.named_buffers() if n in saved},
            self.buffer_policy == "average",
            bool(self.offload),
        )

    # ------------------------------------------------------------------ the step

    def bilevel_step(self, lower_batch: Any, upper_batch: Any) -> tuple[Tensor, Tensor]:
        """Take a step with all variables, for :meth:`BilevelModule.training_step`.

        Returns:
            Lower and upper loss at their first evaluation.

        Raises:
            FloatingPointError: a direction is not finite.
            ValueError: a loss that cannot be differentiated as needed.
        """
        engine, module = self.engine, self.lightning_module
        assert isinstance(engine, BilevelEngine)
        assert isinstance(module, BilevelModule)

        def lower_loss() -> Tensor:
            with muted(module) if "lower" in losses.values else nullcontext():
                return module.lower_loss(lower_batch)

        losses: Losses = Losses(
            lower_loss,
            lambda: module.upper_loss(upper_batch),
            engine.levels["lower"].parameters,
            engine.levels["upper"].parameters,
            list(module.buffers()),
        )
        lower = _private.unwrap_optimizer(self.optimizers[_LOWER])

        def step_lower() -> None:
            self._warn_of_differences(engine, lower)
            lower.step()

        engine.run(engine.descend(losses, step_lower))
        self._warn_of_differences(engine, self.optimizers[_UPPER])
        module.optimizers()[_UPPER].step()  # type: ignore[index]
        for config in self.lr_scheduler_configs:
            config.scheduler.step()  # type: ignore[call-arg]  # none of them follows a metric
        return losses.values["lower"], losses.values["upper"]

    def _warn_of_differences(self, engine: BilevelEngine, optimizer: Any) -> None:
        """In the second step, when layers that begin at zero have derivatives, warn of what an optimizer does unlike with DDP."""
        if engine.step != 1:
            return
        assert self.driver is not None
        owner, names = type(self).__name__, {id(p): name for name, p in engine.parameters.items()}
        decayed = [p for group in optimizer.param_groups if group.get("weight_decay") for p in group["params"]]
        if unused := [names[id(p)] for p in decayed if p.grad is not None and not p.grad.any()]:
            rank_zero_warn(
                f"{owner}: {unused[0]!r} has no derivative, but weight decay moves it; freeze unused parameters"
            )
        if self.driver.copies.has_any(optimizer):
            rank_zero_warn(
                f"{owner}: the copy of the weights in {type(optimizer).__name__} does not follow the averages between ranks; "
                "use an optimizer without one"
            )


class _BilevelOptions(FixedRankOptions, total=False):
    evaluate: Literal["consensus", "local"]
    offload: bool
    link: Link | None


class DSOBAStrategy(BilevelStrategy):
    """D-SOBA: gossip at all levels of a :class:`BilevelModule`. See :func:`lightning_dopt.strategies.bilevel.runtime.dsoba`.

    Args:
        topology: Which ranks average with each other; ``None`` means the ring.
        order: How products with second derivatives are computed: ``"second"`` exactly, ``"first"`` by differences of gradients.
        theta: Weight of the new hypergradient in its moving average.
        codec: Compresses messages; a lossy compressor is wrapped in ``Difference``.
        sync_every: Steps between mixings.
        sweep: See :class:`BilevelPlan`.
        delta: See :class:`BilevelPlan`.
        difference: See :class:`BilevelPlan`.
        auxiliary_lr: Step size of the auxiliary variable; ``None``: the lower level's learning rate.
        **options: Those of :class:`BilevelStrategy`, except ``plan``.
    """

    def __init__(
        self,
        topology: Topology | None = None,
        order: Order = "second",
        theta: float = 0.3,
        codec: Codec | None = None,
        sync_every: int = 1,
        sweep: Sweep = "gauss_seidel",
        delta: float = 1e-2,
        difference: Difference = "central",
        auxiliary_lr: float | None = None,
        **options: Unpack[_BilevelOptions],
    ) -> None:
        super().__init__(
            bilevel.dsoba(topology, order, theta, codec, sync_every, sweep, delta, difference, auxiliary_lr), **options
        )


class SparkleStrategy(BilevelStrategy):
    """SPARKLE: a separate correction for each level of a :class:`BilevelModule`. See
    :func:`lightning_dopt.strategies.bilevel.runtime.sparkle`.

    Args:
        topology: Which ranks average with each other, unless a level has its own; ``None`` means the ring.
        upper: ``"dsgd"``, ``"gt"``, ``"semi_gt"``, ``"non_atc_gt"``, ``"extra"``, ``"ed"``, or a :class:`Level`.
        lower: The same for the lower parameters.
        auxiliary: The same for the auxiliary variable.
        theta: Weight of the new hypergradient in its moving average (momentum ``1 - theta``).
        codec: Compresses messages, unless a level has its own; a lossy compressor is wrapped in ``Difference``.
        sync_every: Steps between mixings, unless a level has its own.
        order: How products with second derivatives are computed: ``"second"`` exactly, ``"first"`` by differences of gradients.
        sweep: See :class:`BilevelPlan`.
        delta: See :class:`BilevelPlan`.
        difference: See :class:`BilevelPlan`.
        auxiliary_lr: Step size of the auxiliary variable; ``None``: the lower level's learning rate.
        **options: Those of :class:`BilevelStrategy`, except ``plan``.
    """

    def __init__(
        self,
        topology: Topology | None = None,
        upper: LevelName | Level = "ed",
        lower: LevelName | Level = "ed",
        auxiliary: LevelName | Level = "ed",
        theta: float = 0.3,
        codec: Codec | None = None,
        sync_every: int = 1,
        order: Order = "second",
        sweep: Sweep = "gauss_seidel",
        delta: float = 1e-2,
        difference: Difference = "central",
        auxiliary_lr: float | None = None,
        **options: Unpack[_BilevelOptions],
    ) -> None:
        plan = bilevel.sparkle(
            topology,
            upper,
            lower,
            auxiliary,
            theta,
            codec,
            sync_every,
            order,
            sweep,
            delta,
            difference,
            auxiliary_lr,
        )
        super().__init__(plan, **options)


# ---------------------------------------------------------------------- the two levels of a module


def module_levels(module: BilevelModule) -> tuple[dict[str, Tensor], dict[str, Tensor]]:
    """The trainable parameters of the lower and of the upper level by name, in the module's order.

    Raises:
        ValueError: a level is empty, a parameter is on both levels or on none, or is not the module's.
    """
    names = {id(p): name for name, p in module.named_parameters()}
    lower = _named(module, "lower", module.lower_parameters(), names)
    upper = _named(module, "upper", module.upper_parameters(), names)
    check_levels(lower, upper)
    lost = [n for n, p in module.named_parameters() if p.requires_grad and n not in lower and n not in upper]
    if lost:
        raise RefusalError(
            f"{type(module).__name__}: parameter {lost[0]!r} belongs to no level; add it to one, or freeze it"
        )
    return lower, upper


def _named(
    module: BilevelModule, level: str, parameters: Iterable[nn.Parameter], names: Mapping[int, str]
) -> dict[str, Tensor]:
    wanted = {id(p) for p in parameters}
    strange = wanted - set(names)
    if strange:
        raise RefusalError(
            f"{type(module).__name__}: {level}_parameters gives {len(strange)} tensor(s) that are no parameters of the module"
        )
    return {n: p for n, p in module.named_parameters() if id(p) in wanted and p.requires_grad}


def _check_optimizers(owner: str, optimizers: list[Any], levels: tuple[dict[str, Tensor], dict[str, Tensor]]) -> None:
    """Refuse anything but one optimizer per level, the lower one first.

    Raises:
        ValueError: there are others.
    """
    if len(optimizers) != 2:
        raise RefusalError(
            f"{owner}: configure_optimizers must return two optimizers, lower then upper, got {len(optimizers)}"
        )
    for level, optimizer, parameters in zip(("lower", "upper"), optimizers, levels, strict=True):
        held = {id(p) for g in optimizer.param_groups for p in g["params"] if p.requires_grad}
        if held != {id(p) for p in parameters.values()}:
            raise RefusalError(
                f"{owner}: the {'first' if level == 'lower' else 'second'} optimizer must hold exactly the {len(parameters)} "
                f"{level} parameters (configure_optimizers returns lower, then upper)"
            )
