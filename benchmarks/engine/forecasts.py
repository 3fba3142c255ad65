"""Forecast against measured time per step, for random plans on real processes behind links.

``python -m benchmarks.engine.forecasts`` draws ``--plans`` plans with a codec, a length of rounds, an overlap and a
topology, each for 2 to 4 ranks and a link speed, runs them, and prints the time per step next to that of
:func:`~lightning_dopt.engine.forecast.forecast`. This gets the time of a step without communication at the same place, and the
processor time that the plan takes for encoding and bookkeeping, measured in a simulation. The model is small, and a step sleeps
instead of computing, so that other programs on the machine disturb little. Links are those of ``dopt slow``.
"""

from __future__ import annotations

import argparse
import json
import random
import statistics
import time
import warnings
from dataclasses import dataclass
from itertools import groupby, pairwise
from pathlib import Path

import torch
import torch.distributed as dist

from benchmarks.support.ranks import add_link_tool, run_ranks
from lightning_dopt import (
    Complete,
    Difference,
    Engine,
    ErrorFeedback,
    Fragment,
    Link,
    Plan,
    ProcessGroupWorld,
    Ring,
    Simulation,
    Sync,
)
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.compress.registry import by_name
from lightning_dopt.engine.forecast import forecast, square_layers
from lightning_dopt.sync.apply import Blocking, Delay
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology import DirectedRing, Exponential

SHAPES = square_layers(200_000, 128)
STEP_SECONDS = 0.05
CODECS = ("identity", "fp16", "int8", "int4", "e3m0", "sign", "terngrad")
TOPOLOGIES = (Complete(), Complete(), Complete(), Ring(), DirectedRing(), Exponential())
TIMED = 24
"""Steps that are timed, or five rounds if these are longer."""


@dataclass(frozen=True)
class Place:
    """Ranks and their links."""

    n: int
    mbit: float
    ms: float


PLACES = (Place(2, 20, 5), Place(2, 100, 0), Place(3, 20, 0), Place(3, 50, 10), Place(4, 10, 0), Place(4, 50, 20))


@dataclass(frozen=True)
class Case:
    """A plan, and where it runs."""

    place: Place
    every: int
    """Steps per round."""
    plan: Plan

    @property
    def name(self) -> str:
        """The components of the plan."""
        sync, fragments = self.plan.syncs[0], len(self.plan.syncs)
        parts = ["gradients" if sync.what.slot == "gradients" else f"every {self.every}"]
        parts += [f"{fragments} fragments"] if fragments > 1 else []
        parts += [f"overlap {sync.apply.delay}"] if sync.apply.delay else []
        parts += [type(as_compressor(sync.codec)[0]).__name__, type(sync.topology).__name__]
        return ", ".join([*parts, *([sync.transport] if sync.transport != "auto" else [])])

    def forecast(self, step_seconds: float) -> float:
        """Seconds per step in the long run: the difference of two forecasts."""
        n, link = self.place.n, Link(self.place.mbit, self.place.ms)
        first, last = (
            forecast(self.plan, n, SHAPES, rounds * self.every, link, step_seconds).seconds for rounds in (2, 7)
        )
        return (last - first) / (5 * self.every)


def processor_seconds(plan: Plan, n: int, every: int) -> float:
    """Processor time per step and rank, the least of three rounds."""

    def backward(rank: int, parameters: dict[str, torch.Tensor], step: int) -> None:
        for p in parameters.values():
            p.grad = p.detach()

    def init(rank: int) -> dict[str, torch.Tensor]:
        torch.manual_seed(rank)
        return {name: torch.randn(shape) for name, shape in SHAPES.items()}

    run = Simulation(plan, n, init, backward, lambda parameters: torch.optim.SGD(parameters, lr=1e-3)).run(2 * every)
    times = [time.process_time()]
    for _ in range(3):
        run.run(every)
        times.append(time.process_time())
    return min(b - a for a, b in pairwise(times)) / (every * n)


