"""The README's picture: a small GPT on two nodes behind 20 Mbit/s, with DDP, DiLoCo and ``slow_link``.

``python -m benchmarks.slow_link`` runs each method as one ``dopt slow -- dopt fit``, from start to end, in about 20
minutes. ``--methods slow_link`` repeats one; ``--methods`` alone trains nothing. Results are merged into
``docs/results/slow_link.json``; the picture and the tables of the docs are drawn from that file.
"""

from __future__ import annotations

import argparse
from pathlib import Path

from matplotlib.figure import Figure

from benchmarks import published, tables, whole_runs
from benchmarks.whole_runs import ROOT, Result, duration, megabytes

MBIT, STEPS = 20.0, 400
RESULTS = ROOT / "docs" / "results" / "slow_link.json"
PICTURE = ROOT / "docs" / "images" / "loss_at_20_mbit.png"
TRAINING = [
    *("-c", "llm/ddp", "--model.n_embd=144", "--model.lr=3e-3"),
    *(f"--trainer.max_steps={STEPS}", f"--trainer.val_check_interval={STEPS // 10}"),
]
METHODS = {
    "ddp": ["--trainer.strategy=ddp"],
    "diloco": ["--trainer.strategy=diloco", "--trainer.strategy.sync_every=8", "--trainer.strategy.outer_momentum=0.5"],
    "slow_link": ["--trainer.strategy=slow_link", "--trainer.strategy.evaluate=anchor"],
}
METHODS["slow_link_longer"] = [*METHODS["slow_link"], "--trainer.max_steps=1200", "--trainer.val_check_interval=120"]
LINES = {
    "ddp": ("DDP", "#c1442e"),
    "diloco": ("DiLoCo", "#d9902f"),
    "slow_link": ("slow_link", "#6fa8d0"),
    "slow_link_longer": ("slow_link", "#1b6ca8"),
}


def picture(results: dict[str, Result]) -> Figure:
    """Validation loss against the time since the command was started, one line per method."""
    figure = Figure(figsize=(8, 3.6), layout="constrained")
    axes = figure.add_subplot()
    for name, result in results.items():
        title, color = LINES[name]
        minutes = [validation["seconds"] / 60 for validation in result["validations"]]
        losses = [validation["val/loss"] for validation in result["validations"]]
        label = f"{title}, {result['steps']} steps: {duration(result['seconds'])}, {megabytes(result['sent'])} sent per node"
        axes.plot(minutes, losses, "o-", color=color, markersize=4, label=label)
    axes.set(xlabel=f"minutes over a link of {MBIT:g} Mbit/s", ylabel="validation loss", xlim=(0, None))
    axes.set_title("A small GPT on two nodes, timed from the start of the command", fontsize=11)
    axes.grid(alpha=0.25)
    axes.spines[["top", "right"]].set_visible(False)
    axes.legend(frameon=False)
    return figure


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--methods", nargs="*", choices=list(METHODS), default=list(METHODS))
    parser.add_argument(
        "--json", type=Path, default=RESULTS, help="another file of results; the docs then stay as they are"
    )
    args = parser.parse_args()
    for name in args.methods:
        whole_runs.keep(args.json, {name: whole_runs.fit([*TRAINING, *METHODS[name]], MBIT)})
    results = whole_runs.read(args.json)
    print(published.small_gpt(results).markdown())
    picture(results).savefig(PICTURE if args.json == RESULTS else args.json.with_suffix(".png"), dpi=130)
    if args.json == RESULTS:
        tables.write()


if __name__ == "__main__":
    main()
