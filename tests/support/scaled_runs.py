"""Hosted runs of any size on the virtual clock. A model of 8,192 weights stands for a large one: links and disk scale its bytes.

Links reach their full rate, and encoding takes no time. So the times are the best that real machines could reach.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter, defaultdict
from contextlib import contextmanager
from unittest import mock

import torch

from lightning_dopt import plans
from lightning_dopt.sites import closing, history, reunion
from lightning_dopt_command.store.client import now
from tests.support.virtual_host import HostBucket, HostLink
from tests.support.virtual_sites import Run, start
from tests.support.virtual_store import run_virtually

MINUTE, HOUR, DAY = 60, 3600, 86400
LENGTH = 2048
LOCAL, RENTED, HOME = (math.inf, math.inf), (1000, 1000), (10, 100)
"""Mbit/s to the host, and from it."""
TO_HOME = (100, 10)
"""The link of a rented machine to a host at home."""
_WITH_TENSORS = ("data/", "means/", "parts/", "alone-parts/")
_TARGET = (0.7 * torch.arange(LENGTH)).cos()


def first_weights():
    return start({f"h.{k}.w": (LENGTH,) for k in range(4)})


def loss_of(tensors):
    """The mean squared distance from the minimum. It begins at 1.5."""
    return float((torch.stack(list(tensors.values())) - _TARGET).square().mean())


class ScaledDisk(HostBucket):
    """Knows how many bytes its objects stand for."""

    def __init__(self, scale):
        super().__init__()
        self.scale = scale
        self.sizes = {}
        self.used = self.peak = 0.0
        self.is_full = False

    def size_of(self, key, data):
        if not (data and key.startswith(_WITH_TENSORS)) or "alive" in key:
            return 0.0
        if b'\n{"sha256"' not in data[-100:]:  # sealed, so the header counts too
            return len(data) * self.scale
        values = data[8 + int.from_bytes(data[:8], "little") : data.rindex(b'\n{"sha256"')]
        return len(values) * self.scale

    def write(self, key, data):
        if self.is_full:
            raise OSError("No space left on device")
        self.used -= self.sizes.get(key, 0.0)
        self.sizes[key] = self.size_of(key, data)
        self.used += self.sizes[key]
        self.peak = max(self.peak, self.used)
        super().write(key, data)

    def delete(self, key):
        self.used -= self.sizes.pop(key, 0.0)
        super().delete(key)

    @contextmanager
    def scaled_rules(self):
        """Let the rules on absolute sizes see those of the large model."""
        scale, uses_means = self.scale, closing.uses_means

        def scaled(averaging, sites, pieces, message_bytes, mean_bytes):
            return uses_means(averaging, sites, pieces, scale * message_bytes, scale * mean_bytes)

        with (
            mock.patch.object(reunion, "IN_MEMORY", reunion.IN_MEMORY / scale),
            mock.patch.object(history, "REPLAY_BYTES", int(history.REPLAY_BYTES / scale)),
            mock.patch.object(closing, "uses_means", scaled),
        ):
            yield

    def state(self, key, value):
        """Write one of the plain files of ``dopt host``."""
        self.objects[key] = str(value).encode()
        self.appeared[key] = -1.0


class ScaledLink(HostLink):
    """Carries changes before whole models, and resumes transfers after an outage. ``tick`` is its resolution in seconds."""

    def __init__(self, disk, mbits, outages, tick):
        super().__init__(disk, 0.001 if mbits == LOCAL else 0.04, outages=outages)
        self.rates = {"up": mbits[0] * 1e6 / 8, "down": mbits[1] * 1e6 / 8}
        self.tick = tick
        self._carried = Counter()
        self._wires = defaultdict(asyncio.Lock)
        self._queues = defaultdict(asyncio.Lock)

    async def _transfer(self, way, key, data):
        nbytes = self.bucket.size_of(key, data)
        if not nbytes:
            return
        is_change = key.startswith(("data/", "means/"))
        # A change keeps the wire until it has arrived, and a model gives it up after each tick.
        queue, wire = self._queues[way, is_change], self._wires[way]
        outer, inner = (wire, queue) if is_change else (queue, wire)
        async with outer:
            while (left := nbytes - self._carried[key]) > 0.5:
                await self._passes()
                part = min(left, self.tick * self.rates[way])
                async with inner:
                    await asyncio.sleep(part / self.rates[way])
                self._carried[key] += part
                self.moved[way] += part
        del self._carried[key]

    async def _half(self, way, key, length):
        await super()._half(way, key, 0)

    async def _passes(self):
        if self.silence():
            await asyncio.sleep(self.tick)
            raise OSError("the host is silent")

    async def changed(self, seconds):
        await super().changed(seconds and max(seconds, self.tick))

    async def put(self, key, data):
        await self._transfer("up", key, data)
        await super().put(key, data)

    async def create(self, key, data):
        await self._transfer("up", key, data)
        return await super().create(key, data)

    async def get(self, key):
        data = await super().get(key)
        await self._transfer("down", key, data)
        return data


class ScaledRun:
    """Machines that train so many ``weights`` by noisy descent, with one sample in a step of ``seconds``.

    The machine named ``host`` trains at the host. With a ``folder``, all are launched ones, and keep their own copies there.
    """

    def __init__(self, weights, seconds, steps=10**7, folder=None, pretrained=False):
        self.seconds = seconds
        self.folder = folder
        self.disk = ScaledDisk(weights / (4 * LENGTH))
        self.run = Run(plans.slow_link(), steps, tensors=first_weights, bucket=self.disk)
        if pretrained:
            self.run.pretrained = first_weights().get
        self.links = {}
        self.tasks = {}
        self.outages = defaultdict(list)
        self.times = defaultdict(list)
        """When each machine has taken its steps."""
        self.factors = defaultdict(lambda: 1.0)
        """A factor on the steps of each machine."""
        self.schedule = lambda step: 1.0
        self._noise = torch.Generator().manual_seed(0)

    def start(self, name, mbits=LOCAL, slower=1):
        """Start a machine, or start it again."""
        if name == "host":
            self.disk.state("founder", name)

        def train(number, tensors, step):
            self.times[name].append(now())
            rate = 0.005 * self.factors[name] * self.schedule(step)
            for tensor, noise in zip(tensors.values(), torch.randn(4, LENGTH, generator=self._noise), strict=True):
                tensor.sub_(rate * (tensor - _TARGET + noise).sign())

        link = self.links[name] = ScaledLink(self.disk, mbits, self.outages[name], tick=max(self.seconds / 4, 0.5))
        folder = self.folder and self.folder / name
        training = self.run.site(name, link, slower * self.seconds, 1, train=train, timeout=1e9, folder=folder)
        self.tasks[name] = asyncio.ensure_future(training)

    def kill(self, name):
        self.tasks.pop(name).cancel()
        self.disk.links.remove(self.links[name])

    def cut(self, name, seconds):
        """Let the link of a machine fail from now on."""
        outages = self.outages[name]
        outages[:] = [(first, last) for first, last in outages if last > now()] + [(now(), now() + seconds)]

    async def wait(self, seconds, until=lambda: False):
        """Let time pass, and raise the errors of machines."""
        end = now() + seconds
        while now() < end and not until():
            await asyncio.sleep(min(2 * self.seconds, end - now() + 1e-6))
            for task in self.tasks.values():
                if task.done():
                    task.result()

    async def end(self, seconds=5 * HOUR):
        """Wait for all machines, and return them."""
        await self.wait(seconds, lambda: all(task.done() for task in self.tasks.values()))
        return [task.result() for task in self.tasks.values()]

    async def counts_again(self, name, seconds=HOUR):
        """Wait for a round that counts a change of a machine's present start, and return the seconds until then."""
        began = now()
        await self.wait(4 * self.seconds)
        standing = self.run.sites[name].standing
        before = standing.counted
        await self.wait(seconds, lambda: standing.counted > before)
        return now() - began

    def play(self, story):
        """Run a coroutine, with all rules on sizes scaled."""
        with self.disk.scaled_rules():
            return run_virtually(story)

    def counted(self):
        """The steps of each machine that are in the shared model."""
        steps = Counter()
        for record in self.run.records:
            for offer in record["counted"]:
                steps[offer["name"]] += offer["samples"] / 4
        for offer in self.returns():
            steps[offer["name"]] += offer["samples_alone"]
        return steps

    def returns(self):
        """The offers that have brought a model, each with the time of its record as ``at``."""
        return [
            offer | {"at": self.disk.appeared[f"rounds/{record['step']:010}"]}
            for record in self.run.records
            for offer in record["offers"]
            if offer["site"] in [record.get("returned"), *record.get("also_returned", ())] and offer.get("share")
        ]

    def lines(self, text):
        return [line for line in [*self.run.said, *self.run.warnings] if text in line]