def draw(count: int, seed: int) -> list[Case]:
    """Random cases, sorted by place."""
    choose, found = random.Random(seed), []
    for k in range(count):
        place, every, topology = PLACES[k % len(PLACES)], choose.choice((1, 1, 2, 4, 8)), choose.choice(TOPOLOGIES)
        codec, overlap = by_name(choose.choice(CODECS)), choose.randrange(every)
        fragments = choose.choice((1, 1, 2, 4)) if every >= 4 else 1
        gradients = topology.complete and every == 1 and choose.random() < 0.5
        ways = ("two_phase", "all_gather") if topology.complete and not codec.exact else ("auto",)
        memory = ErrorFeedback if topology.complete else Difference
        plan = Plan(
            [
                Sync(
                    when=Every(every, part * every // fragments),
                    what="gradients" if gradients else Fragment(part, fragments) if fragments > 1 else "parameters",
                    codec=codec if codec.exact else memory(codec),
                    topology=topology,
                    apply=Delay(overlap) if overlap else Blocking(),
                    transport=choose.choice(ways),
                )
                for part in range(fragments)
            ]
        )
        found.append(Case(place, every, plan))
    return sorted(found, key=lambda case: PLACES.index(case.place))


def measure(plan: Plan, every: int, world: ProcessGroupWorld) -> float:
    """Seconds per step of this rank: the median over rounds."""
    torch.manual_seed(0)
    parameters = {name: torch.randn(shape).requires_grad_() for name, shape in SHAPES.items()}
    engine = Engine(plan, parameters, world)
    optimizer = torch.optim.SGD(parameters.values(), lr=1e-3)
    dist.barrier()
    marks = []
    for step in range((2 + max(5, TIMED // every)) * every):
        if step % every == 0:
            marks.append(time.perf_counter())
        engine.run(engine.before_step())
        engine.watch_gradients()
        time.sleep(STEP_SECONDS)
        torch.stack([p.sum() for p in parameters.values()]).sum().backward()
        engine.run(engine.on_gradients())
        optimizer.step()
        optimizer.zero_grad()
        engine.run(engine.after_step())
    engine.run(engine.finish())
    return statistics.median(b - a for a, b in pairwise(marks[1:])) / every


def worker(args: argparse.Namespace) -> None:
    """Measure the cases of one place."""
    torch.set_num_threads(1)
    warnings.filterwarnings("ignore")
    dist.init_process_group("gloo")
    cases = draw(args.plans, args.seed)
    found = {"alone": measure(Plan(), 1, ProcessGroupWorld())}
    found |= {str(k): measure(cases[k].plan, cases[k].every, ProcessGroupWorld()) for k in args.cases}
    if dist.get_rank() == 0:
        Path(args.json).write_text(json.dumps(found))
    dist.destroy_process_group()


def main() -> None:
    p = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    p.add_argument("--plans", type=int, default=20)
    p.add_argument("--seed", type=int, default=0)
    add_link_tool(p)
    p.add_argument("--json", default="", metavar="FILE")
    p.add_argument("--cases", nargs="+", type=int, help=argparse.SUPPRESS)  # on each rank
    args = p.parse_args()
    if args.cases:
        worker(args)
        return
    torch.set_num_threads(1)
    rows, near = [], 0
    print(f"{'':<64}{'forecast':>10}{'measured':>10}{'ratio':>7}")
    numbered = enumerate(draw(args.plans, args.seed))
    for place, group in groupby(numbered, key=lambda each: each[1].place):
        cases = dict(group)
        options = [f"--plans={args.plans}", f"--seed={args.seed}", "--cases", *map(str, cases)]
        found = run_ranks("benchmarks.engine.forecasts", options, place.n, args.link_tool, place.mbit, place.ms)
        if found is None:
            raise SystemExit(1)
        alone = found["alone"]
        print(f"{place.n} ranks, {place.mbit:g} Mbit/s, {place.ms:g} ms; a step alone {1e3 * alone:.1f} ms", flush=True)
        for k, case in cases.items():
            own = processor_seconds(case.plan, place.n, case.every) - processor_seconds(Plan(), place.n, case.every)
            told, seen = case.forecast(alone + max(0.0, own)), found[str(k)]
            near += abs(told / seen - 1) <= 0.1
            rows.append({"place": vars(place), "plan": case.name, "forecast": told, "measured": seen})
            print(f"  {case.name:<62}{1e3 * told:>7.1f} ms{1e3 * seen:>7.1f} ms{told / seen:>7.2f}", flush=True)
    print(f"{near} of {len(rows)} forecasts are within 10 % of the measured time")
    if args.json:
        Path(args.json).write_text(json.dumps(rows, indent=1) + "\n")


if __name__ == "__main__":
    main()
