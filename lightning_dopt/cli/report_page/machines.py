"""The top of the page of one run: its progress, its machines, and their losses over time. ``dopt watch`` keeps it current."""

from __future__ import annotations

from collections.abc import Sequence
from html import escape
from typing import Any

from lightning_dopt.cli.report_page import charts
from lightning_dopt.cli.report_page.run import LoggedRun, Series
from lightning_dopt.errors import RefusalError
from lightning_dopt_command import overview
from lightning_dopt_command.overview.facts import Event

_CURVES = {"train": "training loss", "val": "validation loss"}
_CLOSE = 0.05
"""The part of a chart's width within which events share a label."""
_GOOD, _BAD = "#2a9d5c", "#d9534f"
_COLORS = {
    **dict.fromkeys(("training", "joined", "returned", "was connected again"), _GOOD),
    **dict.fromkeys(("silent", "hung", "cut off", "went silent", "was cut off", "stopped"), _BAD),
}
"""Of states and events; the others are grey."""


def parts(run: overview.Overview) -> dict[str, str]:
    """Return the HTML above and below the charts, by the id of its element. Every text of the run is escaped."""
    wording = overview.wording
    bar = ""
    if run.step is not None and run.last_step:
        bar = f"<progress value={run.step:d} max={run.last_step:d}></progress>"
    figures = "".join(
        f"<div><dt>{title}</dt><dd>{escape(text.replace('->', '→'))}</dd></div>"
        for title, text in wording.figures(run).items()
    )
    notes = "".join(f"<p>{escape(note)}</p>" for note in run.notes)
    events = [
        f'<li><b style="color:{_color(event.what)}">{number}</b> {escape(wording.happened(event))}</li>'
        for number, event in enumerate(run.events, 1)
    ]
    return {
        "glance": f"<h1>{escape(run.name)}</h1><p>{escape(wording.progress(run))}</p>{bar}"
        f"<p class=verdict>{escape(wording.verdict(run))}</p>{notes}<dl>{figures}</dl>{_table(run)}",
        "events": "".join(events),
    }


def _table(run: overview.Overview) -> str:
    if not run.machines:
        return ""
    rows = []
    for machine, color in zip(run.machines, charts.colors(len(run.machines)), strict=True):
        cells = []
        for title, text in overview.wording.cells(machine).items():
            style = f' style="color:{_color(text)}"' if title == "state" else ""
            cells.append(f'<td data-title="{title}"><span{style}>{escape(text)}</span></td>')
        rows.append(f'<tr><th><i style="background:{color}"></i>{escape(machine.name)}</th>{"".join(cells)}</tr>')
    head = "".join(f"<th>{title}</th>" for title in ("machine", *overview.wording.cells(run.machines[0])))
    table = f"<table class=summary><thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table>"
    return f"<div class=wide>{table}</div>"


def _color(what: str) -> str:
    return _COLORS.get(what, charts.GREY)


def columns(run: overview.Overview) -> dict[str, dict[str, list[Any]]]:
    """Return the data of the charts, by the name of each source. They hold no text of the run."""
    found = {"events": _by_column(("x", "color", "text", "height"), _marks(run))}
    for curve in _CURVES:
        lines, dots = [], []
        for machine, color in zip(run.machines, charts.colors(len(run.machines)), strict=True):
            returns = [each.seconds for each in run.events if (each.machine, each.what) == (machine.name, "returned")]
            starts: dict[int, list[tuple[float, float]]] = {}  # no line bridges the time that a machine was away
            for point in getattr(machine, curve):
                if point.loss is not None:
                    start = sum(point.seconds >= seconds for seconds in returns)
                    starts.setdefault(start, []).append((point.seconds / 60, point.loss))
            for points in starts.values():
                lines.append(([x for x, _ in points], [y for _, y in points], color))
                dots += [(x, y, color) for x, y in points]
        found[f"{curve} lines"] = _by_column(("xs", "ys", "color"), lines)
        found[f"{curve} dots"] = _by_column(("x", "y", "color"), dots)
    return found


def _marks(run: overview.Overview) -> list[tuple[float, str, str, int]]:
    """Return a mark for each event. Events that are close together share one label, such as "3-5"."""
    clusters: list[list[tuple[int, Event]]] = []
    until = -1.0
    for number, event in enumerate(run.events, 1):
        if event.seconds > until:
            clusters.append([])
            until = event.seconds + _CLOSE * run.seconds
        clusters[-1].append((number, event))
    marks = []
    for place, cluster in enumerate(clusters):
        label = str(cluster[0][0])
        if len(cluster) > 1:
            label += f"-{cluster[-1][0]}"
        for _, event in cluster:
            marks.append((event.seconds / 60, _color(event.what), label, 4 + 14 * (place % 3)))
            label = ""
    return marks


def _by_column(names: Sequence[str], rows: Sequence[Sequence[Any]]) -> dict[str, list[Any]]:
    return {name: [row[place] for row in rows] for place, name in enumerate(names)}


def figures(run: overview.Overview) -> list[Any]:
    """Return the charts of both losses."""
    data = columns(run)
    return [charts.timeline(title, data, f"{curve} lines", f"{curve} dots") for curve, title in _CURVES.items()]


def as_run(run: overview.Overview) -> LoggedRun:
    """Return a hosted run as the report compares it: by the machine that has trained most.

    Raises:
        ValueError: no machine has reported a loss.
    """
    machines = [machine for machine in run.machines if machine.train or machine.val]
    if not machines:
        raise RefusalError(f"{run.name}: no machine has reported a loss; pass the folder with a machine's logs")
    machine = max(machines, key=lambda machine: machine.share or 0.0)
    points = [*machine.val, *machine.train]
    return LoggedRun(
        name=run.name,
        strategy=f"Machines that share a store: {', '.join(each.name for each in run.machines)}.",
        train=_losses(machine.train),
        val=_losses(machine.val),
        sent=Series.of((point.step, point.sent_bytes) for point in points),
        seconds=Series.of((point.step, point.seconds) for point in points),
        notes=(f"The table of runs and the charts below it show {machine.name}, which has trained most.",),
    )


def _losses(points: Sequence[Any]) -> Series:
    return Series.of((point.step, float("nan") if point.loss is None else point.loss) for point in points)
