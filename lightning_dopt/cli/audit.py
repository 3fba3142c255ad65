"""``dopt audit``: what a neighbor can reconstruct from the messages of a method."""

from __future__ import annotations

import inspect
import json
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import fmean
from typing import Any

import torch

from lightning_dopt import plans
from lightning_dopt.cli import listing
from lightning_dopt.cli.methods import chosen, grouped
from lightning_dopt.cli.parsers import OneLine, count
from lightning_dopt.compress.registry import by_name
from lightning_dopt.plan import Plan
from lightning_dopt.privacy.audit.finding import Finding
from lightning_dopt.privacy.audit.picture import draw_rows
from lightning_dopt.privacy.audit.simulated import Task, audited, digits, words
from lightning_dopt_command.errors import BadInputError

CODECS = ("identity", "int8", "int4", "sign", "top_k")
"""Codecs that are compared, if the method has an option for it: by default ``top_k`` sends 1 %."""
TASKS: dict[str, Callable[[], Task]] = {"images": digits, "text": words}


@dataclass(frozen=True)
class Asked:
    """What to compare."""

    tasks: list[str]
    codecs: list[str]
    local_steps: list[int]
    batch_sizes: list[int]
    messages: int


@dataclass(frozen=True)
class Cell:
    """One combination of task, codec, local steps and batch size, with what was found."""

    task: str
    codec: str
    local_steps: int
    batch_size: int
    found: list[Finding]

    @property
    def quality(self) -> float:
        """Mean over the messages."""
        return fmean(finding.quality for finding in self.found)

    @property
    def baseline(self) -> float:
        """Mean over the messages."""
        return fmean(finding.baseline for finding in self.found)


def audit_method(arguments: Sequence[str]) -> str:
    """``dopt audit``."""
    name, function = chosen("audit", arguments, plans.published())
    parser = OneLine(
        prog=f"dopt audit {name}",
        description="Train two simulated ranks on small tasks, and reconstruct the data of one from its messages. "
        f"{listing.methods()[name].title}",
    )
    parser.add_function_arguments(function, "plan")
    parser.add_argument("--codecs", type=str, default=",".join(CODECS), help="codecs to compare, such as int8,top_k")
    parser.add_argument("--local_steps", type=str, default="1,20", help="numbers of local steps to compare")
    parser.add_argument("--batch_sizes", type=str, default="1,8", help="samples per step to compare")
    parser.add_argument("--tasks", type=str, default="images,text", help="images, text or both")
    parser.add_argument("--messages", type=count, default=4, help="messages to attack for each number")
    parser.add_argument("--json", type=str, help="also write the numbers to this file")
    parser.add_argument(
        "--plot", type=str, help="also draw original and reconstructed images to this file (.png or .svg)"
    )
    given = parser.parse_args(grouped(function, "plan", arguments[1:]))
    asked = Asked(
        tasks=_names(given.tasks),
        codecs=_names(given.codecs),
        local_steps=_counts("local_steps", given.local_steps),
        batch_sizes=_counts("batch_sizes", given.batch_sizes),
        messages=given.messages,
    )
    if not asked.tasks or set(asked.tasks) - set(TASKS):
        raise BadInputError(f"--tasks={given.tasks}: must be images, text or images,text")
    options = dict(vars(parser.make(given).plan)) if "plan" in given else {}
    cells = list(_cells(function, options, asked))
    if given.json is not None:
        Path(given.json).write_text(json.dumps([_numbers(cell) for cell in cells], indent=1) + "\n", encoding="utf-8")
    lines = [line for task in asked.tasks for line in _table([cell for cell in cells if cell.task == task])]
    if given.plot is not None:
        lines.append(f"drawn in {_draw(cells, given.plot)}")
    return "\n".join(lines).rstrip()


def _names(text: str) -> list[str]:
    """Parse names separated by commas."""
    return [word.strip() for word in text.split(",") if word.strip()]


def _counts(option: str, text: str) -> list[int]:
    """Parse positive integers separated by commas."""
    words = _names(text)
    if not words or not all(word.isdecimal() and int(word) for word in words):
        raise BadInputError(f"--{option}={text}: must be positive integers separated by commas, such as 1,8")
    return [int(word) for word in words]


