"""The place of a machine in the calendar of its run, and the lines that tell the user about it."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Any, Protocol

from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.sites.data_sets import UNCOMPARED
from lightning_dopt.strategies.base.loop import Loop
from lightning_dopt_command.store.calendar import Calendar, LoopReport


class SiteLoop(Loop, Protocol):
    """A loop that takes part in the calendar of a hosted run."""

    def progress(self) -> LoopReport | None:
        """Return the loop's report; ``None`` if it cannot follow the run's end. Its ``rate`` is for a step of its own."""

    def follow(self, calendar: Calendar) -> None:
        """Take the run's calendar, after a sync and before the steps that this skips."""

    def state_dict(self) -> dict[str, Any]:
        """Return the loop's place in the calendar, for a checkpoint."""


@dataclass
class LengthNotice:
    """Says what an epoch is and how many steps the run has: at the start, for other machines or data, and once that is known."""

    _said: tuple[int, bool, bool] | None = None

    def update(self, calendar: Calendar, own: LoopReport) -> None:
        """Print a line if there is news."""
        if calendar.ended:
            return
        if self._said is None and calendar.script.limits not in ("", own.limits):
            rank_zero_warn(
                f"This machine trains with {own.limits}, but the run ends with {calendar.script.limits}, so their schedules "
                "may differ; give all machines the same limits"
            )
        news = len(calendar.readers), len(calendar.read) > 1, math.isinf(calendar.last_step())
        if news != self._said:
            self._said = news
            machines = sum(reader.is_present for reader in calendar.readers.values())
            rank_zero_info(f"{_epoch_in_words(calendar, machines)}{_length_in_words(calendar)}")


def _epoch_in_words(calendar: Calendar, machines: int) -> str:
    ends_in_first_epoch = 0 < calendar.forecast.rate * calendar.last_step() < 0.99
    if not calendar.read or ends_in_first_epoch:
        return ""
    if len(calendar.read) > 1 and any(name.startswith(UNCOMPARED) for name in calendar.read):
        readers = f"{len(calendar.read)} data sets that the run could not compare or divide (see --same_data)"
    elif len(calendar.read) > 1:
        readers = f"{len(calendar.read)} different data sets, of which those that end sooner are repeated"
    elif machines > 1:
        readers = f"{machines} machines with the same data"
    else:
        readers = "one machine so far"
    steps = "an unknown number of"
    if calendar.forecast.rate:
        steps = f"{round(1 / calendar.forecast.rate):,}"
    return f"An epoch is one pass of all machines together over their data: {steps} steps with {readers}. "


def _length_in_words(calendar: Calendar) -> str:
    last_step = calendar.last_step()
    limits = calendar.script.limits
    if math.isinf(last_step):
        return f"The run's last step is not known yet ({limits})."
    if last_step == calendar.script.max_steps:
        return f"The run has {last_step:,.0f} steps."
    return f"The run has {last_step:,.0f} steps ({limits})."
