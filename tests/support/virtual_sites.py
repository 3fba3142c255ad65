"""Sites with a least-squares problem on the virtual clock, a store with seeded faults, and a separate reader of the log."""

from __future__ import annotations

import asyncio
import hashlib
import itertools
import json
import math
import random
from dataclasses import dataclass, field

import torch
from safetensors.torch import load

from lightning_dopt.sites import joining
from lightning_dopt.sites.layout import Layout
from lightning_dopt.sites.options import SiteOptions
from lightning_dopt.sites.pretrained import nothing
from lightning_dopt.sites.site import Site
from lightning_dopt_command.store.client import now
from tests.support.virtual_store import Bucket, VirtualStore, run_virtually


def start(shapes=None):
    generator = torch.Generator().manual_seed(0)
    shapes = shapes or {"h.0.w": (8, 6), "h.0.b": (6,), "h.1.w": (6, 16), "h.1.b": (5,)}
    return {name: torch.randn(shape, generator=generator) for name, shape in shapes.items()}


def gradient(number, name, tensor, step):
    """Of a quadratic with a minimum for each site, with noise that depends on the step."""
    grid = torch.arange(tensor.numel(), dtype=tensor.dtype).view(tensor.shape)
    return (
        tensor
        - (grid * 0.7).cos()
        - 0.3 * (grid * (number + 1) + len(name)).sin()
        + 0.2 * (grid + step * (number + 2)).sin()
    )


def descend(number, tensors, step):
    for name, tensor in tensors.items():
        tensor.add_(gradient(number, name, tensor, step), alpha=-0.1)


class Tensors:
    """The ``Weights`` of a site with one process."""

    def __init__(self, tensors):
        self.tensors = tensors

    async def read(self, names):
        return {name: self.tensors[name] for name in names}

    async def use(self, names, function, changes):
        return function(await self.read(names))

    async def write(self, tensors):
        for name, values in tensors.items():
            self.tensors[name].copy_(values)


@dataclass
class Run:
    """Sites of one run. ``seen`` has, by step, the set of (record, anchors) that any site has had after that round."""

    plan: object
    steps: float
    options: dict = field(default_factory=dict)
    tensors: object = start
    train: object = descend
    piece_elements: int | None = None
    bucket: Bucket = field(default_factory=Bucket)
    seen: dict = field(default_factory=dict)
    warnings: list = field(default_factory=list)
    said: list = field(default_factory=list)
    sites: dict = field(default_factory=dict)
    busy: dict = field(default_factory=dict)
    starts: int = 0
    watches: bool = True
    pretrained: object = nothing

    def __post_init__(self):
        shapes = {name: t.shape for name, t in self.tensors().items()}
        buffers = {name: shapes.pop(name) for name in list(shapes) if name.startswith("buffer")}
        self.layout = Layout(self.plan, shapes, buffers, piece_elements=self.piece_elements)

    async def enter(self, name, store=None, **options):
        self.starts += 1
        options = SiteOptions(str(name), **self.options | options)
        return await joining.enter(
            store or VirtualStore(self.bucket),
            options,
            self.plan,
            self.warnings.append,
            f"{self.starts:08x}",
            self.said.append,
        )

    async def site(self, name, store=None, seconds=1.0, samples=4, entry=None, train=None, steps=None, **options):
        """Train to the end, as the strategy does."""
        entry = entry or await self.enter(name, store, **options)
        weights = Tensors(self.tensors())
        site = self.sites[name] = Site(entry, self.layout, weights, steps or self.steps)
        try:
            await site.join(pretrained=lambda: self.pretrained)
            while not site.ended:
                self.note(site)
                site.skip()
                await asyncio.sleep(seconds)
                (train or self.train)(entry.number, weights.tensors, site.step + 1)
                site.stepped(seconds)
                site.trained(samples)
                self.busy[name] = self.busy.get(name, 0.0) + seconds
                if site.due:
                    await site.sync()
            await site.finish()
            self.note(site)
            site.ended_at = now()
            return site
        finally:
            site.close()

    async def together(self, n, **each):
        """``n`` sites, numbered like their names; options are lists with a value for each."""
        entries = [await self.enter(k, each.get("store", [None] * n)[k]) for k in range(n)]
        sites = [self.site(k, entry=entries[k], **{o: v[k] for o, v in each.items()}) for k in range(n)]
        return await asyncio.gather(*sites)

    def note(self, site):
        is_at_head = site.history.is_loaded and not site.history.changing
        if self.watches and getattr(site, "noted", None) is not site.head and is_at_head:
            site.noted = site.head
            anchors = b"".join(anchor.values.numpy().tobytes() for anchor in site.history.anchors.values())
            self.seen.setdefault(site.head.step, set()).add((site.head.digest, hashlib.sha256(anchors).hexdigest()))

    @property
    def records(self):
        return records(self.bucket.objects)


