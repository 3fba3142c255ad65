"""The strategy to take over a slow link."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Literal

from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt import plans
from lightning_dopt._utils.hints import OrName, Unpack
from lightning_dopt.comm import ProcessGroupWorld, groups, hosting
from lightning_dopt.compress.base import Codec
from lightning_dopt.engine.placement import Offload
from lightning_dopt.engine.side_stream import has_streams
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import TrainerFn, _private, rank_zero_info
from lightning_dopt.outer import Outer, Pooled
from lightning_dopt.strategies.base import machines
from lightning_dopt.strategies.base.keywords import SlowLinkOptions
from lightning_dopt.strategies.base.replicas import SLOW_LINK
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.replica.trial import Phase, Trial

_OF_THE_PLAN = (
    "sync_every",
    "fragments",
    "overlap",
    "bits",
    "codec",
    "lr",
    "outer",
    "outer_lr",
    "outer_momentum",
    "scale_tables",
)


class SlowLinkStrategy(ReplicaStrategy):
    """The first choice over a slow link: local updates at DDP's learning rate, in rounds that fit the link by themselves.

    .. code-block:: python

        strategy = SlowLinkStrategy()  # the same as Trainer(strategy="slow_link")
        trainer = Trainer(devices=1, num_nodes=2, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Without options it measures its steps and messages, and logs a line with the rounds and bits that it takes. Any of
    ``sync_every``, ``fragments``, ``overlap``, ``bits`` and ``codec`` fixes them. On one rank, a fit ends with the
    ``dopt simulate`` command that forecasts its speed on more machines.

    In a process that ``dopt host`` or ``dopt join`` has started, this call returns a :class:`SiteStrategy` with the same plan:
    the machine then takes part in the hosted run, and its own devices average their gradients in every step.
    With ``dopt host --lockstep`` the machines are fixed ranks instead.

    Args:
        sync_every: Optimizer steps per round, at least 1. ``"adaptive"`` follows the link, or is 8 if another option
            fixes the rounds.
        fragments: Parts of the model that are sent at different steps; ``None`` means 4 in adaptive rounds, and 2 in fixed ones.
        overlap: Optimizer steps that a message may take, below ``sync_every``; ``None`` means three eighths of a round.
        bits: Bits per parameter, 4 or 1; ``None`` means 4.
        codec: Packs what is sent, instead of ``bits``.
        within: Consecutive ranks with fast links between them, such as the devices of one machine: they average gradients in
            every step, and only the rounds use the slow links. 1 makes every rank a replica of its own. ``"auto"``
            means the devices of a node if there are several nodes, and 1 otherwise.
        outer: The rule, if not ``BoundedNesterov()``: its constants, the roles of parameters, the kind of the optimizer.
        scale_tables: Whether Adam takes longer steps, which makes up for the averaging of replicas: on embedding tables, and
            with an outer step and three or more replicas on all weights.
        outer_lr: Selects the rule of streaming DiLoCo, with this outer rate; 0.7 if only ``outer_momentum`` is given.
        outer_momentum: Selects that rule too, with this outer momentum; 0.5 if only ``outer_lr`` is given.
        evaluate: The model that is validated; see :class:`ReplicaStrategy`.
        offload: Whether the state of rounds is kept in main memory; see :class:`ReplicaStrategy`.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.slow_link` for the method and its sources.
    """

    _can_be_single = True
    _trial: Trial | None = None

    @classmethod
    @override
    def _replacement(cls, *args: Any, **options: Any) -> Any:
        """Create a :class:`SiteStrategy` under ``dopt host`` and ``dopt join``, so that the same script runs there."""
        if not hosting.current().wants_site:
            return None
        if cls not in (SlowLinkStrategy, PooledStrategy):
            raise RefusalError(f"{cls.__name__}: derive it from SiteStrategy to train under `dopt host` or `dopt join`")
        options.pop("within", None)  # all devices of a machine are one site
        method = plans.pooled if cls is PooledStrategy else plans.slow_link
        of_plan = {name: options.pop(name) for name in _OF_THE_PLAN if name in options}
        return hosting.current().site_strategy(cls.__name__, method(*args, **of_plan), options)

    def __init__(
        self,
        sync_every: int | Literal["adaptive"] = "adaptive",
        *,
        fragments: int | None = None,
        overlap: int | None = None,
        bits: int | None = None,
        codec: OrName[Codec] | None = None,
        within: int | Literal["auto"] = SLOW_LINK.within,
        outer: Outer | None = None,
        scale_tables: bool = True,
        outer_lr: float | None = None,
        outer_momentum: float | None = None,
        evaluate: Literal["auto", "consensus", "anchor", "local"] = SLOW_LINK.evaluate,
        offload: Offload = SLOW_LINK.offload,
        **options: Unpack[SlowLinkOptions],
    ) -> None:
        _private.let_take_mps(SlowLinkStrategy)
        plan = plans.slow_link(
            sync_every,
            fragments=fragments,
            overlap=overlap,
            bits=bits,
            codec=codec,
            outer=outer,
            scale_tables=scale_tables,
            outer_lr=outer_lr,
            outer_momentum=outer_momentum,
        )
        super().__init__(plan=plan, within=within, evaluate=evaluate, offload=offload, **options)
        self._has_chosen_gloo = False
        rounds = {"sync_every": sync_every, "fragments": fragments, "overlap": overlap, "bits": bits}
        self._fixed_rounds = {name: value for name, value in rounds.items() if isinstance(value, int)}
        self._has_forecast = codec is None and not plan.pools

    @property
    @override
    def _name_in_notices(self) -> str:
        return "slow_link"

    @override
    def set_world_ranks(self) -> None:
        """Connect several nodes by gloo."""
        may_choose_backend = self.process_group_backend is None and self.num_nodes > 1
        if may_choose_backend and machines.crosses_by_gloo(self.plan, self.num_nodes * self.num_processes):
            _private.set_backend(self, "gloo")
            self._has_chosen_gloo = True
        super().set_world_ranks()

    @override
    def _make_world(self) -> ProcessGroupWorld:
        world = super()._make_world()
        if self._has_chosen_gloo:
            world.site_backend = groups.fastest_backend(self.root_device)
        return world

    @override
    def setup(self, trainer: Any) -> None:
        """Advise ``within`` where several devices share a link."""
        self._trial = None  # that of a failed fit holds its engine
        shares_link = self.num_nodes > 1 and self.num_processes > 1
        if trainer.state.fn == TrainerFn.FITTING and shares_link and self._replicas.within == 1:
            rank_zero_info(
                f"{self._name_in_notices}: each of a node's {self.num_processes} devices is a replica that sends over the link; "
                "within='auto' makes them one replica, which sends less"
            )
        super().setup(trainer)

    # ------------------------------------------------------------------ the trial on one rank

    @override
    def on_train_start(self) -> None:
        """On one rank, begin to time the fit."""
        super().on_train_start()
        can_time = self.root_device.type == "cpu" or has_streams(self.root_device)
        if self.driver is not None and self.world_size == 1 and self._has_forecast and can_time:
            self._trial = Trial(self.fit)

    def _enter(self, phase: Phase) -> None:
        if self._trial is not None:
            self._trial.enter(phase)

    @override
    def on_train_batch_start(self, batch: Any, batch_idx: int) -> None:
        self._enter("batch")
        super().on_train_batch_start(batch, batch_idx)

    @override
    def optimizer_step(self, optimizer: Optimizer, closure: Callable[[], Any], model: Any = None, **kwargs: Any) -> Any:
        if self._trial is None:
            return super().optimizer_step(optimizer, closure, model, **kwargs)
        return self._trial.step(partial(super().optimizer_step, optimizer, model=model, **kwargs), closure)

    @override
    def before_validation(self) -> None:
        self._enter("validation")
        super().before_validation()

    @override
    def lightning_module_state_dict(self) -> dict[str, Any]:
        self._enter("checkpoint")
        return super().lightning_module_state_dict()

    @override
    def finish_training(self) -> None:
        """On one rank, also print the command that forecasts more machines."""
        trial, self._trial = self._trial, None
        if trial is not None and (line := trial.end(self._fixed_rounds)):
            rank_zero_info(line)
        super().finish_training()


class PooledStrategy(SlowLinkStrategy):
    """For machines with different classes behind a slow link: one shared step for the gradients of each round.

    .. code-block:: python

        strategy = PooledStrategy()  # the same as Trainer(strategy="pooled")
        trainer = Trainer(devices=1, num_nodes=2, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    It replaces the update of your optimizer, and keeps its learning rate, schedule and weight decay. The rounds are those of
    :class:`SlowLinkStrategy`, also under ``dopt host`` and ``dopt join``.

    These are its limits:

    * It updates the model once in a round, so it warns of a run with fewer than 32 rounds. On fixed ranks, a round that is four
      times as long is taken only if it halves the time of a step.
    * A machine that is cut off learns nothing until it returns. On fixed ranks, the gradients of the last, unfinished round are
      not used.
    * It refuses sharded weights, gradient masks, and code that overwrites weights in every round. On fixed ranks it also
      refuses ``pace``, ``leave_out`` and ``on_lost_peer``.

    Args:
        sync_every: Optimizer steps per round, at least 1. ``"adaptive"`` follows the link.
        lr: The peak learning rate, in the units of Adam. ``None`` takes that of your optimizer, which must be a variant of Adam.
        fragments: See :class:`SlowLinkStrategy`.
        overlap: See :class:`SlowLinkStrategy`.
        bits: Bits per parameter, 4 or 1; ``None`` means 4.
        codec: Packs what is sent, instead of ``bits``.
        within: See :class:`SlowLinkStrategy`.
        evaluate: See :class:`SlowLinkStrategy`.
        offload: Whether the state of rounds is kept in main memory; see :class:`ReplicaStrategy`.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``.

    See :func:`lightning_dopt.plans.pooled` for the method and its sources.
    """

    _fixed_options = ("outer", "outer_lr", "outer_momentum", "scale_tables")

    def __init__(
        self,
        sync_every: int | Literal["adaptive"] = "adaptive",
        *,
        lr: float | None = None,
        fragments: int | None = None,
        overlap: int | None = None,
        bits: int | None = None,
        codec: OrName[Codec] | None = None,
        within: int | Literal["auto"] = SLOW_LINK.within,
        evaluate: Literal["auto", "consensus", "anchor", "local"] = SLOW_LINK.evaluate,
        offload: Offload = SLOW_LINK.offload,
        **options: Unpack[SlowLinkOptions],
    ) -> None:
        super().__init__(
            sync_every,
            fragments=fragments,
            overlap=overlap,
            bits=bits,
            codec=codec,
            within=within,
            outer=Pooled(lr),
            # This rule ignores these options. Passing them keeps jsonargparse from offering them.
            scale_tables=True,
            outer_lr=None,
            outer_momentum=None,
            evaluate=evaluate,
            offload=offload,
            **options,
        )

    @property
    @override
    def _name_in_notices(self) -> str:
        return "pooled"
