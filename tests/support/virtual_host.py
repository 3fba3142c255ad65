"""A site's link to a host on the virtual clock: the host pushes what is new, and the link can be cut."""

from __future__ import annotations

import asyncio
import math

import torch

from lightning_dopt_command.store.client import now
from tests.support.virtual_sites import Run, start
from tests.support.virtual_store import Bucket, VirtualStore, run_virtually

MIRRORED = ("rounds/", "offers/", "stop/", "ended/", "sites/", "alive/")


class HostBucket(Bucket):
    """Also knows when each object appeared, and tells the links."""

    def __init__(self):
        super().__init__()
        self.appeared, self.links = {}, []

    def write(self, key, data):
        super().write(key, data)
        self.appeared.setdefault(key, now())
        for link in self.links:
            asyncio.get_running_loop().call_later(link.latency / 2 + 1e-9, link.wake)


class HostLink(VirtualStore):
    """Listings and small objects take no request, but are half a round trip old.

    Args:
        bucket: A :class:`HostBucket`.
        latency: The round trip.
        rate: Bytes per second in each direction.
        outages: Pairs of times between which nothing passes.
    """

    url, pushes = "dopt://host:1", True

    def __init__(self, bucket, latency=0.001, rate=math.inf, outages=(), **options):
        super().__init__(bucket, rate, rate, latency / 2, **options)
        self.outages, self.half, self.latency = outages, latency / 2, latency
        self._changed = asyncio.Event()
        bucket.links.append(self)

    def wake(self):
        self._changed.set()
        self._changed = asyncio.Event()

    def silence(self):
        return max((now() - first for first, last in self.outages if first <= now() < last), default=0.0)

    async def changed(self, seconds):
        change = asyncio.ensure_future(self._changed.wait())
        try:
            await asyncio.wait([change], timeout=seconds)
        finally:
            change.cancel()

    async def _passes(self):
        if self.silence():
            await asyncio.sleep(1.0)
            raise OSError("the host is silent")

    async def _half(self, way, key, length):
        await self._passes()
        nbytes = self.size(key, length) if length else 0.0
        self.moved[way] += nbytes
        self._free[way] = max(self._free[way], now()) + nbytes / self.rates[way]
        await asyncio.sleep(self.half + (self._free[way] - now() if nbytes > 1e4 else 0.0))
        await self._passes()

    def _knows(self, key):
        return key in self.bucket.objects and self.bucket.appeared[key] + self.half <= now() + 1e-6

    async def put(self, key, data):
        await self._half("up", key, len(data))
        self.bucket.write(key, data)
        await self._half("down", key, 0)

    async def create(self, key, data):
        await self._half("up", key, len(data))
        absent = key not in self.bucket.objects
        if absent:
            self.bucket.write(key, data)
        await self._half("down", key, 0)
        return absent

    async def get(self, key):
        await self._passes()
        if not self._knows(key):
            return None
        data = self.bucket.objects[key]
        if not key.startswith(MIRRORED):
            await self._half("up", key, 0)
            data = self.bucket.objects.get(key)
            await self._half("down", key, len(data or b""))
        return data

    async def keys(self, folder):
        await self._passes()
        return [key for key in self.bucket.keys(folder) if self._knows(key)]

    async def delete(self, keys):
        await self._half("up", "", 0)
        for key in keys:
            self.bucket.delete(key)
        await self._half("down", "", 0)


def small():
    """Four tensors, so that each quarter of the model has one."""
    return start({f"h.{k}.w": (4, 4) for k in range(4)})


def hosted_run(plan, steps, tensors=small, **options):
    return Run(plan, steps, tensors=tensors, bucket=HostBucket(), **options)


def train_at_host(run, seconds, links, starts=None, **each):
    """Run a site for each of ``links``, which are options of :class:`HostLink`; return the sites."""

    async def site(k):
        await asyncio.sleep(starts[k] if starts else 0.01 * k)
        options = {name: values[k] for name, values in each.items()}
        return await run.site(k, HostLink(run.bucket, **links[k]), seconds[k], **options)

    async def story():
        return await asyncio.wait_for(asyncio.gather(*map(site, range(len(links)))), 20_000)

    return run_virtually(story())


def have_one_model(run, sites):
    """Whether no round had two histories, and all sites have ended with the same weights."""
    first = sites[0].weights.tensors
    equal = all(torch.equal(tensor, first[name]) for site in sites for name, tensor in site.weights.tensors.items())
    return equal and all(len(states) == 1 for states in run.seen.values())


def rungs_of(run):
    """The turn and the bits that each record has chosen."""
    return [(record["setting"]["turn"], record["setting"]["bits"]) for record in run.records[1:]]


def counted_samples(run, name):
    """Each of the four fragments counts a sample."""
    return sum(offer["samples"] for record in run.records for offer in record["counted"] if offer["name"] == name) / 4
