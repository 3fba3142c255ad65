"""The strategy to take over a slow link."""

from __future__ import annotations

from typing import Any

from lightning_dopt import plans
from lightning_dopt.compress.base import Codec
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.plans.slow_link import Rounds
from lightning_dopt.strategies.replica import ReplicaStrategy
from lightning_dopt.strategies.sites import SiteStrategy, hosted

_OF_THE_PLAN = ("sync_every", "fragments", "overlap", "bits", "codec", "outer", "outer_lr", "outer_momentum")
_ABSENT = None
"""Not a literal in the calls, which jsonargparse would take for the default, and write into every saved configuration."""


class SlowLinkStrategy(ReplicaStrategy):
    """The first choice over a slow link: local updates at DDP's learning rate, in rounds that fit the link by themselves.

    .. code-block:: python

        strategy = SlowLinkStrategy()  # or Trainer(strategy="slow_link")
        trainer = Trainer(devices=1, num_nodes=2, max_steps=1000, strategy=strategy)
        trainer.fit(module, data)

    Without options it measures its steps and messages, and logs a line with the rounds and bits that it takes. Any of
    ``sync_every``, ``fragments``, ``overlap``, ``bits`` and ``codec`` fixes them.

    In a process that ``dopt host`` or ``dopt join`` has started, this call returns a :class:`SiteStrategy` with the same plan:
    the machine then takes part in the hosted run, and its own devices average their gradients in every step.

    Args:
        sync_every: Optimizer steps per round, at least 1. Left out, it follows the link, or is 8 if another option
            fixes the rounds.
        fragments: Parts of the model that are sent at different steps; ``None`` means 2.
        overlap: Optimizer steps that a message may take, below ``sync_every``; ``None`` means three eighths of a round.
        bits: Bits per parameter, 4 or 1; ``None`` means 4.
        codec: Packs what is sent, instead of ``bits``.
        within: Consecutive ranks with fast links between them, such as the devices of one machine: they average gradients in
            every step, and only the rounds use the slow links. 1 makes every rank a replica of its own.
        outer: The rule, if not ``BoundedNesterov()``: its constants, the roles of parameters, the kind of the optimizer.
        **options: Those of :class:`ReplicaStrategy`, except ``plan``; ``outer_lr`` and ``outer_momentum``, which select the rule
            of streaming DiLoCo.

    See :func:`lightning_dopt.plans.slow_link` for the method and its sources.
    """

    _popped_options = ("outer_lr", "outer_momentum")

    @classmethod
    def _replacement(cls, *args: Any, **options: Any) -> Any:
        """Create a :class:`SiteStrategy` under ``dopt host`` and ``dopt join``, so that the same script runs there."""
        if not hosted.is_launched():
            return None
        if cls is not SlowLinkStrategy:
            raise ValueError(f"{cls.__name__}: derive it from SiteStrategy to train under `dopt host` or `dopt join`")
        options.pop("within", _ABSENT)  # all devices of a machine are one site
        of_plan = {name: options.pop(name) for name in _OF_THE_PLAN if name in options}
        return SiteStrategy(plan=plans.slow_link(*args, **of_plan), **hosted.options_for_site(cls.__name__, options))

    def __init__(
        self,
        sync_every: Rounds | int = Rounds.adaptive,
        *,
        fragments: int | None = None,
        overlap: int | None = None,
        bits: int | None = None,
        codec: Codec | None = None,
        within: int = 1,
        outer: BoundedNesterov | None = None,
        **options: Any,
    ) -> None:
        outer_lr = options.pop("outer_lr", _ABSENT)
        outer_momentum = options.pop("outer_momentum", _ABSENT)
        plan = plans.slow_link(
            sync_every,
            fragments=fragments,
            overlap=overlap,
            bits=bits,
            codec=codec,
            within=within,
            outer=outer,
            outer_lr=outer_lr,
            outer_momentum=outer_momentum,
        )
        super().__init__(plan=plan, **options)
