"""The command line and the figure that the commands of the five founding papers share."""

from __future__ import annotations

import argparse
import json
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

import torch

from lightning_dopt.comparison import spread

from .._common.options import Options

BANDS = "Lines are means, and bands span the seeds."
KEEP = "a folder that keeps finished runs, so that an interrupted or wider sweep does not repeat them"


def parser_for(name: str, doc: str | None, paper: str) -> Options:
    """Return a parser with ``--out``, and with ``--paper``, for which ``paper`` is the help."""
    about = (doc or "").partition("``: ")[2].replace("``", "")
    parser = Options(
        prog=f"dopt recipes run {name}", description=about, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--out", type=Path, default=Path("runs", name), help="the folder for figures and tables")
    parser.add_argument("--paper", action="store_true", help=paper)
    return parser


def parse(parser: Options, words: Sequence[str] | None, paper: Mapping[str, Any]) -> argparse.Namespace:
    """Parse a command line. With ``--paper``, the values of ``paper`` are the defaults."""
    if parser.parse_args(words).paper:
        parser.set_defaults(**paper)
    else:
        torch.set_num_threads(1)  # more threads only slow such small models down
    args = parser.parse_args(words)
    # Neither a missing library nor a bad folder should show only after the training.
    import matplotlib  # noqa: F401

    try:
        args.out.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        parser.error(f"--out {args.out}: {error.strerror}; name a folder that can be written")
    return args


def kept(args: argparse.Namespace, *names: str) -> dict[str, Any]:
    """Return the options of ``sweep`` for ``--keep``. ``names`` are the options that decide a run, apart from the grid."""
    return {"folder": args.keep, "depends_on": lambda method: {name: getattr(args, name) for name in names}}


def report(columns: Sequence[str], rows: Sequence[Sequence[str]], about: str, file: Path) -> None:
    """Print a table with a line about its spread, and write both to a JSON file."""
    print(f"{spread.aligned(columns, rows)}\n({about})", flush=True)
    table = {"columns": columns, "rows": rows, "spread": about}
    file.write_text(json.dumps(table, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")


def panels(count: int, title: str, sharey: bool = False) -> list[Any]:
    """Return the axes of a new figure, side by side."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(max(7, 4.3 * count), 4), layout="constrained")
    figure.suptitle(title)
    row = list(figure.subplots(1, count, sharey=sharey, squeeze=False)[0])
    for axes in row:
        axes.grid(alpha=0.3)
    return row


def save(axes: Any, file: Path) -> None:
    """Write the figure of some axes, and say so."""
    axes.figure.savefig(file, dpi=100)
    print(f"drawn in {file}")
