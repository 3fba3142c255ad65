"""What the recipes for single papers share: a quiet fit, and a command line that prints one table over several seeds."""

from __future__ import annotations

import json
import logging
import os
import shlex
import sys
import warnings
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

import jsonargparse
import torch
from torch.utils.data import DataLoader

from lightning_dopt.comparison.spread import about_seeds, aligned, cell
from lightning_dopt.lightning import LightningDataModule, LightningModule, Trainer

Row = Mapping[str, str | float | None]
"""One line of a table, by column. Text names the line; numbers are averaged over the seeds."""

QUIET: dict[str, Any] = {
    "accelerator": "cpu",
    "devices": 1,
    "logger": False,
    "enable_checkpointing": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "num_sanity_val_steps": 0,
}


def fit(module: LightningModule, data: LightningDataModule | DataLoader, steps: int, **options: Any) -> Trainer:
    """Train without validation, logs or files. ``options`` are the Trainer's, such as ``strategy`` and ``devices``."""
    trainer = Trainer(**{**QUIET, "max_steps": steps, "limit_val_batches": 0, **options})
    trainer.fit(module, data)
    return trainer


def summarize(runs: Sequence[Sequence[Row]]) -> tuple[list[str], list[list[str]]]:
    """Return the columns and cells of one table from the tables of several seeds."""
    columns = list(dict.fromkeys(column for run in runs for row in run for column in row))
    lines = zip(*runs, strict=True)
    return columns, [[cell([row.get(column) for row in line]) for column in columns] for line in lines]


def command(compare: Callable[..., Sequence[Row]], seeds: int = 3, words: Sequence[str] | None = None) -> None:
    """Run ``compare(seed, ...)`` for each seed, and print the table. Its other parameters are options of the command.

    Args:
        compare: Measures one table. Torch is seeded before each call.
        seeds: The default of ``--seeds``.
        words: The arguments, if they are not those of this process.
    """
    module = sys.modules[compare.__module__]
    name = (
        getattr(module.__spec__, "name", "").rpartition("recipes.")[2].removeprefix("papers.").removesuffix(".__main__")
    )
    program = f"dopt recipes run {name.replace('.', '/')}"
    about = (module.__doc__ or "").partition("``: ")[2].replace("%", "%%")
    parser = jsonargparse.ArgumentParser(prog=program, description=about, exit_on_error=False)
    own = parser.add_function_arguments(compare, skip={"seed"})
    parser.add_argument("--seeds", type=int, default=seeds, help="number of runs")
    parser.add_argument("--save", type=Path, help="a JSON file for the table")
    words = list(sys.argv[1:] if words is None else words)
    try:
        options = parser.parse_args(words)
        if options.seeds < 1:
            raise jsonargparse.ArgumentError(None, f"--seeds must be at least 1, got {options.seeds}")
    except jsonargparse.ArgumentError as error:
        print(f"{program}: {' '.join(str(error).split())}", file=sys.stderr)
        raise SystemExit(2) from None

    threads = torch.get_num_threads()
    torch.set_num_threads(1)  # forked ranks cannot use the threads of this process
    for logger in ("lightning.pytorch", "lightning.fabric"):
        logging.getLogger(logger).setLevel(logging.ERROR)
    runs = []
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", module=r"lightning\..*")
        for seed in range(options.seeds):
            torch.manual_seed(seed)
            runs.append(compare(seed, **{key: options[key] for key in own}))
    torch.set_num_threads(threads)

    columns, rows = summarize(runs)
    print(aligned(columns, rows))
    spread = about_seeds(options.seeds)
    print(f"({spread})", flush=True)
    if options.save:
        after = zip(["", *words], words, strict=False)
        given = [word for before, word in after if "--save" not in (before, word.partition("=")[0])]
        origin = {"command": f"{program} {shlex.join(given)}".strip(), "hardware": f"{os.cpu_count()} CPU cores"}
        options.save.parent.mkdir(parents=True, exist_ok=True)
        table = {"columns": columns, "rows": rows, **origin, "spread": spread}
        options.save.write_text(json.dumps(table, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
