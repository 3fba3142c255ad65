"""The charts of the report, as Bokeh draws them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from math import isfinite
from typing import Any

from lightning_dopt.comparison.spread import Band
from lightning_dopt_command.units import Unit, fitting

SHOWN = 5
"""Runs in the charts before the reader chooses others."""
POINTS = 1000
"""Points of a curve; of more only every second, third and so on is drawn."""
GREY = "#808080"
"""Readable on white and on black."""
DASHES = ("solid", "dashed", "dotted")
"""Runs with equal losses, such as DDP and compressed DDP, would hide each other if all lines were solid."""

Points = Sequence[tuple[float, float]]


def colors(count: int) -> list[str]:
    """One color per run; they repeat after 20."""
    from bokeh.palettes import Category20

    strong_first = [*Category20[20][::2], *Category20[20][1::2]]
    return [strong_first[k % 20] for k in range(count)]


def curves(
    title: str,
    units: tuple[Unit, ...],
    lines: Mapping[int, Points],
    palette: Sequence[str],
    *,
    bands: Mapping[int, Band] | None = None,
) -> Any:
    """Lines by the number of their run, over one axis in the unit that fits.

    Horizontal values that differ by more than ten times between the ends of the runs get a logarithmic axis.
    """
    ends = [points[-1][0] for points in lines.values() if points[-1][0] > 0]
    unit = fitting(units, max(ends, default=0.0))
    logarithmic = bool(ends) and max(ends) > 10 * min(ends)
    figure = _figure(title, unit.name, x_axis_type="log" if logarithmic else "linear")
    for run, points in lines.items():
        drawn = [(x / unit.size, y) for x, y in thinned(points) if x > 0 or not logarithmic]
        x, y = [x for x, _ in drawn], [y for _, y in drawn]
        _tag(figure.line(x, y, color=palette[run], line_width=2, line_dash=DASHES[run % len(DASHES)]), run)
        if len(drawn) <= 50:
            _tag(figure.scatter(x, y, color=palette[run], size=5), run)
    figure.hover.renderers = list(figure.renderers)  # a band has no single value to show
    for run, band in (bands or {}).items():
        edge = [
            *thinned(list(zip(band.x, band.low, strict=True))),
            *thinned(list(zip(band.x, band.high, strict=True)))[::-1],
        ]
        drawn = [(x / unit.size, y) for x, y in edge if (x > 0 or not logarithmic) and isfinite(y)]
        x, y = [x for x, _ in drawn], [y for _, y in drawn]
        _tag(figure.patch(x, y, fill_color=palette[run], fill_alpha=0.18, line_color=None), run)
    return figure


def bars(title: str, unit: str, values: Mapping[int, Mapping[int, float]], palette: Sequence[str]) -> Any:
    """One bar for each rank of each run, those of one rank side by side."""
    figure, width = _figure(title, "rank"), 0.8 / len(values)
    figure.yaxis.axis_label = unit
    figure.y_range.start = 0
    figure.xaxis.ticker = sorted({rank for of_run in values.values() for rank in of_run})
    for place, (run, of_run) in enumerate(values.items()):
        x = [rank + (place + 0.5) * width - 0.4 for rank in of_run]
        _tag(figure.vbar(x=x, top=list(of_run.values()), width=0.9 * width, color=palette[run]), run)
    return figure


def timeline(title: str, data: Mapping[str, Any], lines: str, dots: str) -> Any:
    """Curves over minutes, with a numbered mark for each event. The sources keep their names, so that a script can refill them."""
    from bokeh.models import ColumnDataSource, HoverTool, LabelSet

    sources = {name: ColumnDataSource(data[name], name=name) for name in ("events", lines, dots)}
    figure = _figure(title, "minutes")
    figure.y_range.range_padding = 0.45  # room for the numbers
    figure.vspan(x="x", line_color="color", line_dash="dashed", line_alpha=0.7, source=sources["events"])
    figure.multi_line("xs", "ys", color="color", line_width=2, source=sources[lines])
    points = figure.scatter("x", "y", color="color", size=4, source=sources[dots])
    figure.select_one(HoverTool).renderers = [points]
    numbers = LabelSet(x="x", y="height", y_units="screen", text="text", text_color="color", source=sources["events"])
    numbers.update(x_offset=3, text_font_size="12px", text_font_style="bold")
    figure.add_layout(numbers)
    return figure


def thinned(points: Points) -> Points:
    """At most about :data:`POINTS` of them, with the last."""
    every = -(-len(points) // POINTS)
    return points[::-1][::every][::-1] if every else points


def _tag(renderer: Any, run: int) -> None:
    """Let the page's legend find it."""
    renderer.tags = [run]
    renderer.visible = run < SHOWN


def _figure(title: str, x_label: str, **options: Any) -> Any:
    """An empty chart. It has no background, which suits light and dark pages, and no active drag tool, so that a finger scrolls."""
    from bokeh.models import BasicTickFormatter, DataRange1d, HoverTool
    from bokeh.plotting import figure

    made = figure(
        title=title,
        x_axis_label=x_label,
        height=300,
        sizing_mode="stretch_width",
        tools="box_zoom,reset",
        active_drag=None,
        x_range=DataRange1d(only_visible=True),
        y_range=DataRange1d(only_visible=True),
        background_fill_alpha=0,
        border_fill_alpha=0,
        outline_line_color=None,
        **options,
    )
    made.add_tools(HoverTool(tooltips=[(x_label, "@x{0,0.[000]}"), ("", "@y{0,0.[0000]}")]))
    made.toolbar.logo = None
    made.toolbar.autohide = True
    made.title.text_color = GREY
    for axis in made.axis:
        axis.formatter = BasicTickFormatter(use_scientific=False)
        axis.axis_label_text_color = axis.major_label_text_color = GREY
        axis.axis_label_text_font_style = "normal"
        axis.axis_line_color = axis.major_tick_line_color = axis.minor_tick_line_color = GREY
    made.grid.grid_line_color, made.grid.grid_line_alpha = GREY, 0.25
    return made
