"""``--store host`` of ``dopt simulate``: the rounds and the speed of machines that join a host."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from lightning_dopt.engine.forecast import Shapes
from lightning_dopt.plan import Plan
from lightning_dopt.sites import traffic
from lightning_dopt.sites.traffic import Lines, RunForecast
from lightning_dopt.sync.ladder import FRAGMENTS
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.units import as_bytes, as_seconds, model_size

TRIPS = 4
"""Round trips between the send of a change and its result, besides the transfers."""
_CAVEAT = "speed-up: at the loss of one machine, by a curve that was fitted to small models"


class HostedForecast:
    """Forecasts for the options of a command. The host trains too.

    Args:
        shapes: Of the trained weights.
        given: The options.
    """

    def __init__(self, shapes: Shapes, given: Any) -> None:
        if not given.step_seconds:
            raise BadInputError("--step_seconds=0 with --store host: must be above 0")
        self._shapes = shapes
        self._given = given
        self._weights = sum(math.prod(shape) for shape in shapes.values())
        up, down = _rate(given.mbit), _rate(given.down_mbit or given.mbit)
        self._lines = Lines(up, down, store_up=_rate(given.host_mbit), latency=TRIPS * 2e-3 * (given.ms or 0.0))

    def simulate(self, plan: Plan) -> str:
        """Describe the run of ``-n`` machines."""
        if not plan.fit_link or plan.pools:
            raise BadInputError(
                "--store host: forecasts `slow_link` with its default rounds; for others, use --store folder"
            )
        machines, steps = self._given.n, self._given.steps
        run = self._of(machines)
        quarters = steps / run.rung.interval
        rows = {
            "steps in a round": str(FRAGMENTS * run.rung.interval),
            "bits of a change": str(run.rung.bits),
            "averaging": "one mean" if run.quarter.means else "all read all",
            "time": as_seconds(steps * run.step_seconds),
            "  of it waiting": as_seconds(steps * (run.step_seconds - self._given.step_seconds)),
            "upload per machine": as_bytes(quarters * run.quarter.up),
            "download per machine": as_bytes(quarters * run.quarter.down),
            "sent by the host": as_bytes((machines - 1) * quarters * run.quarter.down),
            "speed-up": f"{run.speedup:.1f}",
        }
        table = [f"{name:<22}{value:>16}" for name, value in rows.items()]
        return "\n".join([self._head(f"{machines} machines, {steps} steps"), "", *table, "", *self._advice()])

    def _of(self, machines: int, lines: Lines | None = None) -> RunForecast:
        return traffic.forecast(lines or self._lines, machines, self._weights, self._given.step_seconds)

    def _advice(self) -> list[str]:
        machines, most = self._given.n, traffic.capacity(self._lines, self._weights, self._given.step_seconds)
        amount = f"{most} or more" if most == traffic.MOST else str(most)
        advice = f"these lines are fastest with {amount} machines"
        if self._of(most).speedup < 1:
            advice = "on these lines, one machine is faster than any number of them; train fewer weights (LoRA)"
        at_bucket = self._of(machines, replace(self._lines, store_up=math.inf, store_trains=False)).speedup
        if at_bucket > self._of(machines).speedup:
            advice += f"; at a bucket, {machines} machines would be {at_bucket:.1f} times as fast as one"
        return [advice, _CAVEAT]

    def _head(self, run: str) -> str:
        given = self._given
        link = f"{given.mbit:g} Mbit/s up, {given.down_mbit or given.mbit:g} down" if given.mbit else "unlimited upload"
        host = f"{given.host_mbit:g} Mbit/s" if given.host_mbit else "without limit"
        return f"{model_size(self._shapes)}, {run} of {as_seconds(given.step_seconds)}, {link}; the host sends {host}"


def _rate(mbit: float | None) -> float:
    return mbit * 125_000 if mbit else math.inf