def _codec(name: str) -> Any:
    return by_name(name, ratio=0.01) if name.replace("-", "_") in ("top_k", "rand_k", "block_top_k") else by_name(name)


def _cells(function: Callable[..., Plan], options: dict[str, Any], asked: Asked) -> Iterator[Cell]:
    """Audit all combinations; what the user has set, or the method cannot change, is not varied."""
    usual = {name: parameter.default for name, parameter in inspect.signature(function).parameters.items()}
    free = {name for name in ("codec", "sync_every") if name in usual and options.get(name) == usual[name]}
    codecs = {name: {"codec": _codec(name)} for name in asked.codecs} if "codec" in free else {"as set": {}}
    steps = {h: {"sync_every": h} for h in asked.local_steps} if "sync_every" in free else {0: {}}
    wanted = list(product(asked.tasks, codecs, steps, asked.batch_sizes))
    begun = time.monotonic()
    for done, (task, codec, local_steps, batch_size) in enumerate(wanted):
        _progress(
            f"{done}/{len(wanted)} audits, {time.monotonic() - begun:.0f} s: {task}, {codec}, {batch_size} per step"
        )
        plan = function(**{**options, **codecs[codec], **steps[local_steps]})
        found = audited(plan, TASKS[task](), batch_size, asked.messages)
        yield Cell(task, codec, local_steps, batch_size, found)
    _progress("")


def _progress(text: str) -> None:
    """Show what is done now: on a terminal in one line, which disappears at the end."""
    if sys.stderr.isatty():
        print(f"\r{text:<79}", end="" if text else "\r", file=sys.stderr, flush=True)
    elif text:
        print(text, file=sys.stderr, flush=True)


def _table(cells: list[Cell]) -> list[str]:
    """One row for each codec, one column for each number of local steps and batch size."""
    columns = list(dict.fromkeys((cell.local_steps, cell.batch_size) for cell in cells))
    task = cells[0].task
    unit = "closeness of reconstructed images, PSNR in dB" if task == "images" else "share of the words that are found"
    lines = [f"{task}: {unit}", f"{'codec':<18}" + "".join(f"{_column(*column):>16}" for column in columns)]
    for codec in dict.fromkeys(cell.codec for cell in cells):
        row = {(cell.local_steps, cell.batch_size): cell for cell in cells if cell.codec == codec}
        lines.append(f"{codec:<18}" + "".join(f"{_value(task, row[column].quality):>16}" for column in columns))
    guesses = [next(c.baseline for c in cells if (c.local_steps, c.batch_size) == column) for column in columns]
    lines.append(f"{'without messages':<18}" + "".join(f"{_value(task, guess):>16}" for guess in guesses))
    return [*lines, ""]


def _column(local_steps: int, batch_size: int) -> str:
    return f"{local_steps} x {batch_size}" if local_steps else str(batch_size)


def _value(task: str, value: float) -> str:
    return f"{value:.1f}" if task == "images" else f"{100 * value:.0f} %"


def _numbers(cell: Cell) -> dict[str, str | int | float]:
    return {
        "task": cell.task, "codec": cell.codec, "local_steps": cell.local_steps, "batch_size": cell.batch_size,
        "quality": round(cell.quality, 4), "baseline": round(cell.baseline, 4),
    }  # fmt: skip


def _draw(cells: list[Cell], path: str) -> Path:
    """Draw what each codec reveals with the first number of local steps and the first batch size."""
    images = [cell for cell in cells if cell.task == "images"]
    if not images:
        raise BadInputError(f"--plot={path}: draws images; add them to --tasks")
    first = [c for c in images if (c.local_steps, c.batch_size) == (images[0].local_steps, images[0].batch_size)]
    rows = {
        "original": torch.cat([finding.originals for finding in first[0].found]),
        "guess without messages": torch.cat([finding.guesses for finding in first[0].found]),
    }
    rows |= {cell.codec: torch.cat([finding.reconstructions for finding in cell.found]) for cell in first}
    return draw_rows(rows, path)
