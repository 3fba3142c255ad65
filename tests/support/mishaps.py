"""Whole hosted runs on the virtual clock, with the defaults and with mishaps. ``python -m tests.chaos.hosted`` draws many.

The protocol, AdamW, the calendar, the variates and the machines' own copies are real. A small classifier stands for a large model.
"""

import asyncio
import math
import random
import tempfile
from collections import Counter, defaultdict
from dataclasses import dataclass, replace
from functools import cache
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import torch
from torch import nn

from lightning_dopt import plans
from lightning_dopt.sites import joining, model, trees
from lightning_dopt.sites.features.calendar import SiteCalendar
from lightning_dopt.sites.features.variates import SiteVariates
from lightning_dopt.sites.layout import Layout
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.sites.site import Site
from lightning_dopt.strategies.machine.names import TensorNames
from lightning_dopt.strategies.machine.rates import scheduled_share
from lightning_dopt.strategies.machine.traits import attach_traits
from lightning_dopt_command.store import log, stores
from lightning_dopt_command.store.calendar import AT_LIMIT, LoopReport
from lightning_dopt_command.store.client import Client, now
from tests.support.crowd import Network
from tests.support.scaled_runs import HOME, HOUR, RENTED
from tests.support.virtual_sites import Tensors, content
from tests.support.virtual_store import VirtualStore, run_virtually

WIDTH, BATCH, RATE, EPOCHS = 32, 16, 4e-3, 3
FIBER = (100, 100)
_CENTERS = torch.randn(2 * WIDTH, WIDTH, generator=torch.Generator().manual_seed(1))
"""Each class has two."""


class Guest(NamedTuple):
    """With ``data`` above 0, a quarter of the classes is six times as frequent as the others."""

    line: tuple = HOME
    slower: float = 1.0
    arrives: float = 0.0
    data: int = 0


class Mishap(NamedTuple):
    """An outage, sleep, crash, quit or lost disk. Machine 0 has the store, so its outage or crash cuts all others off."""

    kind: str
    machine: int
    at: float
    seconds: float


@dataclass(frozen=True)
class Scenario:
    guests: tuple
    mishaps: tuple = ()
    weights: float = 135e6
    step_seconds: float = 1.0
    steps: int = 240
    by_epochs: bool = False
    host_line: tuple = RENTED
    host_trains: bool = True
    method: str = "slow_link"

    @property
    def machines(self):
        return dict(list(enumerate((Guest(), *self.guests)))[not self.host_trains :])

    def batches(self, data):
        """The length of a data set, of which its machines read three epochs in the planned steps."""
        return self.steps / EPOCHS * sum(1 / each.slower for each in self.machines.values() if each.data == data)


def drawn(seed):
    draw = random.Random(seed)
    weights, step_seconds, steps = draw.choice([(1e6, 1, 100), (30e6, 1, 140), (135e6, 1, 240), (360e6, 2, 240)])
    seconds = steps * step_seconds
    host_trains = draw.random() < 0.8
    count = round(2 * 8 ** (draw.random() ** 2)) - host_trains
    own_data = draw.choice([0.0, 0.0, 0.4, 1.0])
    guests = [
        Guest(
            line=draw.choice([HOME, HOME, (40, 250), FIBER, RENTED]),
            slower=draw.choice([1, 1, 1, 1.3, 2, 4]),
            arrives=draw.choice([0, 0, 0, 1]) * round(draw.uniform(0, seconds / 2)),
            data=number * (draw.random() < own_data),
        )
        for number in range(1, count + 1)
    ]
    if not host_trains:
        guests[0] = guests[0]._replace(slower=1, arrives=0)
    mishaps = []
    for _ in range(draw.randint(1, 4)):
        machine = draw.randint(1, count) * (draw.random() > 0.3)
        kind = draw.choice(["outage", "sleep", "crash", "quit", "lost disk"] if machine else ["outage", "crash"])
        lasts = round(draw.uniform(3, math.sqrt(seconds / 2)) ** 2)
        if machine > 1 and kind in ("crash", "quit") and draw.random() < 0.4:
            lasts = math.inf
        mishaps.append(Mishap(kind, machine, round(draw.uniform(0.1, 0.7) * seconds), lasts))
    host_line = draw.choice([RENTED, RENTED, FIBER])
    return Scenario(
        tuple(guests), tuple(mishaps), weights, step_seconds, steps, draw.random() < 0.5, host_line, host_trains
    )


