"""The lines in which gossip and ``slow_link`` say what they do to learning rates and rounds, each once in a fit."""

from __future__ import annotations

from lightning_dopt.engine import Engine
from lightning_dopt.engine.table_steps import is_gossip
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.outer.pooled import long_rounds_warning
from lightning_dopt.sync import payoff
from lightning_dopt.sync.ladder import RUNGS, Rung


class MethodNotices:
    """Remembers what has been said, also if a fit replaces its engine."""

    def __init__(self) -> None:
        self._has_told_of_rates = False
        self._has_told_of_rung = False
        self._has_warned_of_rung = False

    def after_syncs(self, engine: Engine) -> None:
        """Print the lines that are due."""
        if not self._has_told_of_rates:
            self._has_told_of_rates = True
            if line := rates_notice(engine):
                rank_zero_info(line)
        if engine.fitter is None:
            return
        if engine.fitter.has_settled:
            self._tell_of_rung(engine, engine.fitter.rung)
        if not self._has_warned_of_rung:
            self._warn_of_rung(engine, engine.fitter.rung)

    def finish(self, engine: Engine) -> None:
        """Name the last rung of a run that has left the first one and has never settled."""
        if engine.fitter is not None and engine.fitter.rung != RUNGS[0]:
            self._tell_of_rung(engine, engine.fitter.rung)

    def _tell_of_rung(self, engine: Engine, rung: Rung) -> None:
        if self._has_told_of_rung:
            return
        self._has_told_of_rung = True
        name = "pooled" if engine.plan.pools else "slow_link"
        options = ", ".join(f"{option}={value}" for option, value in rung.options.items())
        rank_zero_info(f"{name}: {rung} fit the link and the device at step {engine.step}; to pin them give {options}")

    def _warn_of_rung(self, engine: Engine, rung: Rung) -> None:
        steps = rung.options["sync_every"]
        machines = engine.world.size // (engine.plan.syncs[-1].topology.site_size or 1)
        if engine.plan.pools and (line := long_rounds_warning(steps)):
            rank_zero_warn(line)
        elif line := payoff.warning(machines, steps):
            rank_zero_info(f"slow_link: {line}")
        self._has_warned_of_rung = bool(line)


def rates_notice(engine: Engine) -> str:
    """Return the line on what averaging does to the steps of the optimizer; empty if there is nothing to say."""
    tables = engine.traits.tables
    if not is_gossip(engine.plan):
        return f"slow_link: {tables.notice}" if tables.notice else ""
    parts = [tables.notice] if tables.notice else []
    # The mean of SGD's steps is the step of DDP.
    normalizes = engine.traits.sender(engine.plan.syncs[-1]).inner == "adam"
    if normalizes and tables.replicas > 1 and engine.parameters.keys() - tables.names:
        weights = "the other weights" if tables.names else "Adam"
        parts.append(
            f"averaging lowers the effective learning rate of {weights}, so try {tables.factor:.2g} times the one that suits DDP"
        )
    return f"gossip: {'; '.join(parts)}" if parts else ""
