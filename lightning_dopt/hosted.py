"""The answers of hosted runs to the questions of the core, which are in :mod:`lightning_dopt.comm.hosting`."""

from __future__ import annotations

from typing import Any

from typing_extensions import override

from lightning_dopt.callbacks import hosted_ranks
from lightning_dopt.checkpoints import foreign
from lightning_dopt.comm import relayed
from lightning_dopt.comm.hosting import Hosting, Relay
from lightning_dopt.comm.relayed import encoding
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import TrainerFn
from lightning_dopt.plan import Plan
from lightning_dopt.processes import hosted_nodes, launcher
from lightning_dopt.strategies.base import BaseStrategy
from lightning_dopt.strategies.base.checks import refuse_hosted_run
from lightning_dopt.strategies.hosted.link import BetweenMachines, rounds_of
from lightning_dopt.strategies.hosted.strategy import AtSite, SiteStrategy
from lightning_dopt.strategies.machine.options import options_for_site


class _Relay:
    pack = staticmethod(encoding.to_tensor)
    unpack = staticmethod(encoding.from_tensor)
    read_checkpoint = staticmethod(foreign.contents)
    write_checkpoint = staticmethod(foreign.write)


class Hosted(Hosting):
    """Asks the launcher, if there is one."""

    @property
    @override
    def relay(self) -> Relay | None:
        return _Relay() if relayed.is_active() else None

    @property
    @override
    def wants_site(self) -> bool:
        return launcher.is_launched() and not launcher.is_lockstep()

    @override
    def site_strategy(self, owner: str, plan: Plan, options: dict[str, Any]) -> SiteStrategy:
        return SiteStrategy(plan=plan, **options_for_site(owner, options))

    @override
    def link_of(self, trainer: Any) -> BetweenMachines | None:
        strategy = trainer.strategy
        if not isinstance(strategy, AtSite):
            return None
        link = BetweenMachines(strategy.between, strategy.url, rounds_of(trainer))
        link.shapes = strategy.run_shapes
        return link

    @override
    def refuse_path(self, path: Any) -> None:
        foreign.refuse_path(path)

    @override
    def take_place(self, strategy: BaseStrategy) -> None:
        if not strategy._joins_hosted_runs and not strategy._why_not_relayed():
            hosted_nodes.take_place(strategy)

    @override
    def enter(self, strategy: BaseStrategy) -> None:
        name = type(strategy).__name__
        is_fit = strategy._trainer.state.fn == TrainerFn.FITTING
        if hosted_nodes.has_place(strategy):
            hosted_nodes.connect(strategy, strategy.timeout)
            if is_fit:
                hosted_ranks.add_callbacks(strategy._trainer)
        elif relayed.is_active():
            raise RefusalError(f"{name}: cannot follow a strategy with fixed ranks in the same hosted run")
        elif is_fit and not strategy._joins_hosted_runs:
            reason = strategy._why_not_relayed()
            refuse_hosted_run(name, f"{reason}; " if reason else hosted_nodes.why_no_place())

    @override
    def failed(self, strategy: BaseStrategy, error: BaseException) -> None:
        if hosted_nodes.has_place(strategy):
            launcher.failed(error)
