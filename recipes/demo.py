"""``python -m recipes.demo``: the time to the same loss, for two hosted machines behind a slow link and for one machine.

Two machines train a small GPT under ``dopt host`` and ``dopt join``, and their final loss is the target. One machine then trains
for as long as it needs to reach that loss, plain and with the outer step of ``slow_link``. Stopping a longer training early would
be unfair, since its learning rate has not decayed yet. So each length is a training of its own with a complete schedule, and the
time is interpolated between the two that enclose the target. All have the same learning rate, and the same batch on a machine.

Needs no root and no download: the text is Python's standard library. Other options go to every ``dopt fit``.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
import textwrap
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import asdict, dataclass
from itertools import pairwise
from pathlib import Path
from typing import Any

from lightning_dopt_command import system

from ._common.demo_link import NOT_EMULATED, Link
from ._common.demo_machines import Job, Training, TrainingError, can_pin, cores

OUT = Path("runs") / "demo"
MBIT, ROUND_TRIP_MS = 20.0, 50.0
STEPS = 400
GROWTH, MOST_TRAININGS = 1.5, 4
"""The factor between the lengths that one machine tries, and their greatest number."""
# The learning rate is the best for one plain machine and for DDP.
SMALL = ["--config=llm/ddp", "--model.n_embd=144", "--model.lr=1.5e-3", "--trainer.enable_checkpointing=false"]
LABELS = {
    "plain": "one machine",
    "outer": "one machine with our outer step",
    "hosted": "two hosted machines",
    "ddp": "two machines with DDP",
}


@dataclass(frozen=True)
class Comparison:
    """All trainings. Those of one machine are sorted by their length."""

    hosted: Training
    ddp: Training
    plain: list[Training]
    outer: list[Training]

    @classmethod
    def parse(cls, stored: dict[str, Any]) -> Comparison:
        """Read the content of ``results.json``."""
        plain = [Training(**fields) for fields in stored["plain"]]
        outer = [Training(**fields) for fields in stored["outer"]]
        return cls(Training(**stored["hosted"]), Training(**stored["ddp"]), plain, outer)

    def seconds_of(self, trainings: list[Training]) -> float:
        """Return the time that one machine needs for the target, or the nearest one if no two trainings enclose it."""
        target = self.hosted.loss
        if trainings[0].loss <= target:
            return trainings[0].seconds
        for short, long in pairwise(trainings):
            if long.loss <= target:
                # The loss falls about linearly with the logarithm of the time.
                share = (short.loss - target) / (short.loss - long.loss)
                return short.seconds * (long.seconds / short.seconds) ** share
        return trainings[-1].seconds

    def time_of(self, trainings: list[Training]) -> str:
        """Return that time in words, which say if it is only a bound."""
        time = f"{self.seconds_of(trainings):.0f} s"
        if trainings[0].loss <= self.hosted.loss:
            return f"at most {time}"
        if any(training.loss <= self.hosted.loss for training in trainings):
            return time
        return f"more than {time}"

    def rows(self) -> list[list[str]]:
        """Return the cells of the table, with its head."""
        hosted = self.hosted
        ddp = self.ddp
        on_link = 8 * ddp.sent / (MBIT * 1e6)
        return [
            ["", "validation loss", "training time", "sent by a machine"],
            [LABELS["plain"], f"{hosted.loss:.2f}", self.time_of(self.plain), ""],
            [LABELS["outer"], f"{hosted.loss:.2f}", self.time_of(self.outer), ""],
            [LABELS["hosted"], f"{hosted.loss:.2f}", f"{hosted.seconds:.0f} s", f"{hosted.sent / 1e6:,.0f} MB"],
            [LABELS["ddp"], f"{ddp.loss:.2f}", f"at least {on_link:.0f} s", f"{ddp.sent / 1e6:,.0f} MB"],
        ]

    def sentence(self) -> str:
        """Return the result in words."""
        return (
            f"Two machines behind a {MBIT:g} Mbit/s link train a small GPT in {self.hosted.seconds:.0f} s. For the same loss, "
            f"one machine needs {self.time_of(self.plain)}, or {self.time_of(self.outer)} with our outer step."
        )

    def conditions(self, pinned: bool = True) -> str:
        """Return what was measured, computed and left out."""
        machine = "Each machine is one CPU core"
        if not pinned:
            machine = "Each machine trains in one thread, its messages may use further cores"
        return (
            f"{machine}, and times leave out the start of the program. "
            "The outer step is the momentum that slow_link adds in each round. "
            "The times of one machine are interpolated between complete trainings of different lengths. "
            f"DDP took the same {self.ddp.steps} steps as the hosted machines, in {self.ddp.seconds:.0f} s without the link; "
            "its bytes and their time on the link are computed. "
            f"The link is a relay with a round trip of {ROUND_TRIP_MS:g} ms. Not emulated: {NOT_EMULATED}."
        )


async def enclose(target: float, steps: int, train: Callable[[int], Awaitable[Training]]) -> list[Training]:
    """Train longer or shorter, until one training ends above the target and one reaches it."""
    trainings = [await train(steps)]
    while len(trainings) < MOST_TRAININGS:
        if trainings[-1].loss > target:
            trainings.append(await train(round(trainings[-1].steps * GROWTH)))
        elif trainings[0].loss <= target and trainings[0].steps > 1:
            trainings.insert(0, await train(round(trainings[0].steps / GROWTH)))
        else:
            break
    return trainings


def job_of(folder: Path, name: str, steps: int, job: Sequence[str], extra: Sequence[str], core: int = 0) -> Job:
    """Return a training that logs under a name, and validates only at its end."""
    length = [f"--trainer.max_steps={steps}", f"--trainer.val_check_interval={steps}"]
    logs = [f"--trainer.logger.init_args.name={name}", "--trainer.callbacks+=lightning_dopt.callbacks.CommReport"]
    return Job(folder, [*job, *logs, *extra, *length, "--trainer.check_val_every_n_epoch=null"], core)


async def compare(steps: int, extra: list[str], *, job: Sequence[str] = SMALL, folder: Path = OUT) -> Comparison:
    """Run all trainings. The two kinds on one machine run side by side, each on its own core."""

    async def train(name: str, steps: int, method: Callable[[Job], Awaitable[Training]], core: int = 0) -> Training:
        training = await method(job_of(folder / f"{name}_{steps}", name, steps, job, extra, core))
        print(f"  {LABELS[name]}: loss {training.loss:.3f} after {steps} steps in {training.seconds:.0f} s", flush=True)
        return training

    hosted = await train("hosted", steps, lambda pair: pair.hosted(Link(MBIT, ROUND_TRIP_MS)))
    ddp = await train("ddp", steps, Job.ddp)
    plain, outer = await asyncio.gather(
        enclose(hosted.loss, 2 * steps, lambda length: train("plain", length, Job.plain)),
        enclose(hosted.loss, round(GROWTH * steps), lambda length: train("outer", length, Job.hosted, core=1)),
    )
    return Comparison(hosted, ddp, plain, outer)


def _absolute(word: str) -> str:
    """Make the path in an option absolute, since each machine works in its own folder."""
    option, equals, value = word.rpartition("=")
    if os.path.exists(value):
        return option + equals + os.path.abspath(value)
    return word


def write_report(folders: dict[str, Path]) -> None:
    """Draw the curves of the trainings with these names."""
    from lightning_dopt.cli.report import report

    logs = [str(folder / "machine0" / "runs" / name) for name, folder in folders.items()]
    try:
        print("Training curves:", report([*logs, f"--mbit={MBIT}", f"-o={OUT / 'report.html'}"]))
    except ImportError as error:
        print(f"A page with the curves {error}")


def parse(words: list[str], description: str | None, steps: int) -> tuple[int, list[str]]:
    """Return the steps of the two machines, and the options for ``dopt fit``."""
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--steps", "--trainer.max_steps", type=int, default=steps, help="of the two machines")
    given, extra = parser.parse_known_args(words)
    if given.steps < 1:
        parser.error(f"--steps {given.steps}: must be at least 1")
    if system.IS_WINDOWS:
        parser.error("this demonstration needs Linux or macOS; on Windows, run it in WSL")
    if len(cores()) < 2:
        print("This computer has one core, which the machines share, so the times cannot be compared.")
    return given.steps, [_absolute(word) for word in extra]


def show(rows: list[list[str]]) -> None:
    """Print a table."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    print()
    for label, *cells in rows:
        print(label.ljust(widths[0]), *map(str.rjust, cells, widths[1:]), sep="    ")


