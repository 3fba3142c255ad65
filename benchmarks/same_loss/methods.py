"""The rows of the tables. Each has the settings among which it may choose on a link."""

from __future__ import annotations

import functools
from dataclasses import dataclass, replace

import lightning_dopt as dopt
from benchmarks.same_loss.clock import Place, link_of, step_time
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
    "adaptive_outer": '`"adaptive_ddp"` with `outer_step=True`',
    "int8": "gradients in 8 bits",
    "int4": "gradients in 4 bits",
}
FREE = ("ddp", "accumulated", "fp16", "powersgd")
"""The rows that need only torch."""
DDP = plans.compressed_ddp(dopt.Identity())


@dataclass(frozen=True)
class Option:
    """A setting, and how its messages travel.

    Attributes:
        setting: Gives the steps.
        in_fp16: Whether messages have half their size, which is assumed to cost no steps.
    """

    setting: Setting
    in_fp16: bool = False

    def step_time(self, job: Job, place: Place) -> float:
        """Return the time of an optimizer step, in passes."""
        if self.in_fp16:
            place = replace(place, link=place.link / 2)
        return step_time(self.setting.plan, shapes_of(job), place, self.setting.accumulated, job.machines)


@functools.cache
def options(job: Job, place: Place) -> dict[str, list[Option]]:
    """Return the options of each row but the PowerSGD hook, which has too many to train them all."""
    shapes = shapes_of(job)
    link = link_of(shapes, place.link, place.round_trip)
    rung = forecast(plans.slow_link(), job.machines, shapes, 128, link, 1.0, short_rounds=True).rung
    assert rung is not None
    usual = RUNGS[0] if rung == SHORT else rung
    ddp = [Setting("ddp", DDP, count, is_linear=True) for count in job.accumulated]
    codec = adaptive_codec(shapes, place.link, job.machines)
    return {
        "ddp": [Option(ddp[0])],
        "accumulated": [Option(each) for each in ddp],
        "fp16": [Option(each, in_fp16=True) for each in ddp],
        "slow_link": [slow_link(usual if job.mostly_tables else rung)],
        "usual_rounds": [slow_link(usual)],
        "gossip": [Option(Setting("gossip", plans.gossip(order="awc")))],
        "fast_gossip": [Option(Setting("fast_gossip", plans.fast_gossip(order="awc")))],
        "quarters": [Option(Setting("fast_gossip in quarters", plans.fast_gossip(order="awc", sync_every=4)))],
        "adaptive": [compressed(codec)],
        "adaptive_outer": [with_outer_step(codec)],
        "int8": [compressed(dopt.Int8())],
        "int4": [compressed(dopt.Int4())],
    }


def adaptive_codec(shapes: Shapes, link: float, machines: int = MACHINES) -> Compressor:
    """Return the rung that the forecast of ``adaptive_ddp`` settles on."""
    codec = forecast(plans.adaptive_ddp(), machines, shapes, 8, link_of(shapes, link), 1.0).codec
    assert codec is not None
    return codec


def compressed(codec: Compressor) -> Option:
    """Return ``compressed_ddp`` with a fixed codec."""
    name = f"rank {codec.rank} in 4 bits" if isinstance(codec, dopt.LowRank) else type(codec).__name__.lower()
    return Option(Setting(name, plans.compressed_ddp(codec), has_lr_of_ddp=True))


def with_outer_step(codec: Compressor) -> Option:
    """Return that with the outer step, which needs a learning rate of its own."""
    name = f"{compressed(codec).setting.name} with the outer step"
    return Option(Setting(name, plans.compressed_ddp(codec, outer_step=True)))


def powersgd(rank: int, accumulated: int) -> Option:
    """Return the hook of torch, which needs two uncompressed steps at the start."""
    plan = plans.powersgd(rank, dense_steps=2)
    return Option(Setting(f"powersgd {rank}", plan, accumulated, is_linear=True), in_fp16=True)


def slow_link(rung: Rung) -> Option:
    """Return ``slow_link`` with fixed rounds and bits."""
    return Option(Setting(f"slow_link, {rung}", plans.slow_link(**rung.options)))
