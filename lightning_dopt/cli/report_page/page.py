"""The report as one HTML file that needs nothing else."""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import dataclass
from html import escape
from typing import Any

from lightning_dopt.cli.report_page import charts, machines, summary
from lightning_dopt.cli.report_page.run import LoggedRun
from lightning_dopt.cli.report_page.style import LIVE_SCRIPT, SCRIPT, STYLE
from lightning_dopt.comm import Link
from lightning_dopt.comparison.spread import band
from lightning_dopt_command import overview
from lightning_dopt_command.units import BYTES, SECONDS, STEPS, Unit, fitting

_ABOUT_SEEDS = (
    "Of several seeds, the table has the mean and the standard deviation, and a band the lowest and highest values."
)


@dataclass(frozen=True)
class Verdict:
    """The table of a comparison, with a row for each run. Its notes say what the bytes and seconds of the runs are."""

    metric: str
    columns: Sequence[str]
    rows: Sequence[Sequence[str]]
    notes: Sequence[str]


def page(
    runs: Sequence[LoggedRun],
    link: Link | None = None,
    *,
    glance: overview.Overview | None = None,
    live: bool = False,
    verdict: Verdict | None = None,
) -> str:
    """Write the page.

    Args:
        runs: What to compare.
        link: The link of :attr:`LoggedRun.link_seconds`, to be named.
        glance: The machines of a single run, which come first.
        live: Whether the page asks its server for news of them.
        verdict: Replaces the table of the runs.

    Raises:
        ImportError: bokeh is not installed.
    """
    try:
        from bokeh.embed import json_item
        from bokeh.resources import Resources
    except ImportError as error:
        raise ImportError("needs bokeh: pip install bokeh") from error
    palette = charts.colors(len(runs))
    marks = [f'<i style="background:{color}"></i>' for color in palette]
    sections: list[str] = []
    figures: list[Any] = []
    if verdict is None:
        charted = _sections(runs, palette, link, has_timeline=glance is not None)
    else:
        charted = _compared(runs, palette, verdict.metric)
    for title, note, drawn in charted:
        places = "".join(f"<div id=figure{len(figures) + k}></div>" for k in range(len(drawn)))
        sections.append(f"<h2>{title}</h2>{f'<p>{note}</p>' if note else ''}<div class=charts>{places}</div>")
        figures += drawn
    items = [json_item(figure, f"figure{k}") for k, figure in enumerate(figures)]
    if glance is None:
        name = ", ".join(run.name for run in runs)
        top = f"<h1>{len(runs)} {'method' if verdict else 'run'}{'s' * (len(runs) > 1)}</h1>"
    else:
        name, top = glance.name, _glance(glance)
        items += [json_item(figure, f"timeline{k}") for k, figure in enumerate(machines.figures(glance))]
    report = []
    if runs:
        report.append(_summary(runs, marks) if verdict is None else _verdict(verdict, marks))
        if any(len(run.members) > 1 for run in runs):
            report.append(f"<p>{_ABOUT_SEEDS}</p>")
        report.append(_legend(runs, marks, charts.SHOWN if verdict is None else len(runs)))
        report += [*sections, _traffic(runs, marks), _descriptions(runs, marks)]
    script = SCRIPT + LIVE_SCRIPT if live else SCRIPT
    data = json.dumps(items).replace("</", "<\\/")
    return f"""<!doctype html>
<html lang=en><head><meta charset=utf-8><meta name=viewport content="width=device-width, initial-scale=1">
<title>{escape(name)}</title><style>{STYLE}</style></head><body>
{top}
{"".join(report)}
<script type="application/json" id=figures>{data}</script>
{Resources("inline", components=["bokeh"]).render_js()}
<script>{script}</script></body></html>
"""


def _summary(runs: Sequence[LoggedRun], marks: Sequence[str]) -> str:
    found = summary.columns(runs)
    return summary.answers(runs, found) + summary.table(runs, found, marks)


def _verdict(verdict: Verdict, marks: Sequence[str]) -> str:
    head = "".join(f"<th>{escape(column)}</th>" for column in verdict.columns)
    rows = []
    for (name, *values), mark in zip(verdict.rows, marks, strict=True):
        pairs = zip(verdict.columns[1:], values, strict=True)
        cells = "".join(f'<td data-title="{escape(title)}"><span>{escape(value)}</span></td>' for title, value in pairs)
        rows.append(f"<tr><th>{mark}{escape(name)}</th>{cells}</tr>")
    notes = "".join(f"<li>{escape(note)}</li>" for note in verdict.notes)
    return f"<table class=summary><thead><tr>{head}</tr></thead><tbody>{''.join(rows)}</tbody></table><ul>{notes}</ul>"


def _compared(runs: Sequence[LoggedRun], palette: Sequence[str], metric: str) -> list[tuple[str, str, list[Any]]]:
    """The one section of a comparison, in which all methods are shown from the start."""
    figures = []
    for name, units, along in (("steps", STEPS, "steps"), ("bytes", BYTES, "sent"), ("time", SECONDS, "seconds")):
        figures += _curves(f"{metric} against {name}", runs, "val", along, units, palette)
    for figure in figures:
        for renderer in figure.renderers:
            renderer.visible = True
    return [("Validation", "", figures)]


def _glance(run: overview.Overview) -> str:
    parts = machines.parts(run)
    return f"""<p id=problem role=alert></p>
<div id=glance data-ended={json.dumps(run.has_ended)}>{parts["glance"]}</div>
<div class=charts><div id=timeline0></div><div id=timeline1></div></div>
<ul id=events>{parts["events"]}</ul>"""


