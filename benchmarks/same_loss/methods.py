"""The rows of the table. Each has the settings among which it may choose on a link."""

from __future__ import annotations

import functools
from dataclasses import dataclass

import lightning_dopt as dopt
from benchmarks.same_loss.clock import link_of, step_time
from benchmarks.same_loss.jobs import MACHINES, Job, shapes_of
from benchmarks.same_loss.runs import Setting
from lightning_dopt import plans
from lightning_dopt.compress.base import Compressor
from lightning_dopt.engine.forecast import Shapes, forecast
from lightning_dopt.sync.ladder import RUNGS, Rung
from lightning_dopt.sync.short_rounds import SHORT

TITLES = {
    "ddp": "DDP",
    "accumulated": "DDP with accumulation",
    "fp16": "fp16 hook with accumulation",
    "powersgd": "PowerSGD hook",
    "slow_link": '`"slow_link"`',
    "usual_rounds": '`"slow_link"` without rounds of 4',
    "fast_gossip": '`"fast_gossip"`',
    "quarters": '`"fast_gossip"` with `sync_every=4`',
    "gossip": '`"gossip"`',
    "adaptive": '`"adaptive_ddp"`',
    "int8": "gradients in 8 bits",
    "int4": "gradients in 4 bits",
    "outer": "fp16 hook with our outer step",
}
FREE = ("ddp", "accumulated", "fp16", "powersgd")
"""The rows that need only torch."""
ACCUMULATED = (1, 3, 9)
DDP = plans.compressed_ddp(dopt.Identity())


@dataclass(frozen=True)
class Option:
    """A setting, and how its messages travel.

    Attributes:
        setting: Gives the steps.
        in_fp16: Whether messages have half their size, which is assumed to cost no steps.
        sends_as: The plan with its messages, if not that of the setting.
    """

    setting: Setting
    in_fp16: bool = False
    sends_as: dopt.Plan | None = None

    def step_time(self, job: Job, link: float) -> float:
        """Return the time of an optimizer step, in passes."""
        plan = self.sends_as or self.setting.plan
        return step_time(plan, shapes_of(job), link / 2 if self.in_fp16 else link, self.setting.accumulated)


@functools.cache
def options(job: Job, link: float) -> dict[str, list[Option]]:
    """Return the options of each row."""
    shapes = shapes_of(job)
    rung = forecast(plans.slow_link(), MACHINES, shapes, 128, link_of(shapes, link), 1.0, short_rounds=True).rung
    assert rung is not None
    usual = RUNGS[0] if rung == SHORT else rung
    shortest = RUNGS[0] if job.mostly_tables else SHORT
    # Both ranks of a linear setting form one replica, so its rounds send nothing.
    outer = plans.slow_link(**shortest.options, within=2)
    ddp = [Setting("ddp", DDP, count, is_linear=True) for count in ACCUMULATED]
    return {
        "ddp": [Option(ddp[0])],
        "accumulated": [Option(each) for each in ddp],
        "fp16": [Option(each, in_fp16=True) for each in ddp],
        "powersgd": [_powersgd(rank) for rank in job.powersgd_ranks],
        "slow_link": [_slow_link(usual if job.mostly_tables else rung)],
        "usual_rounds": [_slow_link(usual)],
        "gossip": [Option(Setting("gossip", plans.gossip(order="awc")))],
        "fast_gossip": [Option(Setting("fast_gossip", plans.fast_gossip(order="awc")))],
        "quarters": [Option(Setting("fast_gossip in quarters", plans.fast_gossip(order="awc", sync_every=4)))],
        "adaptive": [_compressed(adaptive_codec(shapes, link))],
        "int8": [_compressed(dopt.Int8())],
        "int4": [_compressed(dopt.Int4())],
        "outer": [Option(Setting("outer step of slow_link", outer, is_linear=True), in_fp16=True, sends_as=DDP)],
    }


def adaptive_codec(shapes: Shapes, link: float) -> Compressor:
    """Return the rung that the forecast of ``adaptive_ddp`` settles on."""
    codec = forecast(plans.adaptive_ddp(), MACHINES, shapes, 8, link_of(shapes, link), 1.0).codec
    assert codec is not None
    return codec


def _compressed(codec: Compressor) -> Option:
    name = f"rank {codec.rank} in 4 bits" if isinstance(codec, dopt.LowRank) else type(codec).__name__.lower()
    return Option(Setting(name, plans.compressed_ddp(codec), has_lr_of_ddp=True))


def _powersgd(rank: int) -> Option:
    """The hook of torch needs two uncompressed steps at the start."""
    return Option(Setting(f"powersgd {rank}", plans.powersgd(rank, dense_steps=2), is_linear=True), in_fp16=True)


def _slow_link(rung: Rung) -> Option:
    return Option(Setting(f"slow_link, {rung}", plans.slow_link(**rung.options)))
