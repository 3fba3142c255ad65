"""``python -m recipes.demo_same_time``: the loss in the same time, for two hosted machines behind a slow link and for one machine.

Two machines train a small GPT under ``dopt host`` and ``dopt join``. One machine then gets the time that they have taken, plain and
with the outer step of ``slow_link``. All have the same learning rate with a complete schedule, and the same batch on a machine.
``python -m recipes.demo`` compares the times to the same loss instead, which takes several times as long.

Needs no root and no download: the text is Python's standard library. Other options go to every ``dopt fit``.
"""

from __future__ import annotations

import asyncio
import json
import sys
import textwrap
from dataclasses import asdict
from pathlib import Path

from ._common.demo_link import NOT_EMULATED, Link
from ._common.demo_machines import Job, Training
from .demo import LABELS, MBIT, OUT, ROUND_TRIP_MS, SMALL, job_of, parse, run, show, write_report

STEPS = 480
JOB = [*SMALL, "--model.n_layer=2"]
"""Half the layers, so that enough steps fit. In a run of 240 steps, a second machine need not pay off."""
_MOST_STEPS = 100
"""How many times the steps of the two machines one machine may take. Its time ends long before."""
_DEADLINE = "lightning_dopt.recipes.demo_deadline.Deadline"


async def compare(steps: int, extra: list[str], folder: Path = OUT) -> dict[str, Training]:
    """Run the three trainings. The two on one machine run side by side, each on its own core."""
    hosted = await job_of(folder / "hosted", "hosted", steps, JOB, extra).hosted(Link(MBIT, ROUND_TRIP_MS))
    print(f"  {LABELS['hosted']} have taken {hosted.seconds:.0f} s; now one machine gets that time", flush=True)
    deadline = [f"--trainer.callbacks+={_DEADLINE}", f"--trainer.callbacks.seconds={hosted.seconds}"]

    def alone(name: str, core: int) -> Job:
        return job_of(folder / name, name, _MOST_STEPS * steps, JOB, [*extra, *deadline], core)

    plain, outer = await asyncio.gather(alone("plain", 0).plain(), alone("outer", 1).hosted())
    return {"plain": plain, "outer": outer, "hosted": hosted}


def rows(found: dict[str, Training]) -> list[list[str]]:
    """Return the cells of the table, with its head."""
    table = [["", "validation loss", "training time", "steps", "sent by a machine"]]
    for name, each in found.items():
        sent = f"{each.sent / 1e6:,.0f} MB" if each.sent else ""
        table.append([LABELS[name], f"{each.loss:.2f}", f"{each.seconds:.0f} s", str(each.steps), sent])
    return table


def main(words: list[str]) -> None:
    """Train, print the table, and save what was found."""
    steps, extra = parse(words, __doc__, STEPS)
    print(f"Training a small GPT three times, for about three minutes. The machines' output is in {OUT}.", flush=True)
    found = asyncio.run(compare(steps, extra))
    show(rows(found))
    conditions = (
        "A lower loss is better. Each machine trains in one thread, and times leave out the start of the program. "
        "The outer step is the momentum that slow_link adds in each round. "
        f"The link is a relay with {MBIT:g} Mbit/s and a round trip of {ROUND_TRIP_MS:g} ms. Not emulated: {NOT_EMULATED}."
    )
    print(f"\n{textwrap.fill(conditions, 100)}")
    results = OUT / "same_time.json"
    results.write_text(json.dumps({name: asdict(each) for name, each in found.items()}, indent=1) + "\n", "utf-8")
    print(f"\nNumbers: {results}")
    write_report({name: OUT / name for name in found})


if __name__ == "__main__":
    run(main, sys.argv[1:])
