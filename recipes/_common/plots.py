"""Plots of recipes and benchmarks: one colour for each method, and logarithmic axes with plain numbers."""

from __future__ import annotations

import re
from typing import Any

COLORS = {
    "ddp": "#c1442e",
    "every step": "#c1442e",
    "centralized": "#c1442e",
    "streaming": "#1b6ca8",
    "diloco": "#d9902f",
    "local": "#5b8c3a",
    "eager": "#7d5ba6",
    "none": "#777777",
    "direct": "#d9902f",
    "aqsgd": "#5b8c3a",
    "fc": "#c1442e",
    "fu": "#1b6ca8",
}
"""The colour of a method, found by the beginning of its name."""
OTHERS = ("#2a9d8f", "#b5548c", "#8c6d31", "#3f51b5", "#6b705c", "#00796b")


def color_of(name: str) -> str:
    """The same colour for a method in every image; other names share a few colours."""
    short = re.sub(r"[^a-z ]", "", name.lower()).removeprefix("ours ").strip()
    known = next((color for start, color in COLORS.items() if short.startswith(start)), None)
    return known or OTHERS[sum(map(ord, short)) % len(OTHERS)]


def log_scale(axes: Any, which: str = "x") -> None:
    """Make an axis logarithmic, with 1, 2, 5, 10, 20, ... as numbers that can be read aloud.

    Args:
        axes: Axes of matplotlib.
        which: ``"x"`` or ``"y"``.
    """
    from matplotlib.ticker import FuncFormatter, LogLocator

    getattr(axes, f"set_{which}scale")("log")
    axis, plain = getattr(axes, f"{which}axis"), FuncFormatter(lambda value, _: f"{value:,.10g}")
    axis.set_major_locator(LogLocator(subs=(1, 2, 5), numticks=12))
    axis.set_major_formatter(plain)
    axis.set_minor_locator(LogLocator(subs=(3, 4, 6, 7, 8, 9), numticks=12))
    axis.set_minor_formatter(FuncFormatter(lambda value, _: ""))
