"""The planner's choice against five fixed methods, on both fine-tuning recipes with pretrained models and two ranks.

``python -m benchmarks.strategies.planned.choice --pictures FOLDER`` trains distilgpt2 with LoRA on the example chats, and
ResNet-18 on the pictures in FOLDER, once with each method: losses, bytes and rounds do not depend on the link. Computing and
encoding are processor time. The time over each link is that of the package's link clock, on which gradients do not travel during
the backward pass. Methods that the planner chooses are trained, too. The time that counts is the one to DDP's final loss plus
3 %, with the mean that makes the model.

``--behind-links MBIT`` instead trains ``--methods``, such as ``planned ddp "slow_link()"``, behind real links of ``dopt slow``,
and takes the wall time. Run that on a quiet machine.

Results are merged into ``--json``; what it holds is not trained again. ``python -m benchmarks.tables`` draws the docs' tables.
"""

from __future__ import annotations

import argparse
import json
import math
import statistics
import tempfile
from itertools import pairwise
from pathlib import Path
from typing import Any

from benchmarks.tables import RESULTS, Table

FILE = RESULTS / "planned.json"
SLOW_LINK = "slow_link(sync_every=8, fragments=4, overlap=2, bits=4)"
FIXED = ("ddp", "compressed_ddp()", "powersgd()", SLOW_LINK, "lo_fi()")
LINKS = (1000, 100, 20)
TOLERANCES = (0.03, 0.01, 0.05)
"""A method has arrived at this much above DDP's final loss. The first counts; the others show how much depends on it."""
TITLES = {"llm": "distilgpt2, LoRA", "vision": "ResNet-18"}
COMMAND = "python -m benchmarks.strategies.planned.choice --recipes llm"
HARDWARE = "2 virtual cores of an AMD EPYC, shared with other jobs"

Found = dict[str, Any]


# ---------------------------------------------------------------------- measure


def train(found: Found, recipe: str, call: str, args: argparse.Namespace) -> None:
    """Train with a method, unless that has been done."""
    from benchmarks.strategies.planned import runs as planned_runs

    if call in found["runs"]:
        return
    with tempfile.TemporaryDirectory() as folder:
        file = Path(folder, "found.json")
        planned_runs.learn(recipe, call, args.steps, args.pictures, args.seed, file)
        run = json.loads(file.read_text())
    found["shapes"], found["buffers"] = run.pop("shapes"), run.pop("buffers")
    found["runs"][call] = run


def computing(found: Found) -> float:
    """The processor time of a step without communication: one number for all methods, so that they differ by no noise."""
    return float(statistics.median(found["runs"][call]["computing"] for call in FIXED))


def chosen(found: Found, mbit: float) -> str:
    """The planner's choice from the numbers that ``strategy="planned"`` measures."""
    from lightning_dopt import Link
    from lightning_dopt.strategies.planned.planner import choose

    speed = found["runs"]["ddp"]["copy_speed"]
    return choose(
        2, found["shapes"], found["steps"], Link(mbit), computing(found), pretrained=True, copy_speed=speed
    ).best.name


