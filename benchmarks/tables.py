"""``python -m benchmarks.tables [PAGE ...]``: fill the tables of the docs from stored results. Nothing is measured.

A page asks for a table with the comments ``<!-- table: NAME -->`` and ``<!-- end -->``. ``NAME`` is one of:

* ``file``: ``docs/_data/results/file.json`` holds the fields of a :class:`Table`.
* ``file/key``: that file holds them under ``key``.
* ``module:function``: the function computes a :class:`Table` from a benchmark's own file of results.

A result that has no page is printed by ``--show NAME``. Its method is the entry ``method``, or the docstring of its function.
"""

from __future__ import annotations

import argparse
import importlib
import inspect
import json
import os
import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass, fields
from pathlib import Path
from typing import Any

DOCS = Path(__file__).resolve().parent.parent / "docs"
RESULTS = DOCS / "_data" / "results"
DRAWN_LATER = "DOPT_TABLES_DRAWN_LATER"
"""``make tables`` sets this, since one benchmark may end while the results of another are incomplete."""
MARKED = re.compile(r"(<!-- table: (\S+) -->\n).*?(<!-- end -->)", re.DOTALL)
COMPUTED = {
    "one_bit": "benchmarks.support.published:one_bit",
    "long_rounds": "benchmarks.support.published:long_rounds",
    "outer_momentum": "benchmarks.support.published:outer_momentum",
    "sent_models": "benchmarks.strategies.replica.speed:sent",
    "step_times": "benchmarks.strategies.replica.speed:steps",
    "memory": "benchmarks.engine.scale.report:cost",
    "pretrained_links": "benchmarks.strategies.pipeline.pretrained_links:table",
    "lowrank_scratch": "benchmarks.lowrank.scratch:table",
    "second_machine_chosen": "benchmarks.second_machine.report:chosen",
    "second_machine_unseen": "benchmarks.second_machine.report:unseen",
    "blocks": "benchmarks.fine_tuning.blocks:table",
    "further_fine_tunes": "benchmarks.fine_tuning.report:further",
    "forecast_errors": "benchmarks.stopwatch.forecast:errors",
    "gossip_risks": "benchmarks.same_loss.gossip_risks:table",
    "finetune_split": "benchmarks.recipes.split:table",
}
"""The short names of computed tables that have no page."""


@dataclass(frozen=True)
class Table:
    """Measured figures and their origin.

    Args:
        columns: The head of the table.
        rows: One cell for each column; ``None`` is an empty cell.
        command: The command that measures the figures again.
        hardware: The machine, and its load if the table holds times.
        spread: The number of runs or seeds, and how much they differ.
    """

    columns: Sequence[str]
    rows: Sequence[Sequence[object]]
    command: str
    hardware: str
    spread: str

    def __post_init__(self) -> None:
        for field in fields(self):
            if not getattr(self, field.name):
                raise ValueError(f"a table of measurements needs {field.name}")
        for row in self.rows:
            if len(row) != len(self.columns):
                raise ValueError(f"the row {row} has {len(row)} cells for {len(self.columns)} columns")

    def markdown(self) -> str:
        """Return the table, with its origin below it."""
        head, *rows = (_line(row) for row in (self.columns, *self.rows))
        origin = f"Command: `{self.command}`. Hardware: {self.hardware.rstrip('.')}. Spread: {self.spread.rstrip('.')}."
        return "\n".join([head, "|---" * len(self.columns) + "|", *rows, "", f"<small>{origin}</small>"])


def _line(cells: Sequence[object]) -> str:
    return "| " + " | ".join("" if cell is None else str(cell) for cell in cells) + " |"


def stored(name: str) -> dict[str, Any]:
    """Return the contents of ``docs/_data/results/NAME.json``."""
    return json.loads((RESULTS / f"{name}.json").read_text())


def _entry(name: str) -> dict[str, Any]:
    file, _, key = (name, "", "") if (RESULTS / f"{name}.json").exists() else name.partition("/")  # recipes: folders
    return stored(file)[key] if key else stored(file)


def _function(name: str) -> Callable[[], Table] | None:
    module, _, function = COMPUTED.get(name, name).partition(":")
    return getattr(importlib.import_module(module), function) if function else None


def described(name: str) -> str:
    """Return a stored result that has no page: its method, and its table."""
    function = _function(name)
    method = inspect.getdoc(function) if function else _entry(name).get("method", "")
    return f"{method}\n\n{table(name).markdown()}".lstrip()


def table(name: str) -> Table:
    """Return the table that a page's comment names."""
    if function := _function(name):
        return function()
    found = _entry(name)
    return Table(**{field.name: found.get(field.name) for field in fields(Table)})


def filled(text: str) -> str:
    """Return a page with all its tables drawn again."""
    return MARKED.sub(lambda found: f"{found[1]}\n{table(found[2]).markdown()}\n\n{found[3]}", text)


def pages() -> list[Path]:
    """Return all pages that may hold tables."""
    return [DOCS.parent / "README.md", DOCS.parent / "CHANGELOG.md", *sorted(DOCS.rglob("*.md"))]


def write(paths: Sequence[Path] = ()) -> None:
    """Fill the tables of some pages, or of all."""
    if DRAWN_LATER in os.environ:
        return
    for path in paths or pages():
        old = path.read_text()
        new = filled(old)
        if new != old:
            path.write_text(new)
            print(f"wrote {path}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("pages", nargs="*", type=Path, help="default: all")
    parser.add_argument("--show", metavar="NAME", help="print one stored result with its method, and change no page")
    given = parser.parse_args()
    if given.show is None:
        write(given.pages)
        return
    try:
        print(described(given.show))
    except (FileNotFoundError, KeyError, ValueError):
        parser.error(f"--show {given.show}: {RESULTS} has no such table")


if __name__ == "__main__":
    main()
