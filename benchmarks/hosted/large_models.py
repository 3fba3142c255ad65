"""``python -m benchmarks.hosted.large_models``: outages, joins and ends of large models on a home link.

The real protocol runs on a virtual clock, so the figures do not depend on this computer. It takes about a minute.

A small model stands in for a large one, and the links multiply its bytes. They have 100 Mbit/s down and 10 up, and
reach their full rate. Encoding takes no time, so real machines are slower.
"""

from __future__ import annotations

import json
import tempfile
from dataclasses import asdict
from pathlib import Path

from benchmarks import tables
from lightning_dopt_command.store.client import now
from tests.support.scaled_runs import HOME, HOUR, MINUTE, TO_HOME, ScaledRun

SMALL, BILLION = (135e6, 0.5), (1e9, 2.0)
"""Weights, and the assumed seconds of a step."""


def outage(folder: Path) -> tuple[float, float]:
    """Return the seconds from the end of an outage of five minutes until its work counts, and the steps that do."""
    world = ScaledRun(*SMALL, folder=folder)

    async def story() -> None:
        world.start("host")
        world.start("home", HOME)
        await world.wait(MINUTE)
        world.cut("home", 5 * MINUTE)
        await world.wait(20 * MINUTE, lambda: world.lines("reconnected"))

    world.play(story())
    (offer,) = world.returns()
    return offer["at"] - 6 * MINUTE, offer["samples_alone"]


def late_join(folder: Path) -> tuple[float, float, list[str]]:
    """Return the seconds until a machine counts that joins at step 200, its bytes for each weight, and its progress bars."""
    world = ScaledRun(*BILLION, folder=folder)

    async def story() -> float:
        world.start("host")
        await world.wait(200 * world.seconds)
        world.start("home", HOME)
        return await world.counts_again("home")

    return world.play(story()), world.links["home"].moved["down"] / BILLION[0], world.lines("min left")


def host_at_home(folder: Path) -> float:
    """Return the share of 1,024 steps that count, of a rented machine that starts together with a host at home."""
    world = ScaledRun(*SMALL, steps=1024, folder=folder)

    async def story() -> None:
        world.start("host")
        world.start("rented", TO_HOME)
        await world.end()

    world.play(story())
    return world.counted()["rented"] / 1024


def only_serving(folder: Path, steps: int = 1024) -> float:
    """Return the seconds after the last step of two home PCs with pretrained weights, at a host that only serves."""
    world = ScaledRun(*BILLION, steps=steps, folder=folder, pretrained=True)

    async def story() -> float:
        world.start("one", HOME)
        world.start("two", HOME)
        await world.end()
        return now()

    return world.play(story()) - world.times["one"][-1]


def restart(folder: Path) -> float:
    """Return the bytes for each weight that a machine downloads before its first step, 20 seconds after a crash."""
    world = ScaledRun(*SMALL, folder=folder)

    async def story() -> None:
        world.start("host")
        world.start("home", HOME)
        await world.wait(4.5 * MINUTE)
        world.kill("home")
        await world.wait(20)
        world.times["home"].clear()
        world.start("home", HOME)
        await world.wait(HOUR, lambda: world.times["home"])

    world.play(story())
    return world.links["home"].moved["down"] / SMALL[0]


def store(name: str, columns: list[str], rows: list[list[str]], spread: str, options: str = "") -> None:
    """Print the table of the benchmark with this name, and write it for the manual."""
    command = f"python -m {__package__}.{name} {options}".strip()
    table = tables.Table(columns, rows, command, "a virtual clock with ideal links", spread)
    (tables.RESULTS / f"hosted_{name}.json").write_text(json.dumps(asdict(table), indent=1) + "\n")
    print(table.markdown())


def main() -> None:
    """Measure all cases."""
    with tempfile.TemporaryDirectory() as root:
        seconds, steps = outage(Path(root, "outage"))
        joining, nbytes, _ = late_join(Path(root, "join"))
        share = host_at_home(Path(root, "home"))
        ending = only_serving(Path(root, "serving"))
        missed = restart(Path(root, "restart"))
    rows = [
        ["135M weights, an outage of 5 minutes", f"{steps:.0f} steps alone count {seconds:.0f} s after the return"],
        ["1B, a late join at a rented host", f"counts after {joining / MINUTE:.1f} minutes and {nbytes:.2f} GB"],
        ["135M, the host is at home, both start together", f"{100 * share:.0f} % of the other's 1,024 steps count"],
        ["1B pretrained, a host that only serves", f"ends {ending / MINUTE:.1f} minutes after the last step"],
        ["135M, a restart after 20 seconds", f"downloads {missed:.2f} bytes for each weight"],
    ]
    store("large_models", ["on a home link", "result"], rows, "one run each")


if __name__ == "__main__":
    main()