def clock(found: Found, call: str, mbit: float) -> list[float]:
    """The link clock at the end of runs of half and of all the steps, with the final mean."""
    from benchmarks.strategies.planned.runs import parsed
    from lightning_dopt import Link
    from lightning_dopt.engine.forecast import forecast
    from lightning_dopt.strategies.planned.planner.cost import plan_of

    plan, step = plan_of(*parsed(call)), computing(found) + found["runs"][call]["encoding"]
    runs = (forecast(plan, 2, found["shapes"], found["steps"] // k, Link(mbit), step, found["buffers"]) for k in (2, 1))
    return [round(run.total_seconds, 2) for run in runs]


def behind_links(found: Found, recipe: str, args: argparse.Namespace) -> None:
    """Time whole runs behind shaped links."""
    from huggingface_hub import snapshot_download

    from benchmarks.strategies.planned.runs import MODELS, RANKS
    from benchmarks.support.ranks import run_ranks

    snapshot_download(MODELS[recipe], allow_patterns=["*.json", "*.txt", "model.safetensors"])  # nodes cannot
    for call in args.methods:
        options = [recipe, call, str(args.steps), args.pictures, str(args.seed)]
        result = run_ranks("benchmarks.strategies.planned.runs", options, RANKS, mbit=args.behind_links)
        if result is None:
            raise SystemExit(1)
        found.setdefault("behind links", {})[f"{args.behind_links:g} {call}"] = result


# ---------------------------------------------------------------------- tables


def steps_to(found: Found, call: str, tolerance: float) -> float:
    """The steps until a method has DDP's final loss, on a straight line between two validations; infinite if it never does."""
    goal = found["runs"]["ddp"]["losses"][-1][1] * (1 + tolerance)
    losses = found["runs"][call]["losses"]
    if losses[0][1] <= goal:
        return float(losses[0][0])
    crossings = (
        a + (b - a) * (high - goal) / (high - low) for (a, high), (b, low) in pairwise(losses) if high > goal >= low
    )
    return float(next(crossings, math.inf))


def seconds_to(found: Found, call: str, mbit: int, tolerance: float) -> float:
    """The time of a run that stops there."""
    half, whole = found["links"][str(mbit)]["clock"][call]
    middle = found["steps"] // 2
    return float(half + (whole - half) * (steps_to(found, call, tolerance) - middle) / (found["steps"] - middle))


def ratio(found: Found, mbit: int, tolerance: float) -> float:
    """The time of the planner's choice, relative to that of the best fixed method."""
    own = seconds_to(found, found["links"][str(mbit)]["choice"], mbit, tolerance)
    return own / min(seconds_to(found, call, mbit, tolerance) for call in FIXED)


def _written(value: float, form: str) -> str:
    return format(value, form) if math.isfinite(value) else "never"


def table(path: Path = FILE) -> Table:
    """Loss and time by method and link, with the planner's choice in bold."""
    rows: list[list[object]] = []
    for recipe, found in json.loads(path.read_text()).items():
        if "links" not in found:
            continue
        for call in dict.fromkeys([*FIXED, *found["runs"]]):
            cells = []
            for mbit in LINKS:
                text = _written(seconds_to(found, call, mbit, TOLERANCES[0]), ".1f")
                cells.append(f"**{text}**" if found["links"][str(mbit)]["choice"] == call else text)
            run, steps = found["runs"][call], _written(steps_to(found, call, TOLERANCES[0]), ".0f")
            rows.append([TITLES[recipe], f"`{call}`", f"{run['losses'][-1][1]:.3f}", steps, *cells])
        for tolerance in TOLERANCES:
            ratios = [_written(ratio(found, mbit, tolerance), ".2f") for mbit in LINKS]
            rows.append([TITLES[recipe], f"planner / best fixed, goal +{100 * tolerance:.0f} %", None, None, *ratios])
    columns = ["model", "method", "final loss", "steps to the goal", *(f"seconds at {mbit} Mbit/s" for mbit in LINKS)]
    return Table(columns, rows, COMMAND, f"{HARDWARE}; processor times and the link clock", "one seed")


def shaped_table(path: Path) -> Table:
    """Whole runs behind shaped links."""
    rows: list[list[object]] = []
    for recipe, found in json.loads(path.read_text()).items():
        for name, run in found.get("behind links", {}).items():
            mbit, call = name.split(" ", 1)
            method = f"`{call}`" + (f", chose `{run['choice']}`" if run["choice"] else "")
            rows.append([TITLES[recipe], mbit, method, f"{run['loss']:.3f}", f"{run['seconds']:.0f}", run["load"]])
    columns = ["model", "Mbit/s", "method", "final loss", "wall seconds", "load average"]
    return Table(columns, rows, f"{COMMAND} --behind-links MBIT --methods planned", HARDWARE, "one run each")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--recipes", nargs="+", choices=list(TITLES), default=list(TITLES))
    parser.add_argument("--pictures", default="", metavar="FOLDER", help="with train/CLASS/ and val/CLASS/")
    parser.add_argument("--steps", type=int, default=64, help="a multiple of 16")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--also", nargs="+", default=[], metavar="CALL", help="further methods, such as 'drive()'")
    parser.add_argument("--behind-links", type=float, metavar="MBIT")
    parser.add_argument("--methods", nargs="+", default=["planned", *FIXED], help="for --behind-links")
    parser.add_argument("--json", type=Path, default=FILE, help="a new file trains everything")
    args = parser.parse_args()
    if "vision" in args.recipes and not args.pictures:
        parser.error("the recipe vision needs --pictures FOLDER; or choose --recipes llm")
    if args.steps < 16 or args.steps % 16:
        parser.error(f"--steps {args.steps}: must be a multiple of 16, so that validations and rounds end with the run")
    results: dict[str, Found] = json.loads(args.json.read_text()) if args.json.exists() else {}

    def keep() -> None:
        lines = ",\n".join(f"{json.dumps(name)}: {json.dumps(found)}" for name, found in results.items())
        args.json.write_text(f"{{\n{lines}\n}}\n")

    for recipe in args.recipes:
        found = results.setdefault(recipe, {"steps": args.steps, "seed": args.seed, "runs": {}})
        if (found["steps"], found["seed"]) != (args.steps, args.seed):
            parser.error(f"{args.json} holds runs with other --steps or --seed: give another --json")
        if args.behind_links is not None:
            behind_links(found, recipe, args)
            keep()
            continue
        for call in (*FIXED, *args.also):
            train(found, recipe, call, args)
            keep()
        choices = {mbit: chosen(found, mbit) for mbit in LINKS}
        for call in choices.values():
            train(found, recipe, call, args)
        found["links"] = {
            str(mbit): {"choice": choice, "clock": {call: clock(found, call, mbit) for call in found["runs"]}}
            for mbit, choice in choices.items()
        }
        keep()
    print((table if args.behind_links is None else shaped_table)(args.json).markdown())


if __name__ == "__main__":
    main()
