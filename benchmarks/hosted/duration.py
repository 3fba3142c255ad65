"""``python -m benchmarks.hosted.duration``: what a host, a join, a status and an export cost after many records.

Two machines train a tiny model for 700 records. For the long run, copies of these stand in for the records before them.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import shutil
import tempfile
import time
from collections.abc import Callable
from dataclasses import asdict
from itertools import cycle
from pathlib import Path
from statistics import median

import psutil

from benchmarks import tables
from lightning_dopt import plans
from lightning_dopt.sites import trees
from lightning_dopt.sites.model import read_model
from lightning_dopt.sites.site import Site
from lightning_dopt.sites.start import Resumed
from lightning_dopt_command import atomic
from lightning_dopt_command.overview.commands import command
from lightning_dopt_command.store import log, packs
from lightning_dopt_command.store.client import Checksum
from lightning_dopt_command.store.host import repair
from lightning_dopt_command.store.host.server import Host
from lightning_dopt_command.store.stores import Store
from tests.support.hosts import LOOPBACK, HostProcess, Relay, client
from tests.support.virtual_host import HostLink, hosted_run
from tests.support.virtual_sites import Run, Tensors
from tests.support.virtual_store import run_virtually

SHORT, LONG = 700, 200_000
START = 2 * LONG
END = START + 2 * SHORT
REPEATS = 3


async def _joined(run: Run, name: str, store: Store) -> Site:
    site = Site(await run.enter(name, store), run.layout, Tensors(run.tensors()))
    await site.join(resumed=Resumed(START))
    return site


async def _train(run: Run, name: str) -> None:
    """Stop without a last snapshot, so that a join has rounds to replay."""
    site = await _joined(run, name, HostLink(run.bucket))
    await site.store_constants(trees.pack({"about": None, "rest": {}, "aliases": {}}))
    while site.step < END:
        await asyncio.sleep(0.2)
        run.train(site.member.number, site.weights.tensors, site.step)
        site.stepped(0.2)
        site.trained(1)
        if site.due:
            await site.sync()


def _lengthen(objects: Path) -> None:
    """Add the earlier records, and pack them as a host does."""
    keys = [f"{packs.RECORDS}/{name}" for name in packs.loose(objects)]
    real = [Checksum().unwrap(key, (objects / key).read_bytes()) for key in keys]
    count = LONG - len(real)
    for step, content in zip(range(count), cycle(real)):
        key = log.at(packs.RECORDS, step)
        (objects / key).write_bytes(Checksum().wrap(key, content))
        if step % 5000 == 0 or step == count - 1:
            for names in packs.due(objects):
                packs.write(objects, names)


def _cpu(work: Callable[[], object]) -> str:
    seconds = []
    for _ in range(REPEATS):
        began = time.process_time()
        work()
        seconds.append(time.process_time() - began)
    return f"{median(seconds):.2f} s"


def _start(folder: Path) -> None:
    asyncio.run(repair.repair(folder))
    host = Host(folder, 0, LOOPBACK)
    host.start()
    host.stop()


async def _join(run: Run, host: HostProcess) -> tuple[float, int]:
    """Return the host's CPU seconds for a join, and the bytes that it sends."""
    process = psutil.Process(host._process.pid)
    before = sum(process.cpu_times()[:2])
    async with Relay(host.invitation.port) as relay, client(host.invitation.at(relay.address)) as store:
        site = await _joined(run, "late", store)
        site.close()
        return sum(process.cpu_times()[:2]) - before, relay.bytes["down"]


def measure(run: Run, folder: Path) -> dict[str, str]:
    """Return the costs of the run in a host's folder."""
    objects = folder / "objects"
    host = HostProcess(folder)
    try:
        seconds, nbytes = asyncio.run(_join(run, host))
    finally:
        host.kill()
    files = [path for path in objects.rglob("*") if path.is_file()]
    return {
        "a join: download": f"{nbytes / 1e6:.2f} MB",
        "a join: the host's CPU time": f"{seconds:.2f} s",
        "`dopt status`: CPU time": _cpu(lambda: command("status", [str(objects)])),
        "reading the model for an export: CPU time": _cpu(lambda: read_model(str(objects))),
        "files": f"{len(files):,}",
        "disk": f"{sum(512 * path.stat().st_blocks for path in files) / 1e6:.0f} MB",
        "the host's start: CPU time": _cpu(lambda: _start(folder)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hardware", default="two CPU cores", help="the machine and its load")
    hardware = parser.parse_args().hardware
    run = hosted_run(plans.slow_link(), END, watches=False)

    async def train_both() -> None:
        await asyncio.gather(_train(run, "a"), _train(run, "b"))

    run_virtually(train_both())
    with tempfile.TemporaryDirectory() as temporary:
        short = Path(temporary, "short")
        for key, data in run.bucket.objects.items():
            atomic.write(short / "objects" / key, data, durable=False)
        long = shutil.copytree(short, Path(temporary, "long"))
        _lengthen(long / "objects")
        early = measure(run, short)
        late = measure(run, long)
    table = tables.Table(
        ["cost", f"after {SHORT} records", f"after {LONG:,}"],
        [[name, early[name], late[name]] for name in early],
        "python -m benchmarks.hosted.duration",
        hardware,
        f"one join; the other times are medians of {REPEATS}, without imports",
    )
    (tables.RESULTS / "host_duration.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    print(table.markdown())


if __name__ == "__main__":
    main()
