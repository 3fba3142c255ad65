"""Many machines on the virtual clock, which share the line of their host, or have a bucket. A small model stands for a large one.

Lines reach their full rate, small objects are free, and encoding takes no time. So real machines are slower.
"""

from __future__ import annotations

import asyncio
import math
from collections import Counter

from lightning_dopt import plans
from lightning_dopt_command.store.client import now
from tests.support.scaled_runs import HOME, HOUR, RENTED, ScaledDisk, first_weights
from tests.support.virtual_host import HostLink
from tests.support.virtual_sites import Run
from tests.support.virtual_store import VirtualStore, run_virtually

BUCKET = (math.inf, math.inf)
"""Mbit/s up and down of a store that is no host."""


class Line:
    """Transfers in one direction take their turns."""

    def __init__(self, mbits):
        self.rates = dict(zip(("up", "down"), (mbit * 125_000 for mbit in mbits), strict=True))
        self.moved = Counter()
        self.by_round = Counter()
        """The bytes received, by the step of their changes and means."""
        self._free = Counter()

    def reserve(self, way, nbytes):
        """Return the time at which so many further bytes have passed."""
        self.moved[way] += nbytes
        self._free[way] = max(self._free[way], now()) + nbytes / self.rates[way]
        return self._free[way]


def _round_of(key):
    folder, step, *_ = key.split("/")
    return int(step) if folder in ("data", "means") else None


class _Scaled:
    """Lets the tensors of each object pass a machine's line and that of the store."""

    def connect(self, line, store_line):
        self.line, self.store_line = line, store_line
        return self

    async def _carry(self, way, key, data):
        nbytes = self.bucket.size_of(key, data)
        if nbytes and self.line is not None:
            self.line.by_round[_round_of(key)] += nbytes * (way == "down")
            ends = self.line.reserve(way, nbytes), self.store_line.reserve("down" if way == "up" else "up", nbytes)
            await asyncio.sleep(max(ends) - now())

    async def put(self, key, data):
        await self._carry("up", key, data)
        await super().put(key, data)

    async def create(self, key, data):
        await self._carry("up", key, data)
        return await super().create(key, data)

    async def get(self, key):
        data = await super().get(key)
        await self._carry("down", key, data)
        return data


class _AtHost(_Scaled, HostLink):
    tick = None

    async def _carry(self, way, key, data):
        await self._passes()
        await super()._carry(way, key, data)

    async def changed(self, seconds):
        """Waking each machine for each object would take most of the time."""
        await asyncio.sleep(min(seconds, 0.1) if self.tick is None else self.tick)


class _AtBucket(_Scaled, VirtualStore):
    pass


class Network:
    """A store for a model of ``numel`` weights that stands for one of ``weights``. ``store`` has its Mbit/s up and down."""

    def __init__(self, numel, weights, store=RENTED):
        self.disk = ScaledDisk(weights / numel)
        self.is_bucket = store == BUCKET
        self.store_line = Line(store)
        self.lines = {}

    def link(self, name, mbits):
        """Return the store of a machine. The one named ``host`` needs no line."""
        line = self.lines[name] = None if name == "host" else Line(mbits)
        if self.is_bucket:
            return _AtBucket(self.disk, latency=0.05).connect(line, self.store_line)
        link = _AtHost(self.disk, 0.04 if line else 0.001).connect(line, self.store_line)
        self.disk.links.remove(link)
        return link


class Crowd:
    """Machines that start together on 135M weights, with steps of half a second. At a host, the first one trains there.

    Args:
        lines: Mbit/s up and down of each other machine.
        store: Those of the host, or :data:`BUCKET`.
        pieces: Of each quarter of the model.
        trains: Whether the host trains.
        plan: ``None`` for that of ``dopt host``.
        **options: Of all machines.
    """

    SECONDS, WEIGHTS = 0.5, 135e6

    def __init__(self, lines, store=RENTED, pieces=4, trains=True, plan=None, **options):
        tensors = first_weights()
        length = tensors["h.0.w"].numel()
        if length // pieces < 512:  # the block of the signs
            length = 512 * pieces
            tensors = {name: values.repeat(length // len(values)) for name, values in tensors.items()}
        self.network = Network(4 * length, self.WEIGHTS, store)
        self.names = ["host"] * (trains and store != BUCKET) + [f"m{number}" for number in range(1, len(lines) + 1)]
        self._lines = dict(zip(self.names[::-1], lines[::-1], strict=False))
        copies = lambda: {name: values.clone() for name, values in tensors.items()}  # noqa: E731
        self.run = Run(
            plan or plans.slow_link(), 10**7, options, copies, piece_elements=length // pieces, bucket=self.network.disk
        )
        self.data = {}
        """The name of each machine's data, if it has its own."""
        self.tasks = {}
        self.ended = {}
        """The time and the error of each machine that has ended."""
        self.taken = Counter()

    async def start(self):
        entries = {name: await self._enter(name) for name in self.names}
        for name, entry in entries.items():
            self._train(name, entry)

    async def join(self, name, link=None):
        """Start a machine that was taken out of :attr:`names`."""
        self._train(name, await self._enter(name, link))
        await asyncio.sleep(0)

    async def _enter(self, name, link=None):
        link = link or self.network.link(name, self._lines.get(name, HOME))
        entry = await self.run.enter(name, link, timeout=1e9)
        entry.founder = "host" if "host" in self.names else None
        return entry

    def _train(self, name, entry):
        training = self.run.site(name, None, self.SECONDS, 1, entry, self._step_of(name))
        self.tasks[name] = asyncio.ensure_future(training)

    def _step_of(self, name):
        def step(number, tensors, _):
            self.run.sites[name].member.data = self.data.get(name, "")
            self.taken[name] += 1
            for values in tensors.values():
                values.mul_(0.999).add_(1e-4 * values.roll(number + 1))

        return step

    async def wait(self, records=math.inf, seconds=HOUR, until=lambda: False):
        """Let time pass until the run has so many records, for so long, or until a condition holds."""
        end = now() + seconds
        while self.closed <= records and now() < end and not until():
            await asyncio.sleep(self.SECONDS / 2)
            for name, task in self.tasks.items():
                if task.done() and not task.cancelled():
                    error = task.exception()
                    # The timeout of a test strikes whichever task is running, and must not pass for a machine's death.
                    if error is not None and not isinstance(error, Exception):
                        raise error
                    self.ended.setdefault(name, (now(), error))

    def play(self, story=None, **until):
        """Start all machines, and run a coroutine function, or else :meth:`wait`."""

        async def whole():
            await self.start()
            await (self.wait(**until) if story is None else story())

        with self.network.disk.scaled_rules():
            run_virtually(whole())
        return self

    @property
    def closed(self):
        """The number of records."""
        return len(self.network.disk.keys("rounds"))

    @property
    def round_steps(self):
        """The steps of the last round."""
        return 4 * self.run.records[-1]["setting"]["turn"]

    @property
    def download(self):
        """The most bytes that a machine has received for the four records before the last, which are one round."""
        steps = [record["step"] for record in self.run.records[-5:-1]]
        return max(sum(line.by_round[step] for step in steps) for line in self.network.lines.values() if line)

    @property
    def has_one_model(self):
        return all(len(states) == 1 for states in self.run.seen.values())
