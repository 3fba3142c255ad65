"""Estimate whether a run of ``slow_link`` reaches a loss sooner than its fastest machine would alone.

The constants are fitted to one small GPT on two machines, in the manual's measurements of long rounds.
For more machines they are an extrapolation.
"""

from __future__ import annotations

_MACHINES_EXPONENT = 0.6
"""Two equal machines are about 1.5 times as fast as one."""
_FREE_STEPS = 32
"""Rounds up to this length cost little."""
_LENGTH_EXPONENT = 0.5
_MARGIN = 0.95
"""Estimates above this are too near to 1 for a warning."""


def progress(steps: int) -> float:
    """Estimate the progress of a step in rounds of so many steps, as a share of that in short rounds."""
    return float(min(1.0, _FREE_STEPS / steps) ** _LENGTH_EXPONENT)


def speedup(machines: float, steps: int) -> float:
    """Estimate the speed of a run with rounds of so many steps. ``machines`` is the work of all, in units of the fastest."""
    return float(machines**_MACHINES_EXPONENT * progress(steps))


def warning(machines: float, steps: int) -> str | None:
    """Return a line for a run that is likely to be slower than its fastest machine alone."""
    if machines <= 1.0 or speedup(machines, steps) >= _MARGIN:
        return None
    return (
        f"with rounds of {steps} steps, this run probably learns more slowly than its fastest machine would alone; "
        "train fewer weights (LoRA), use a faster link, or train on that machine if it can have all the data"
    )