def _sections(
    runs: Sequence[LoggedRun], palette: Sequence[str], link: Link | None, has_timeline: bool
) -> list[tuple[str, str, list[Any]]]:
    """Heading, remark and charts of each section that has something to show."""
    speed = "" if link is None else f"{link.mbit:g} Mbit/s and {link.ms:g} ms" if link.mbit else f"{link.ms:g} ms"
    axes: list[tuple[str, str, tuple[Unit, ...], str]] = [("Loss against steps", "", STEPS, "steps")]
    if not has_timeline:  # for one run with its own charts, these would show the same curves again
        axes += [
            ("Loss against bytes", "All that a rank has sent, without headers.", BYTES, "sent"),
            ("Loss against time", "As measured.", SECONDS, "seconds"),
        ]
    axes += [
        (
            f"Loss against time over {speed}",
            "Estimated: measured time without waiting, then each message as if nothing else happened meanwhile.",
            SECONDS,
            "link_seconds",
        ),
    ]
    found = [(title, note, _losses(runs, units, along, palette)) for title, note, units, along in axes]
    found.append(("Between ranks", "", _between_ranks(runs, palette)))
    return [section for section in found if section[2]]


def _between_ranks(runs: Sequence[LoggedRun], palette: Sequence[str]) -> list[Any]:
    """Charts of the distance between replicas and of the waiting and the bytes of each rank, as far as they were logged."""
    waited = {k: run.waited for k, run in enumerate(runs) if run.waited}
    sent = {k: run.sent_by_rank for k, run in enumerate(runs) if run.sent_by_rank}
    made = _curves("distance of replicas from their mean", runs, "distance", None, STEPS, palette)
    for title, units, values in (("time spent waiting for messages", SECONDS, waited), ("sent in all", BYTES, sent)):
        if values:
            unit = fitting(units, max(max(each.values()) for each in values.values()))
            scaled = {k: {rank: value / unit.size for rank, value in each.items()} for k, each in values.items()}
            made.append(charts.bars(title, unit.name, scaled, palette))
    return made


def _losses(runs: Sequence[LoggedRun], units: tuple[Unit, ...], along: str, palette: Sequence[str]) -> list[Any]:
    """Charts of both losses, as far as they were logged."""
    validation = _curves("validation", runs, "val", along, units, palette)
    return validation + _curves("training", runs, "train", along, units, palette)


def _curves(
    title: str,
    runs: Sequence[LoggedRun],
    series: str,
    along: str | None,
    units: tuple[Unit, ...],
    palette: Sequence[str],
) -> list[Any]:
    """A chart of one attribute of the runs against another, or against its own steps; none if no run has both."""

    def points(run: LoggedRun) -> charts.Points:
        values = getattr(run, series)
        return list(values) if along is None else values.against(getattr(run, along))

    bands = {k: band([points(member) for member in run.members]) for k, run in enumerate(runs)}
    lines = {k: list(zip(each.x, each.mean, strict=True)) for k, each in bands.items() if each.x}
    if not lines:
        return []
    return [charts.curves(title, units, lines, palette, bands={k: bands[k] for k in lines if runs[k].seeds})]


def _legend(runs: Sequence[LoggedRun], marks: Sequence[str], shown: int) -> str:
    """Switches that show and hide a run in all charts."""
    if len(runs) == 1:
        return ""
    switches = [
        f"<label><input type=checkbox value={k}{' checked' * (k < shown)}>{mark}{escape(run.name)}</label>"
        for k, (run, mark) in enumerate(zip(runs, marks, strict=True))
    ]
    return f"<div id=legend>{''.join(switches)}</div>"


def _traffic(runs: Sequence[LoggedRun], marks: Sequence[str]) -> str:
    """A matrix of bytes for each run that has logged them."""
    matrices = [
        f"<h3>{mark}{escape(run.name)}</h3>{_matrix(run)}" for run, mark in zip(runs, marks, strict=True) if run.traffic
    ]
    note = "<p>Payload from each rank (row) to each neighbor (column) since the process started.</p>"
    return f"<h2>Traffic per link</h2>{note}{''.join(matrices)}" if matrices else ""


def _matrix(run: LoggedRun) -> str:
    ranks, most = sorted({rank for link in run.traffic for rank in link}), max(run.traffic.values())
    unit = fitting(BYTES, most)
    rows = []
    for sender in ranks:
        cells = []
        for receiver in ranks:
            nbytes = run.traffic.get((sender, receiver), 0.0)
            shade = f"background:rgba(31,119,180,{0.6 * nbytes / (most or 1):.2f})"
            cells.append(f'<td style="{shade}">{unit.written(nbytes) if nbytes else ""}</td>')
        rows.append(f"<tr><th>{sender}</th>{''.join(cells)}</tr>")
    head = "".join(f"<th>{rank}</th>" for rank in ranks)
    return f"<div class=wide><table class=matrix><tr><th></th>{head}</tr>{''.join(rows)}</table></div>"


def _descriptions(runs: Sequence[LoggedRun], marks: Sequence[str]) -> str:
    """The strategy of each run, and what is estimated or missing."""
    parts = []
    for run, mark in zip(runs, marks, strict=True):
        lines = [run.strategy or "Strategy unknown: no config.yaml next to the metrics.", *run.notes]
        parts.append(f"<h3>{mark}{escape(run.name)}</h3>{''.join(f'<p>{escape(line)}</p>' for line in lines)}")
    return f"<h2>What was run</h2>{''.join(parts)}"