def main(extra: list[str]) -> None:
    """Train, print the table, and save what was found."""
    steps, extra = parse(extra, __doc__, STEPS)
    print(f"Training a small GPT several times, for five to ten minutes. The machines' output is in {OUT}.", flush=True)
    found = asyncio.run(compare(steps, extra))
    show(found.rows())
    for paragraph in (found.sentence(), found.conditions(can_pin())):
        print(f"\n{textwrap.fill(paragraph, 100)}")
    (OUT / "results.json").write_text(json.dumps(asdict(found), indent=1) + "\n", encoding="utf-8")
    print(f"\nNumbers: {OUT / 'results.json'}")
    longest = {"hosted": found.hosted, "ddp": found.ddp, "plain": found.plain[-1], "outer": found.outer[-1]}
    write_report({name: OUT / f"{name}_{one.steps}" for name, one in longest.items()})


def run(demo: Callable[[list[str]], None], words: list[str]) -> None:
    """Run a demonstration, and end without a traceback if a training fails or the user stops it."""
    try:
        demo(words)
    except TrainingError as error:
        raise SystemExit(str(error)) from None
    except KeyboardInterrupt:
        print("\nstopped", file=sys.stderr)
        raise SystemExit(130) from None


if __name__ == "__main__":
    run(main, sys.argv[1:])
