"""``python -m benchmarks.hosted.week [SEED ...]``: a simulated week of four machines, with a fault every few hours.

A rented host and three home PCs train 3B weights. The cost of the simulation follows the number of rounds, so a step takes
four minutes, as with much gradient accumulation.
"""

from __future__ import annotations

import argparse
import math
import random
import tempfile
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from benchmarks.hosted.large_models import store
from lightning_dopt.sites import own_copy
from lightning_dopt_command.store import kept
from lightning_dopt_command.store.client import now
from tests.support.scaled_runs import DAY, HOME, HOUR, LOCAL, MINUTE, ScaledRun, loss_of
from tests.support.virtual_host import have_one_model

WEIGHTS, SECONDS = 3e9, 240.0
KEPT_BYTES = 40e9
LINKS = {"host": LOCAL, "a": HOME, "b": HOME, "c": HOME}


class Week(NamedTuple):
    """The result of a simulation."""

    faults: int
    counted: float
    """The steps in the model, as a share of those that four machines could take in the same time without any fault."""
    has_one_model: bool
    loss: float
    peak_bytes: float
    kept_bytes: float


class Faults:
    """Each public method is one kind of fault, which ends by itself."""

    def __init__(self, world: ScaledRun, draw: random.Random) -> None:
        self.world = world
        self.draw = draw

    async def outage(self, name: str) -> None:
        """Cut a link, as absent name servers or a new address also do."""
        self.world.cut(name, self.draw.uniform(5 * MINUTE, 3 * HOUR))

    async def flapping(self, name: str) -> None:
        """Cut a link again and again."""
        for _ in range(60):
            self.world.cut(name, self.draw.uniform(1, 6))
            await self.world.wait(20)

    async def crash(self, name: str) -> None:
        """Kill a machine, as its launcher also does when it hangs, and start it again."""
        self.world.kill(name)
        await self.world.wait(self.draw.uniform(20, 20 * MINUTE))
        self.world.start(name, LINKS[name])

    async def power_cut(self, name: str) -> None:
        """Damage a machine's own copy."""
        for path in (self.world.folder / name).glob("own/*/parts/*/*/0.0"):
            path.write_bytes(b"")
        await self.crash(name)

    async def dead_host(self, name: str) -> None:
        """Switch the host off. Another machine crashes meanwhile."""
        end = now() + self.draw.uniform(HOUR, 2 * HOUR)
        self.world.kill("host")
        for other in "abc":
            self.world.cut(other, end - now())
        await self.world.wait(30 * MINUTE)
        await self.crash(name)
        await self.world.wait(end - now())
        self.world.start("host")

    async def full_disk(self, name: str) -> None:
        """Let the host refuse all writes."""
        self.world.disk.is_full = True
        await self.world.wait(self.draw.uniform(5 * MINUTE, 40 * MINUTE))
        self.world.disk.is_full = False

    async def huge_steps(self, name: str) -> None:
        """Multiply some steps of any machine by 1,000."""
        await self._multiply(self.draw.choice(list(LINKS)), 1000.0, self.draw.randint(1, 8))

    async def not_finite(self, name: str) -> None:
        """Spoil one batch."""
        await self._multiply(name, math.nan, 1)

    async def _multiply(self, name: str, factor: float, steps: int) -> None:
        self.world.factors[name] = factor
        await self.world.wait(steps * SECONDS)
        self.world.factors[name] = 1.0


def simulate(folder: Path, seed: int, days: float = 7.0, pause: float = 5 * HOUR) -> Week:
    """Train for about so many days, with a mean ``pause`` between faults. All kinds come once before any repeats."""
    world = ScaledRun(WEIGHTS, SECONDS, round(days * DAY / SECONDS), folder)
    world.disk.state(kept.BUDGET, int(KEPT_BYTES / world.disk.scale))
    draw = random.Random(seed)
    faults = Faults(world, draw)
    kinds = [kind for kind in vars(Faults) if not kind.startswith("_")]

    async def story() -> tuple[int, list]:
        for name, link in LINKS.items():
            world.start(name, link)
        count = 0
        await world.wait(2 * HOUR)
        while now() < days * DAY - 4 * HOUR:
            if count % len(kinds) == 0:
                draw.shuffle(kinds)
            await getattr(faults, kinds[count % len(kinds)])(draw.choice("abc"))
            count += 1
            await world.wait(draw.uniform(0, 2 * pause))
        return count, await world.end(3 * DAY)

    # The copies are real files. At this size their share of the time would allow about as few.
    with mock.patch.object(own_copy, "EVERY", HOUR):
        count, sites = world.play(story())
    possible = len(LINKS) * max(times[-1] for times in world.times.values()) / SECONDS
    earlier = sorted({key.split("/")[1] for key in world.disk.keys("snapshots")})[:-2]
    return Week(
        faults=count,
        counted=world.counted().total() / possible,
        has_one_model=have_one_model(world.run, sites),
        loss=loss_of(sites[0].weights.tensors),
        peak_bytes=world.disk.peak,
        kept_bytes=sum(world.disk.sizes[key] for step in earlier for key in world.disk.keys(f"parts/{step}")),
    )


def main() -> None:
    """Simulate a week for each seed."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("seeds", type=int, nargs="*", default=[0])
    seeds = parser.parse_args().seeds
    rows = []
    for seed in seeds:
        with tempfile.TemporaryDirectory() as folder:
            week = simulate(Path(folder), seed)
        ending = "one model" if week.has_one_model else "different models"
        earlier = f"{week.kept_bytes / 1e9:.0f} of {KEPT_BYTES / 1e9:.0f} GB"
        peak = f"{week.peak_bytes / 1e9:.0f} GB"
        rows.append([str(seed), str(week.faults), f"{100 * week.counted:.1f} %", ending, earlier, peak])
    columns = ["seed", "faults", "possible steps in the model", "ends with", "earlier models", "peak of the disk"]
    store("week", columns, rows, "one run for each seed", " ".join(map(str, seeds)))


if __name__ == "__main__":
    main()