@cache
def _samples(data, count=16_384):
    generator = torch.Generator().manual_seed(count + data)
    is_frequent = (torch.arange(2 * WIDTH) % 4 == data % 4) & (data > 0)
    centers = torch.multinomial(1.0 + 5 * is_frequent, count, replacement=True, generator=generator)
    return _CENTERS[centers] + torch.randn(count, WIDTH, generator=generator), centers % WIDTH


def _loss(weights, inputs, labels):
    *hidden, last = weights
    for weight in hidden:
        inputs = inputs + nn.functional.linear(inputs, weight).relu()
    return nn.functional.cross_entropy(nn.functional.linear(inputs, last), labels)


class _Classifier:
    def __init__(self, data=0, seed=0):
        first = torch.randn(4, WIDTH, WIDTH, generator=torch.Generator().manual_seed(0)) / 16
        self.module = nn.ParameterList(weight.clone() for weight in first)
        self.weights = dict(self.module.named_parameters())
        self.optimizers = [torch.optim.AdamW(self.weights.values(), RATE, fused=True)]
        self._inputs, self._labels = _samples(data)
        self._order = random.Random(seed)

    def train(self, progress):
        optimizer = self.optimizers[0]
        optimizer.param_groups[0]["lr"] = RATE * max(min(10 * progress, 1.1 - progress), 0.1)
        start = self._order.randrange(len(self._labels) - BATCH)
        weights = list(self.weights.values())
        loss = _loss(weights, self._inputs[start : start + BATCH], self._labels[start : start + BATCH])
        for weight, gradient in zip(weights, torch.autograd.grad(loss, weights), strict=True):
            weight.grad = gradient
        optimizer.step()


@cache
def loss_of_one_machine(steps):
    classifier = _Classifier()
    for step in range(steps):
        classifier.train(step / steps)
    return _loss(classifier.weights.values(), *_samples(0, 2048)).item()


