"""The table of the report: one row per run, and which run is best."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from html import escape

from lightning_dopt._units import BYTES, SECONDS, Unit, fitting, number
from lightning_dopt.report.run import Run, Series


@dataclass(frozen=True)
class Column:
    """A number of each run; the smallest is the best."""

    title: str
    values: list[float | None]
    written: Callable[[float], str] = number
    question: str = ""
    """What the best run is best at, for the sentence above the table."""

    @property
    def best(self) -> set[int]:
        """The places of the smallest value, if there is something to compare."""
        known = [value for value in self.values if value is not None]
        return {place for place, value in enumerate(self.values) if value == min(known)} if len(known) > 1 else set()


def losses(run: Run) -> Series:
    """The loss that runs are compared by."""
    return run.val or run.train


def columns(runs: Sequence[Run]) -> list[Column]:
    """Losses, losses at equal cost, and costs."""
    made = [
        Column("Final loss", [losses(run).last for run in runs]),
        Column("Best loss", [losses(run).least for run in runs], question="of all"),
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
    runs: Sequence[Run], costs: Sequence[Series], units: tuple[Unit, ...], what: str, question: str
) -> Column:
    """The best loss of each run until it had cost as much as the cheapest run did in all."""
    totals = [cost.last for cost in costs if cost.last]
    if len(totals) < 2:
        return Column("", [None] * len(runs))
    least = min(totals)
    reached = [
        Series.of((0, loss) for spent, loss in losses(run).against(cost) if spent <= least).least
        for run, cost in zip(runs, costs, strict=True)
    ]
    return Column(f"Best loss within {_written(units)(least)} {what}", reached, question=question)


def answers(runs: Sequence[Run], table: Sequence[Column]) -> str:
    """Which run was best, in a sentence for each question."""
    found = []
    for column in table:
        if column.question and column.best:
            names = " and ".join(escape(runs[place].name) for place in sorted(column.best))
            found.append(f"<li>Best {column.question}: <b>{names}</b> ({column.title[0].lower()}{column.title[1:]}: "
                         f"{column.written(min(v for v in column.values if v is not None))})</li>")  # fmt: skip
    return f"<ul>{''.join(found)}</ul>" if found else ""


def table(runs: Sequence[Run], found: Sequence[Column], marks: Sequence[str]) -> str:
    """The table, with a mark of its colour before the name of each run."""
    head = "".join(f"<th>{escape(column.title)}</th>" for column in found)
    rows = []
    for place, (run, mark) in enumerate(zip(runs, marks, strict=True)):
        cells = "".join(_cell(column, place, run) for column in found)
        rows.append(f"<tr><th>{mark}{escape(run.name)}</th>{cells}</tr>")
    return f"<table class=summary><thead><tr><th>Run</th>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table>"


def _cell(column: Column, place: int, run: Run) -> str:
    value = column.values[place]
    text = "-" if value is None else column.written(value)
    if column.title == "Sent per rank":
        text += " (estimated)" * run.sent_is_estimated + " (syncs only)" * run.sent_is_partial
    best = " class=best" if place in column.best else ""
    return f'<td{best} data-title="{escape(column.title)}"><span>{text}</span></td>'