class FaultyStore(VirtualStore):
    """Fails in every way that stores are known to, at random; and its site may die before or after any request."""

    def __init__(self, bucket, seed, rate=0.05, death=0.004, lies=False):
        super().__init__(bucket)
        self.random, self.rate, self.death, self.lies = random.Random(seed), rate, death, lies
        self.died = asyncio.Event()

    def _happens(self, rate=None):
        return self.random.random() < (self.rate if rate is None else rate)

    async def _may_die(self):
        if self.died.is_set() or self._happens(self.death):
            self.died.set()
            await asyncio.sleep(1e9)

    async def _request(self, work, writes=False):
        await self._may_die()
        if self._happens():
            await asyncio.sleep(self.random.expovariate(0.5))
        if self._happens():
            raise OSError(self.random.choice(["409 Conflict", "429 Too Many Requests", "503 Slow Down"]))
        if writes and self._happens():  # no answer, and the write lands later
            delay = self.random.expovariate(0.1)
            asyncio.get_running_loop().call_later(delay, lambda: asyncio.ensure_future(work()))
            raise OSError("timed out")
        result = await work()
        await self._may_die()
        if self._happens():
            raise OSError("connection reset")
        return result

    async def put(self, key, data):
        return await self._request(lambda: VirtualStore.put(self, key, data), True)

    async def create(self, key, data):
        if self.lies and key.startswith("rounds/") and not key.endswith("/0000000000"):
            delay = self.random.uniform(0.0, 3.0)
            asyncio.get_running_loop().call_later(delay, self.bucket.write, key, data)
            await asyncio.sleep(delay + 0.01)
            return True
        return await self._request(lambda: VirtualStore.create(self, key, data), True)

    async def get(self, key):
        data = await self._request(lambda: VirtualStore.get(self, key))
        if data and self._happens():
            place = self.random.randrange(len(data))
            return data[:place] + (bytes([data[place] ^ 4]) + data[place + 1 :] if self._happens(0.5) else b"")
        return data

    async def keys(self, folder):
        keys = await self._request(lambda: VirtualStore.keys(self, folder))
        return keys[: self.random.randint(0, len(keys))] if self._happens(2 * self.rate) else keys

    async def delete(self, keys):
        return await self._request(lambda: VirtualStore.delete(self, keys), True)


async def until_killed(coroutine, killed):
    """The result of a site; ``None`` if ``killed`` completes first."""
    site, kill = asyncio.ensure_future(coroutine), asyncio.ensure_future(killed)
    await asyncio.wait([site, kill], return_when=asyncio.FIRST_COMPLETED)
    kill.cancel()
    if site.done():
        return site.result()
    site.cancel()
    return None


def useful_time(plan, away, steps, seed=None):
    """The share of the time of eight sites that went into counted steps of 0.5 s, if one is killed every 30 s and is ``away``.

    With a ``seed`` each kill comes at a random moment of its 30 s; else kills may keep to one phase of the rounds.
    """
    run = Run(plan, steps, train=lambda *_: None, watches=False)

    async def restarted(k):
        draw = random.Random(f"{seed} {k}")
        for due in itertools.count(30 * (k + 1), 240):
            death = due if seed is None else due - draw.uniform(0, 30)
            training = run.site(k, VirtualStore(run.bucket, latency=0.02), 0.5, 1)
            if site := await until_killed(training, asyncio.sleep(death - now())):
                break
            await asyncio.sleep(away)
        return site

    async def story():
        return await asyncio.gather(*map(restarted, range(8)))

    end = min(site.ended_at for site in run_virtually(story()))
    assert run.starts >= 8 + end // 30 - (away > 0)
    counted = [offer for record in run.records for offer in record["counted"]]
    steps = sum(offer["samples"] for offer in counted) / len(plan.syncs)  # one sample in each
    return 0.5 * steps / 8 / end


# ---------------------------------------------------------------------- a reader that shares no code with the sites


def content(objects, key):
    body, _, line = objects[key][:-1].rpartition(b"\n")
    assert json.loads(line)["sha256"] == hashlib.sha256(key.encode() + b"\0" + body).hexdigest()
    return body


def records(objects):
    """All records, checked to be one chain in which no offer counts twice."""
    found, parent, counted = [], "", set()
    for key in sorted(key for key in objects if key.startswith("rounds/") and "/." not in key):
        record = json.loads(content(objects, key))
        assert record["parent"] == parent, f"{key} forks"
        parent = hashlib.sha256(content(objects, key)).hexdigest()
        record["counted"] = [offer for offer in record["offers"] if offer.get("weight")]
        for offer in record["counted"]:
            assert (offer["name"], offer["step"]) not in counted, f"{key} counts an offer again"
            counted.add((offer["name"], offer["step"]))
        assert not record["counted"] or math.isclose(sum(offer["weight"] for offer in record["counted"]), 1.0)
        found.append(record)
    return found


def replayed(objects, lr, momentum):
    """The anchor after each record of DiLoCo with exact messages in one piece, in double precision."""
    first, *rest = records(objects)
    tensors = load(content(objects, f"parts/{first['step']:010}/{first['snapshot']}/0.0"))
    anchor = tensors["0"].double()
    velocity, anchors = torch.zeros_like(anchor), {first["step"]: anchor}
    for record in rest:
        if record["counted"]:
            change = torch.zeros_like(anchor)
            for offer in record["counted"]:
                message = load(content(objects, f"data/{offer['step']:010}/{offer['site']}/0"))["0"]
                change += offer["weight"] * message.view(torch.float32).double()
            velocity = momentum * velocity + change
            anchor = anchor - (lr * (change + momentum * velocity) if record["reached"] == record["step"] else change)
        anchors[record["step"]] = anchor
    return anchors


def files(folder):
    """The objects of a run in a folder."""
    return {p.relative_to(folder).as_posix(): p.read_bytes() for p in folder.rglob("*") if p.is_file()}
