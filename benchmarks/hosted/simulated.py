"""One hosted run of a job. The sites, their messages and their models are real; the clock and the link are simulated."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

import lightning_dopt as dopt
from benchmarks.second_machine.jobs import Job
from benchmarks.second_machine.runs import CLIP, model_of
from lightning_dopt.engine.inner import InnerOptimizers
from lightning_dopt.engine.traits import ReplicaTraits
from lightning_dopt.outer import roles_of
from lightning_dopt.sites import joining
from lightning_dopt.sites.features.variates import SiteVariates
from lightning_dopt.sites.layout import Layout
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.sites.site import Site
from lightning_dopt_command.store.stores import Store
from tests.support.virtual_host import HostBucket, HostLink
from tests.support.virtual_sites import Tensors
from tests.support.virtual_store import run_virtually

STEP_SECONDS = 0.25
"""A step of the fast machine."""
MBIT, ROUND_TRIP = 20.0, 0.05


@dataclass(frozen=True)
class Machine:
    """A machine beside the host, which is the fast one.

    Attributes:
        slower: How many times as long it takes for a sample.
    """

    slower: float = 1.0


def train(job: Job, others: Sequence[Machine], rate: float, seed: int) -> dict[str, Any]:
    """Train at a host with other machines.

    Returns:
        ``loss``, the validation loss of the final model; ``samples`` of each machine; ``seconds`` until the host has ended;
        and ``round``, the steps of the most frequent round.
    """
    bucket = HostBucket()
    everyone = [Machine(), *others]
    shares = max(len(everyone), 2)
    machines = [Training(job, machine, number, rate, seed, shares) for number, machine in enumerate(everyone)]

    async def story() -> None:
        entries = [await machine.enter(_link(bucket, machine.number), f"m{machine.number}") for machine in machines]
        await asyncio.gather(*(machine.train(entry) for machine, entry in zip(machines, entries, strict=True)))

    run_virtually(story())
    host = machines[0]
    for machine in machines:
        assert all(map(torch.equal, machine.weights.values(), host.weights.values())), "the machines' models differ"
    return {
        "loss": round(job.validation_loss(host.model), 4),
        "samples": [machine.samples for machine in machines],
        "seconds": round(host.seconds, 2),
        "round": host.rounds.most_common(1)[0][0],
    }


def _link(bucket: HostBucket, number: int) -> HostLink:
    return HostLink(bucket, ROUND_TRIP, MBIT * 1e6 / 8) if number else HostLink(bucket)


class Training:
    """The loop of one machine."""

    def __init__(
        self,
        job: Job,
        machine: Machine,
        number: int,
        rate: float,
        seed: int,
        shares: int = 2,
        step: float = STEP_SECONDS,
    ) -> None:
        self.step_seconds = step * machine.slower
        self.job, self.machine, self.number, self.rate = job, machine, number, rate
        self.model = model_of(job, seed)
        self.weights = {name: p for name, p in self.model.named_parameters() if p.requires_grad}
        self.optimizer = job.make_optimizer(list(self.weights.values()), rate)
        self.batches = iter(job.indices(number, shares, seed))
        self.plan = dopt.plans.slow_link()
        self.samples, self.seconds = 0, 0.0
        self.rounds: Counter[int] = Counter()

    async def enter(self, store: Store, name: str) -> joining.RunEntry:
        return await joining.enter(store, SiteOptions(name), self.plan, print, f"{self.number:08x}", _ignore)

    async def train(self, entry: joining.RunEntry) -> None:
        layout = Layout(self.plan, {name: p.shape for name, p in self.weights.items()})
        traits = ReplicaTraits(self.plan, InnerOptimizers([self.optimizer], self.weights), roles_of(self.model))
        for fragment in layout.fragments:
            fragment.sender = traits.sender(fragment.sync)
        weights = Tensors({name: p.data for name, p in self.weights.items()})
        variates = traits.control_variates()
        features = [] if variates is None else [SiteVariates(variates)]
        site = Site(entry, layout, weights, self.job.steps, features=features)
        await site.join()
        if self.job.sorted_by_target:
            site.member.data = f"part {self.number}"
        clock = asyncio.get_running_loop().time
        began = clock()
        seconds = self.step_seconds
        while not site.ended:
            site.skip()
            await asyncio.sleep(seconds)
            samples = self._step(site.step)
            site.stepped(seconds)
            site.trained(samples)
            self.rounds[site.history.round.period] += 1
            if site.due:
                await site.sync()
                traits.steps.replicas = site.mode.replicas
        await site.finish()
        self.seconds = clock() - began

    def _step(self, step: int) -> int:
        for group in self.optimizer.param_groups:
            group["lr"] = self.rate * self.job.factor(step)
        batch = next(self.batches)
        self.optimizer.zero_grad()
        self.job.training_loss(self.model, batch).backward()
        nn.utils.clip_grad_norm_(self.weights.values(), CLIP)
        self.optimizer.step()
        self.samples += len(batch)
        return len(batch)


def _ignore(line: str) -> None:
    pass
