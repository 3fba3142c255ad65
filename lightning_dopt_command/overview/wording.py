"""An overview in words, which the terminal and the page share."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import partial

from lightning_dopt_command import units
from lightning_dopt_command.overview.facts import Event, Machine, Overview, Point

_bytes = partial(units.as_bytes, digits=3)


def progress(run: Overview) -> str:
    """Return the state, the step and the time left."""
    if run.step is None:
        return "Waiting for the first machine"
    text = f"step {run.step:,}"
    if run.last_step is not None:
        text += f" of {run.last_step:,}"
    if not run.machines and run.has_ended:
        return f"{run.state.capitalize()} at {text}"
    if not run.machines:
        return f"At {text}"
    text = f"{run.state.capitalize()} at {text}, after {units.as_clock(run.seconds)}"
    if run.seconds_left is not None:
        text += f"; {units.as_clock(run.seconds_left)} left"
    return text


def verdict(run: Overview) -> str:
    """Return the sentence that says what the other machines are worth."""
    if not run.machines or run.is_own_copy:
        return ""
    if len(run.machines) == 1:
        return "The run has one machine."
    if run.speedup is None:
        return "There is no comparison with one machine: it needs the samples and the waiting time of two."
    verb = "is" if run.state == "training" else "was"
    text = f"In samples per second, the run {verb} {run.speedup:.1f} times as fast as its fastest machine alone"
    if run.held_back_by:
        return f"{text}; it {verb} held back because {run.held_back_by}."
    return f"{text}, and nothing holds it back much."


def figures(run: Overview) -> dict[str, str]:
    """Return the losses, the rounds and the bytes that are known, by their titles."""
    found = {}
    if train := [point for machine in run.machines for point in machine.train]:
        found["training loss"] = _first_and_last(train)
    if val := [point for machine in run.machines for point in machine.val]:
        found["validation loss"] = _first_and_last(val)
        if _differ_between_machines(run, max(point.step for point in val)):
            found["validation loss"] += " (of one machine only)"
        elif _differ_between_machines(run, min(point.step for point in val)):
            found["validation loss"] += " (the first is of one machine only)"
        if run.val_accuracy is not None:
            found["validation accuracy"] = f"{run.val_accuracy:.4g}"
            if _differ_between_machines(run, max(point.step for point in val)):
                found["validation accuracy"] += " (of one machine only)"
    if run.sync_every is not None:
        found["rounds"] = _counted(run.sync_every, "step")
        if run.bits is not None:
            found["rounds"] += f", {_counted(run.bits, 'bit')}"
    if run.sent_bytes:
        found["sent"] = _bytes(run.sent_bytes)
    if run.ddp_bytes:
        found["DDP would have sent"] = _bytes(run.ddp_bytes)
    return found


def cells(machine: Machine) -> dict[str, str]:
    """Return the row of a machine, by the titles of the columns."""
    return {
        "state": machine.state,
        "device": machine.device,
        "samples/s": _known(machine.samples_per_second, lambda rate: units.number(rate, 3)),
        "share": _known(machine.share, "{:.0%}".format),
        "link": _known(machine.mbit, link_speed),
        "round trip": _known(machine.round_trip_seconds, milliseconds),
        "waiting": _known(machine.waiting, "{:.0%}".format),
        "sent": _known(machine.sent_bytes, _bytes),
        "last heard": f"{units.as_clock(machine.heard_seconds_ago)} ago",
    }


def link_speed(mbit: float) -> str:
    """Format the speed that messages have reached. The link may be faster."""
    return f"{units.number(mbit, 2)}+ Mbit/s"


def milliseconds(seconds: float) -> str:
    """Format a round trip."""
    return f"{units.number(1e3 * seconds, 2)} ms"


def happened(event: Event) -> str:
    """Describe an event."""
    return f"{units.as_clock(event.seconds)}, step {event.step:,}: {event.machine} {event.what}"


def _differ_between_machines(run: Overview, step: int) -> bool:
    """Return whether machines have reported different validation losses for a step, which then are not merged."""
    by_machine = [{point.step: point.loss for point in machine.val} for machine in run.machines]
    losses = [loss for by_step in by_machine if (loss := by_step.get(step)) is not None]
    return bool(losses) and not math.isclose(min(losses), max(losses), rel_tol=1e-3)


def _first_and_last(points: Sequence[Point]) -> str:
    ordered = sorted(points, key=lambda point: (point.step, point.seconds))
    first = ordered[0]
    last = ordered[-1]
    if first.step == last.step:
        return _loss(last)
    return f"{_loss(first)} -> {_loss(last)}"


def _loss(point: Point) -> str:
    if point.loss is None:
        return "not finite"
    return f"{point.loss:.4g}"


def _counted(count: int, noun: str) -> str:
    if count == 1:
        return f"1 {noun}"
    return f"{count} {noun}s"


def _known(value: float | None, written: Callable[[float], str]) -> str:
    if value is None:
        return "-"
    return written(value)
