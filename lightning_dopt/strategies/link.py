"""The rounds over the slow link, as callbacks, recipes and loops see them. It is the counterpart of ``Loop``.

The ``plan``, ``engine`` and ``world_size`` of a hosted strategy describe only the devices of one machine. So code outside the
strategies asks :func:`link_of`, or ``run.link`` in other loops, and never the class of the strategy.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Any

from torch import Tensor
from typing_extensions import override

from lightning_dopt.comm import hosting
from lightning_dopt.engine import Engine
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.replica import ReplicaStrategy


class LinkRounds(ABC):
    """The rounds between the replicas of a run. The attributes are known before training, and the rest only during it."""

    plan: Plan
    """The plan over the link."""
    has_fixed_ranks: bool
    """Whether all replicas are in the process group. A collective then reaches all of them, and waits for the link."""
    url: str | None = None
    """The address of the run's store, if it has one."""
    shapes: Mapping[str, list[int]] | None = None
    """The shapes of the weights that the run in that store trains, if it had a model when this machine entered."""

    @property
    @abstractmethod
    def step(self) -> int:
        """The number of complete steps of the run. It can grow by more than one in a batch."""

    @property
    def engine(self) -> Engine | None:
        """The engine, if that is what sends over the link."""
        return None

    @property
    def reporter(self) -> Any:
        """The source of this machine's readings, if the rounds report them by themselves."""
        return None

    @property
    def last_step(self) -> int | None:
        """The step at which the run will end, if the rounds know that better than the loop."""
        return None

    @property
    def names(self) -> tuple[str, str] | None:
        """The names of the run and of this machine, if the run has a store. Read them on rank 0."""
        return None

    def metrics(self) -> dict[str, float]:
        """Return numbers for logs, besides those of the ledger."""
        return {}

    def add_loss(self, loss: Tensor, factor: float) -> None:
        """Give the loss of a batch to the :attr:`reporter`, if there is one."""
        return

    def add_validation(self, metrics: Mapping[str, Any]) -> None:
        """Give the metrics of a validation to the :attr:`reporter`, if there is one."""
        return


class BetweenRanks(LinkRounds):
    """The rounds of an engine.

    Args:
        plan: Its plan.
        engine: ``None`` before training.
    """

    has_fixed_ranks = True

    def __init__(self, plan: Plan, engine: Engine | None) -> None:
        self.plan = plan
        self._engine = engine

    @property
    @override
    def engine(self) -> Engine | None:
        return self._engine

    @property
    @override
    def step(self) -> int:
        assert self._engine is not None
        return self._engine.step


def link_of(trainer: Any) -> LinkRounds | None:
    """Return the present rounds of a Trainer; ``None`` if its strategy has no replicas that follow a plan."""
    strategy = trainer.strategy
    if link := hosting.current().link_of(trainer):
        return link
    if isinstance(strategy, ReplicaStrategy):
        return BetweenRanks(strategy.plan, strategy.engine)
    return None


def has_other_machines(trainer: Any) -> bool:
    """Return whether the run may have machines that no collective of this Trainer reaches."""
    link = link_of(trainer)
    return link is not None and not link.has_fixed_ranks


def require_fixed_ranks(owner: str, trainer: Any, reason: str, remedy: str = "remove it") -> None:
    """Refuse a hosted run or a bucket for a feature that would see only one machine there.

    Raises:
        ValueError: with the ``reason``, which says what the feature does, and the ``remedy``.
    """
    if has_other_machines(trainer):
        raise RefusalError(
            f"{owner}: {reason}, which does not work under `dopt host`, `dopt join` or at a bucket; {remedy}, or start all "
            "machines together with Trainer(num_nodes=...)"
        )
