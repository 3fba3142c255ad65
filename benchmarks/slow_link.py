"""The GPT of ``make run`` on one machine, and on two behind real links with DDP and with ``slow_link`` without options.

``python -m benchmarks.slow_link [RUN ...]`` takes 40 minutes on a quiet machine. Each run is one ``dopt slow -- dopt fit``.
Results are merged into ``docs/_data/results/slow_link.json``; a picture is drawn from that file.
"""

from __future__ import annotations

import argparse
from statistics import median
from typing import NamedTuple

from matplotlib.figure import Figure

from benchmarks import tables
from benchmarks.support import whole_runs
from benchmarks.support.whole_runs import ROOT, Result, duration, megabytes
from benchmarks.tables import Table
from lightning_dopt.sync.ladder import FRAGMENTS, Rung

MBIT, STEPS = 20.0, 400
RESULTS = ROOT / "docs" / "_data" / "results" / "slow_link.json"
PICTURE = ROOT / "docs" / "images" / "loss_at_20_mbit.png"
COMMAND = "python -m benchmarks.slow_link"
TWO_NODES = "two emulated nodes on two virtual cores of an AMD EPYC"
TRAINING = ["-c", "llm/ddp", "--model.n_embd=144", "--model.lr=1.5e-3", f"--trainer.max_steps={STEPS}"]
CURVE, AT_END = (f"--trainer.val_check_interval={steps}" for steps in (STEPS // 10, STEPS))
SLOW_LINK, DDP, ALONE = (f"--trainer.strategy={name}" for name in ("slow_link", "ddp", "auto"))
SILENT = ["--trainer.strategy=lightning_dopt.ReplicaStrategy", "--trainer.strategy.evaluate=local"]
OTHER_RATES = (7.5e-4, 3e-3)
"""On either side of the best rate of one machine and of DDP, which all other runs have."""


class Run(NamedTuple):
    """The arguments of :func:`whole_runs.fit`."""

    options: list[str]
    mbit: float = 0.0
    ms: float = 0.0
    nodes: int = 2
    changes: tuple[tuple[int, float], ...] = ()


RUNS = {
    "alone": Run([ALONE, CURVE], nodes=1),
    "ddp": Run([DDP, CURVE], MBIT),
    "slow_link": Run([SLOW_LINK, "--trainer.strategy.evaluate=anchor", CURVE], MBIT),
    **{f"alone at {rate:g}": Run([ALONE, AT_END, f"--model.lr={rate}"], nodes=1) for rate in OTHER_RATES},
    **{f"ddp at {rate:g}": Run([DDP, AT_END, f"--model.lr={rate}"]) for rate in OTHER_RATES},
}
LINKS = {
    "no communication": Run([*SILENT, AT_END]),
    "20 Mbit/s": Run([SLOW_LINK, AT_END], 20),
    "1 Mbit/s": Run([SLOW_LINK, AT_END], 1),
    "100 Mbit/s, 2 in the middle third": Run(
        [SLOW_LINK, AT_END], 100, changes=((STEPS // 3, 2), (2 * STEPS // 3, 100))
    ),
}
"""Without validations between the steps, during which messages could travel."""
RUNS |= {f"{name}, {k}": run for k in (1, 2, 3) for name, run in LINKS.items()}
LINES = {"alone": ("one machine", "#7a7a7a"), "ddp": ("DDP", "#c1442e"), "slow_link": ("slow_link", "#1b6ca8")}


def _loss(result: Result) -> float:
    return float(result["validations"][-1]["val/loss"])


def _by_the_clock(result: Result) -> float:
    return float(result["step_seconds"])


def _by_the_work(result: Result) -> float:
    """Return the time of the steps in backward passes of the slower rank: virtual cores change their speed between runs."""
    return float(result["step_seconds"] / max(result["backward_seconds"]))


def whole() -> Table:
    """The runs of the picture."""
    results = whole_runs.read(RESULTS)
    rows = []
    for name, (title, _) in LINES.items():
        run = results[name]
        sent = megabytes(run["sent"]) if name != "alone" else None
        rows.append([title, f"{_loss(run):.3f}", sent, duration(run["seconds"]), run["load"]])
    return Table(
        ["", "validation loss", "sent by a node", "wall time", "load"], rows, COMMAND, TWO_NODES, "one run each"
    )


def links() -> Table:
    """Time of the steps and loss behind each link, against the best rates of one machine and of DDP."""
    results = whole_runs.read(RESULTS)
    alone, ddp = (
        min(_loss(run) for name, run in results.items() if name.startswith(kind)) for kind in ("alone", "ddp")
    )
    repeats = {link: [run for name, run in results.items() if name.rpartition(", ")[0] == link] for link in LINKS}
    silent = repeats.pop("no communication")
    rows = []
    for link, runs in repeats.items():
        moves = [(step, Rung(*rung)) for step, *rung in runs[0]["rungs"][1:]]
        rungs = ", ".join(f"{FRAGMENTS * rung.interval}/{rung.overlap}/{rung.bits} from {step}" for step, rung in moves)
        ratios = [
            ", ".join(f"{time(run) / median(map(time, silent)):.2f}" for run in runs)
            for time in (_by_the_clock, _by_the_work)
        ]
        losses = ", ".join(f"{_loss(run):.3f}" for run in runs)
        kept = ", ".join(f"{(alone - _loss(run)) / (alone - ddp):.0%}" for run in runs)
        rows.append([link, *ratios, losses, kept, rungs])
    columns = [
        "link",
        "steps against no communication",
        "at equal speed of the cores",
        "loss",
        "share of DDP's gain",
        "round / overlap / bits, first run",
    ]
    spread = (
        f"each figure is one run; one machine ends at {alone:.3f} and DDP at {ddp:.3f}, each at the best of three rates"
    )
    return Table(columns, rows, COMMAND, f"{TWO_NODES}, without other load", spread)


def picture(results: dict[str, Result]) -> Figure:
    """Validation loss against the time since the first step, one line per method."""
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axes = figure.add_subplot()
    for name, (title, color) in LINES.items():
        result = results[name]
        seconds = [validation["seconds"] - result["start_seconds"] for validation in result["validations"]]
        losses = [validation["val/loss"] for validation in result["validations"]]
        label = title if name == "alone" else f"two with {title}: {megabytes(result['sent'])} sent per node"
        axes.plot(seconds, losses, "o-", color=color, markersize=4, label=label)
    axes.set(xlabel="seconds since the first step", ylabel="validation loss", xscale="log")
    axes.xaxis.set_major_formatter("{x:g}")
    axes.set_title(f"400 steps of a small GPT; the link has {MBIT:g} Mbit/s", fontsize=11)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    figure.legend(frameon=False, loc="outside lower center", ncols=3, fontsize=9)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("runs", nargs="*", metavar="RUN", default=list(RUNS), help="; ".join(RUNS))
    for name in parser.parse_args().runs:
        options, *link = RUNS[name]
        whole_runs.keep(RESULTS, {name: whole_runs.fit([*TRAINING, *options], *link)})
    picture(whole_runs.read(RESULTS)).savefig(PICTURE, dpi=130)
    tables.write()


if __name__ == "__main__":
    main()
