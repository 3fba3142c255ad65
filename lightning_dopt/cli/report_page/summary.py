"""The table of the report: one row per run, and which run is best."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from html import escape
from itertools import islice
from math import isfinite

from lightning_dopt.cli.report_page.run import LoggedRun, Series
from lightning_dopt.comparison.spread import deviation
from lightning_dopt_command.units import BYTES, SECONDS, Unit, fitting, number

_PHASES = re.compile(r"train(ing)?|e?val(id(ation)?)?|dev|loss|epoch|step|[^a-z0-9]")
"""The parts of a metric's name that do not say which loss it is."""


@dataclass(frozen=True)
class Column:
    """A number of each run; the smallest is the best."""

    title: str
    values: list[float | None]
    written: Callable[[float], str] = number
    question: str = ""
    """What the best run is best at, for the sentence above the table."""
    unlike: frozenset[int] = frozenset()
    """The places of values that measure something else than the others, and are not ranked."""
    spreads: dict[int, float] = field(default_factory=dict)
    """The standard deviations of the values that are means of several seeds."""

    @property
    def best(self) -> set[int]:
        """The places of the smallest value, if there is something to compare."""
        known = {place: value for place, value in enumerate(self.values) if value is not None}
        alike = {place: value for place, value in known.items() if place not in self.unlike}
        least = min(filter(isfinite, alike.values()), default=None)
        return {place for place, value in alike.items() if value == least} if len(alike) > 1 else set()


def losses(run: LoggedRun) -> Series:
    """The loss that runs are compared by."""
    return run.val or run.train


def unlike(runs: Sequence[LoggedRun]) -> frozenset[int]:
    """Find the runs with another loss than the ranked one: that of most runs, a validation loss if two share one."""
    kinds = [(bool(run.val), _PHASES.sub("", run.loss_name.lower())) for run in runs]
    counts = Counter(kind for kind, run in zip(kinds, runs, strict=True) for _ in run.members)
    ranked = max(counts, key=lambda kind: (counts[kind] > 1, kind[0], counts[kind]), default=None)
    return frozenset(place for place, kind in enumerate(kinds) if kind != ranked)


def columns(runs: Sequence[LoggedRun]) -> list[Column]:
    """Losses, losses at equal cost, and costs; of several seeds, their mean."""
    of_seeds = _columns([member for run in runs for member in run.members])
    return [_averaged(column, runs) for column in of_seeds]


def _averaged(column: Column, runs: Sequence[LoggedRun]) -> Column:
    """Turn a column with a value for each seed into one with a value for each run."""
    values = iter(column.values)
    means: list[float | None] = []
    spreads = {}
    for place, run in enumerate(runs):
        known = [value for value in islice(values, len(run.members)) if value is not None]
        if len(known) < len(run.members):
            means.append(None)
            continue
        means.append(sum(known) / len(known))
        if spread := deviation(known):
            spreads[place] = spread
    return replace(column, values=means, spreads=spreads, unlike=unlike(runs) if column.unlike else frozenset())


def _columns(runs: Sequence[LoggedRun]) -> list[Column]:
    made = [
        Column("Final loss", [losses(run).last for run in runs], unlike=unlike(runs)),
        Column("Best loss", [losses(run).least for run in runs], question="of all", unlike=unlike(runs)),
        _at_equal_cost(runs, [run.sent for run in runs], BYTES, "sent", "per byte"),
        _at_equal_cost(runs, [run.seconds for run in runs], SECONDS, "of training", "per hour"),
        _at_equal_cost(runs, [run.link_seconds for run in runs], SECONDS, "over the link", "per hour over the link"),
        Column("Sent per rank", [run.sent.last for run in runs], _written(BYTES)),
        Column("Measured time", [run.seconds.last for run in runs], _written(SECONDS)),
        Column("Time over the link", [run.link_seconds.last for run in runs], _written(SECONDS)),
    ]
    return [column for column in made if any(value is not None for value in column.values)]


def _written(units: tuple[Unit, ...]) -> Callable[[float], str]:
    return lambda value: fitting(units, value).written(value)


def _at_equal_cost(
    runs: Sequence[LoggedRun], costs: Sequence[Series], units: tuple[Unit, ...], what: str, question: str
) -> Column:
    """The best loss of each run until it had cost as much as the cheapest run did in all."""
    others = unlike(runs)
    totals = [cost.last for place, cost in enumerate(costs) if cost.last and place not in others]
    if len(totals) < 2:
        return Column("", [None] * len(runs))
    least = min(totals)
    reached = [
        Series.of((0, loss) for spent, loss in losses(run).against(cost) if spent <= least).least
        for run, cost in zip(runs, costs, strict=True)
    ]
    return Column(f"Best loss within {_written(units)(least)} {what}", reached, question=question, unlike=others)


def answers(runs: Sequence[LoggedRun], table: Sequence[Column]) -> str:
    """Which run was best, in a sentence for each question."""
    found = []
    for column in table:
        if column.question and column.best:
            names = " and ".join(escape(runs[place].name) for place in sorted(column.best))
            value = column.written(column.values[min(column.best)] or 0.0)
            title = column.title[0].lower() + column.title[1:]
            question = "of the ranked runs" if column.unlike and column.question == "of all" else column.question
            found.append(f"<li>Best {question}: <b>{names}</b> ({title}: {value})</li>")
    if others := sorted(unlike(runs)):
        names = ", ".join(f"{escape(runs[place].name)} ({_kind(runs[place])})" for place in others)
        ranked = next(run for place, run in enumerate(runs) if place not in others)
        found.append(f"<li>Not ranked, since its loss is not {_kind(ranked)}: {names}</li>")
    return f"<ul>{''.join(found)}</ul>" if found else ""


def _kind(run: LoggedRun) -> str:
    return escape(f"{'validation' if run.val else 'training'} loss {run.loss_name}".strip())


def table(runs: Sequence[LoggedRun], found: Sequence[Column], marks: Sequence[str]) -> str:
    """The table, with a mark of its colour before the name of each run."""
    head = "".join(f"<th>{escape(column.title)}</th>" for column in found)
    rows = []
    for place, (run, mark) in enumerate(zip(runs, marks, strict=True)):
        cells = "".join(_cell(column, place, run) for column in found)
        rows.append(f"<tr><th>{mark}{escape(run.name)}</th>{cells}</tr>")
    return f"<table class=summary><thead><tr><th>Run</th>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table>"


def _cell(column: Column, place: int, run: LoggedRun) -> str:
    value = column.values[place]
    text = "-" if value is None else column.written(value)
    if place in column.spreads:
        rounded = float(f"{column.spreads[place]:.2g}")
        text += f" ± {column.written(rounded)}"
    if column.title == "Sent per rank":
        text += " (estimated)" * run.sent_is_estimated + " (syncs only)" * run.sent_is_partial
    if column.title == "Final loss" and run.val and run.train and run.val.steps[-1] < run.train.steps[-1]:
        text += f" (step {run.val.steps[-1]} of {run.train.steps[-1]})"
    if value is not None and place in column.unlike:
        text += f" ({escape(run.loss_name) if run.val else 'training'})"
    best = " class=best" if place in column.best else ""
    return f'<td{best} data-title="{escape(column.title)}"><span>{text}</span></td>'