class Simulation:
    """Plays a scenario when it is created. A machine's error ends it."""

    def __init__(self, scenario):
        self.scenario = scenario
        self.network = Network(4 * WIDTH**2, scenario.weights, scenario.host_line)
        self.warnings, self.said, self.finished = [], [], []
        self.taken = Counter()
        self._plan = getattr(plans, scenario.method)()
        self._outages = defaultdict(list)
        self._wakes = Counter()
        self._disks = Counter()
        self._tasks, self._sites = {}, {}
        self._starts = 0
        self._afflicted = set()
        disk = self.network.disk
        if scenario.host_trains:
            disk.state(log.FOUNDER, "host")
        with tempfile.TemporaryDirectory() as self._folder, disk.scaled_rules(), mock.patch.object(stores, "to_disk"):
            self.exported = run_virtually(asyncio.wait_for(self._play(), 2 * HOUR))
        self.records = [log.parse_record(content(disk.objects, key)) for key in sorted(disk.keys("rounds"))]
        self.loss = _loss((self.exported[name] for name in sorted(self.exported)), *_samples(0, 2048)).item()

    async def _play(self):
        scenario = self.scenario
        await asyncio.gather(*map(self._arrive, scenario.machines), *map(self._strike, scenario.mishaps))
        await asyncio.gather(*self._tasks.values())
        self.seconds = now()
        client = Client(VirtualStore(self.network.disk), 10.0, self.warnings.append)
        export = await model.model_in(client, await log.open_run(client, None))
        assert not export["problem"], export["problem"]
        return export["state_dict"]

    async def _arrive(self, number):
        await asyncio.sleep(self.scenario.machines[number].arrives + number / 100)
        self._tasks[number] = asyncio.ensure_future(self._train(number))

    async def _strike(self, mishap):
        kind, number, at, seconds = mishap
        await asyncio.sleep(at)
        if number in self._afflicted:
            return
        self._afflicted.add(number)
        cut_off = [number] * (kind in ("outage", "sleep")) if number else range(1, len(self.scenario.guests) + 1)
        for each in cut_off:
            self._outages[each].append((now(), now() + seconds))
        if kind == "sleep":
            self._wakes[number] = now() + seconds
        dies = kind not in ("outage", "sleep") and number in self._tasks and self._tasks[number].cancel()
        if dies:
            del self._tasks[number]
            self._disks[number] += kind == "lost disk"
            site = self._sites.pop(number, None)
            if kind == "quit" and site is not None:
                await asyncio.wait([leaving := asyncio.ensure_future(site.leave())], timeout=5)
                leaving.cancel()
        if math.isfinite(seconds):
            await asyncio.sleep(seconds)
            self._afflicted.remove(number)
            if dies:
                self._tasks[number] = asyncio.ensure_future(self._train(number))

    async def _train(self, number):
        scenario = self.scenario
        machine = scenario.machines[number]
        name = f"m{number}.{self._disks[number]}" if number else "host"
        self._starts += 1
        classifier = _Classifier(machine.data, self._starts)
        link = self.network.link(name, machine.line)
        link.outages = self._outages[number]
        link.tick = scenario.step_seconds / 4
        options = SiteOptions(name, folder=Path(self._folder, name))
        entry = await joining.enter(
            link, options, self._plan, self.warnings.append, f"{self._starts:08x}", self.said.append
        )
        layout = Layout(self._plan, {name: weight.shape for name, weight in classifier.weights.items()})
        traits = attach_traits(layout, classifier, classifier.weights, TensorNames(are_plain=True))
        limit = {"max_epochs": EPOCHS} if scenario.by_epochs else {"max_steps": scenario.steps}
        report = LoopReport(data=str(machine.data), rate=1 / scenario.batches(machine.data), ends=AT_LIMIT, **limit)
        features = [SiteCalendar(report), *map(SiteVariates, filter(None, [traits.control_variates()]))]
        tensors = Tensors({name: weight.detach() for name, weight in classifier.weights.items()})
        site = Site(entry, layout, tensors, report.max_steps or math.inf, features=features)
        try:
            await site.join(wanted_since=0.0)
            self._sites[number] = site
            site.member.data = report.data
            if not self.network.disk.keys(log.CONSTANTS):
                aliases = {name: [name, shape, "torch.float32"] for name, shape in layout.shapes.items()}
                await site.store_constants(trees.pack({"about": None, "rest": {}, "aliases": aliases}))
            while not site.ended:
                report = await self._step(number, site, classifier, report)
                traits.stepped()
                if site.due:
                    features[0].take(report, skips=True)
                    site.member.rate = scheduled_share(classifier.optimizers)
                    await site.sync()
            await site.finish()
            self.finished.append(site)
        finally:
            site.close()

    async def _step(self, number, site, classifier, report):
        scenario = self.scenario
        forecast = site.features[0].calendar.forecast
        last = report.max_steps or forecast.step_at(EPOCHS)
        site.skip(max(last, site.step + 1))
        seconds = scenario.step_seconds * scenario.machines[number].slower
        await asyncio.sleep(seconds + max(self._wakes[number] - now(), 0))
        classifier.train(forecast.epochs_at(site.step) / EPOCHS if scenario.by_epochs else site.step / last)
        site.stepped(seconds)
        site.trained(1)
        self.taken[number] += 1
        if site.step >= last:
            site.counter.end_here()
            report = replace(report, least_epochs=report.max_epochs)
        return replace(report, step=site.step, passes=report.passes + report.rate)

    @property
    def epochs(self):
        """The passes over the common data that the records have brought into the model."""
        return self.records[-1].samples / self.scenario.batches(0)

    def warned(self, *texts):
        return [line for line in self.warnings if any(text in line for text in texts)]

    def faults(self):
        """Yield each promise that the run has broken, and whether it has told the user why."""
        scenario = self.scenario
        for site in self.finished:
            if not all(torch.equal(values, self.exported[name]) for name, values in site.weights.tensors.items()):
                yield (
                    f"{site.options.name} ends with another model",
                    bool(self.warned("unmerged model", "leaves at step")),
                )
            if site.history.reloads:
                yield f"{site.options.name} has diverged", False
        problems = {offer.problem for record in self.records for offer in record.offers} - {"", log.SAME_NAME}
        if problems:
            yield f"healthy changes were left out: {sorted(problems)}", False
        if not scenario.by_epochs and self.records[-1].reached != scenario.steps:
            yield f"it ends at step {self.records[-1].reached}", False
        has_own_data = any(machine.data for machine in scenario.guests)
        if scenario.by_epochs and not has_own_data and abs(self.epochs / EPOCHS - 1) > 0.15:
            yield f"the model has {self.epochs:.2f} epochs", bool(self.warned("have trained apart", "are dropped"))
        if not self.loss < 1.1 * loss_of_one_machine(scenario.steps):
            reasons = "slows the run", "most rounds lacked", "the model lacks", "faster", "the link forces rounds"
            yield f"loss {self.loss:.2f}, alone {loss_of_one_machine(scenario.steps):.2f}", bool(self.warned(*reasons))
