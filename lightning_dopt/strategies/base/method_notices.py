"""The lines in which methods say what they do to learning rates, rounds and codecs."""

from __future__ import annotations

import math

from lightning_dopt.compress import Int4, LowRank
from lightning_dopt.compress.base import Compressor
from lightning_dopt.engine import Engine
from lightning_dopt.engine.inner_steps import is_gossip
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.outer.pooled import few_updates_warning, long_rounds_warning
from lightning_dopt.strategies.base.outer_momentum import few_rounds
from lightning_dopt.sync import payoff
from lightning_dopt.sync.ladder import RUNGS, Rung


class MethodNotices:
    """Remembers what has been said, also if a fit replaces its engine."""

    def __init__(self) -> None:
        self.steps = math.inf
        """The length of the run, if it was known at its start."""
        self._has_told = False
        self._told_codecs: set[Compressor] = set()
        self._has_warned_of_updates = False
        self._has_warned_of_rung = False

    def after_syncs(self, engine: Engine) -> None:
        """Print the lines that are due."""
        if engine.codec_fitter is not None and engine.codec_fitter.has_settled:
            self._tell_codec(engine.codec_fitter.codec, engine.step)
        fitter = engine.fitter
        if fitter is None:
            self._tell(engine)
            return
        if fitter.has_settled:
            self._tell(engine, fitter.rung)
        if not self._has_warned_of_rung:
            self._warn_of_rung(engine, fitter.rung)
        self._warn_of_updates(engine, self.steps)

    def finish(self, engine: Engine) -> None:
        """Print the line of a run that has never settled. It names the last rung, unless that is still the first."""
        if engine.fitter is not None:
            rung = engine.fitter.rung
            self._tell(engine, None if rung == RUNGS[0] else rung)
        if engine.codec_fitter is not None:
            self._tell_codec(engine.codec_fitter.codec, engine.step)
        if math.isinf(self.steps):
            self._warn_of_updates(engine, engine.step)

    def _warn_of_updates(self, engine: Engine, steps: float) -> None:
        """Warn of too few updates, if the start of the run could not foresee that."""
        if not engine.plan.pools or self._has_warned_of_updates or few_rounds(engine.plan, self.steps):
            return
        if line := few_updates_warning(steps, engine.runners[-1].sync.when.period or 1):
            self._has_warned_of_updates = True
            rank_zero_warn(line)

    def _tell(self, engine: Engine, rung: Rung | None = None) -> None:
        if self._has_told:
            return
        self._has_told = True
        if line := notice(engine, rung):
            rank_zero_info(line)

    def _tell_codec(self, codec: Compressor, step: int) -> None:
        if codec in self._told_codecs:
            return
        self._told_codecs.add(codec)
        rank_zero_info(f"adaptive_ddp: at step {step} it sends {_in_words(codec)}")

    def _warn_of_rung(self, engine: Engine, rung: Rung) -> None:
        steps = rung.options["sync_every"]
        machines = engine.world.size // (engine.plan.syncs[-1].topology.site_size or 1)
        if engine.plan.pools and (line := long_rounds_warning(steps)):
            rank_zero_warn(line)
        elif line := payoff.warning(machines, steps):
            rank_zero_info(f"slow_link: {line}")
        self._has_warned_of_rung = bool(line)


def _in_words(codec: Compressor) -> str:
    """Say what a compression level of ``adaptive_ddp`` sends."""
    if isinstance(codec, LowRank):
        return (
            f"each matrix of gradients as two factors of rank {codec.rank} in {codec.bits} bits; "
            "low ranks need more steps than DDP for the same loss"
        )
    bits = 4 if isinstance(codec, Int4) else 8
    return f"{bits} bits for each gradient"


def notice(engine: Engine, rung: Rung | None = None) -> str:
    """Return the line on the rounds and the learning rates of a run; empty if there is nothing to say."""
    name = "pooled" if engine.plan.pools else "slow_link"
    parts = []
    if rung is not None:
        options = ", ".join(f"{option}={value}" for option, value in rung.options.items())
        parts.append(f"{rung} fit the link and the device at step {engine.step}; to fix them give {options}")
    parts.append(engine.traits.steps.notice)
    if engine.plan.fits_codec:
        name = "adaptive_ddp"
    elif engine.plan.outer_step:
        name = "fast_gossip" if is_gossip(engine.plan) else "compressed_ddp"
    elif is_gossip(engine.plan):
        name = "gossip"
        parts.append(_advice_on_rate(engine))
    text = "; ".join(filter(None, parts))
    return f"{name}: {text}" if text else ""


def _advice_on_rate(engine: Engine) -> str:
    steps = engine.traits.steps
    # The mean of SGD's steps is the step of DDP.
    normalizes = engine.traits.sender(engine.plan.syncs[-1]).inner == "adam"
    if not (normalizes and steps.replicas > 1 and engine.parameters.keys() - steps.tables):
        return ""
    which = " of the other weights" if steps.tables else ""
    return f"averaging lowers the effective learning rate{which}, so try {steps.table_factor:.2g} times the one that suits DDP"
