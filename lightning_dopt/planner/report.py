"""A choice as text."""

from __future__ import annotations

from collections.abc import Sequence
from statistics import median

from lightning_dopt._units import as_bytes, as_seconds, model_size, number
from lightning_dopt.planner.choice import Candidate, Choice, Run

SLOW = 1.3
"""Ratio to the median from which on a rank is called slow."""


def report(choice: Choice) -> str:
    """The run, the best candidate of each kind in a table, the reason for the choice, and the lines that fix it."""
    kinds: dict[tuple[str, object], Candidate] = {}
    for candidate in (choice.best, *choice.candidates):
        kinds.setdefault((candidate.method, candidate.options.get("codec")), candidate)
    rows = sorted(kinds.values(), key=choice.candidates.index)
    table = ["   " + _row("", "time/step", "sent/step", "sent in all", "loss against DDP", "time to DDP's loss")]
    table += [("-> " if candidate is choice.best else "   ") + _cells(candidate) for candidate in rows]
    lines = [f"Python   {choice.best.python}", f"YAML     {choice.best.yaml}"]
    return "\n".join([_run(choice.run), "", *table, "", f"why: {choice.why}", "", *lines])


def slow_rank(step_seconds: Sequence[float], best: Candidate) -> str:
    """What to do about a rank that is much slower than the others; empty if there is none."""
    slowest, usual = max(step_seconds), median(step_seconds)
    if slowest < SLOW * usual:
        return ""
    rank = step_seconds.index(slowest)
    text = f"rank {rank} takes {as_seconds(slowest)} per step, others {as_seconds(usual)}, and these wait for it"
    if best.method != "diloco":  # other methods communicate in most steps, which a slow rank may not skip
        return text
    pace = f"pace=dopt.LocalSteps({best.options['sync_every']}, dynamic=True)"
    return f"{text}; with {pace} it skips steps, and a step takes about {as_seconds(usual)}"


def _run(run: Run) -> str:
    speed = f"{number(run.link.mbit, 3)} Mbit/s" if run.link.mbit else "unlimited bandwidth"
    steps = f"{run.steps} steps of {as_seconds(run.step_seconds)}"
    steps += f" that vary by {as_seconds(run.jitter_seconds)}" if run.jitter_seconds else ""
    return f"{model_size(run.parameters)}, {run.n} ranks, {steps}, {speed}, {number(run.link.ms, 3)} ms"


def _cells(candidate: Candidate) -> str:
    options, loss = candidate.options, candidate.loss
    label = candidate.method
    if "sync_every" in options:
        label += f" {options['codec']}, every {options['sync_every']} steps"
    cost = as_seconds(candidate.seconds_per_step), as_bytes(candidate.bytes_per_step), as_bytes(candidate.total_bytes)
    if loss is None:
        return _row(label, *cost, "not measured", "not known")
    low, _, high = candidate.seconds_to_loss()
    percent = "0" if loss.high == 0 else f"+{100 * loss.low:.1f} to {100 * loss.high:.1f} %"
    return _row(label, *cost, percent, _span(low, high))


def _row(label: str, step: str, sent: str, in_all: str, loss: str, total: str) -> str:
    return f"{label:<40}{step:>10}{sent:>12}{in_all:>13}{loss:>19}{total:>21}"


def _span(low: float, high: float) -> str:
    """A range of times in one unit, with two digits or without decimals."""
    seconds, unit = next((each for each in ((3600, "h"), (60, "min")) if high >= 2 * each[0]), (1, "s"))
    first, last = (f"{x:.2g}" if x < 10 else f"{x:.0f}" for x in (low / seconds, high / seconds))
    return f"{first} {unit}" if first == last else f"{first} to {last} {unit}"
