"""A choice as text."""

from __future__ import annotations

import math
from collections.abc import Sequence
from statistics import median

from lightning_dopt_command.units import as_bytes, as_seconds, model_size, number

from . import evidence
from .choice import Choice
from .cost import ADAM_COPIES, Candidate
from .run import Workload

SLOW = 1.3
"""Ratio to the median from which on a rank is called slow."""
LARGE_DEVICE = 80e9
"""Bytes of memory that a rank is compared with if its own are unknown."""
_COLUMNS = {
    "time/step": 9,
    "whole run": 10,
    "sent/step": 10,
    "sent in all": 12,
    "memory": 9,
    "loss against DDP": 17,
    "time to DDP's loss": 19,
}


def report(choice: Choice) -> str:
    """Format the run, the best candidate of each kind, the reason for the choice, its assumptions, and the lines that fix it."""
    kinds: dict[object, Candidate] = {}
    for candidate in sorted((choice.best, *choice.candidates), key=lambda each: each.name in choice.dropped):
        kinds.setdefault(_kind(candidate), candidate)
    rows = sorted(kinds.values(), key=choice.candidates.index)
    head = _row("", *_COLUMNS)
    table = [("-> " if candidate is choice.best else "   ") + _cells(candidate) for candidate in rows]
    table += [f"   {_alone(choice.run)}"] if choice.run.within < choice.run.n else []
    notes = [f"why: {choice.why}", *_advice(choice), *_left_out(choice, rows), *_assumptions(choice)]
    lines = [f"Python   {choice.best.python}", f"YAML     {choice.best.yaml}"]
    return "\n".join([_run(choice.run), "", f"   {head}", *table, "", *notes, "", *lines])


def slow_rank(step_seconds: Sequence[float], best: Candidate) -> str:
    """Say what to do about a rank that is much slower than the others; empty if there is none."""
    slowest, usual = max(step_seconds), median(step_seconds)
    if slowest < SLOW * usual:
        return ""
    rank = step_seconds.index(slowest)
    text = f"rank {rank} takes {as_seconds(slowest)} per step, others {as_seconds(usual)}, and these wait for it"
    if best.method != "diloco" or "within" in best.options:  # others communicate in steps that a slow rank would skip
        return text
    pace = f"pace=dopt.LocalSteps({best.options['sync_every']}, dynamic=True)"
    return f"{text}; with {pace} it skips steps, and a step takes about {as_seconds(usual)}"


def too_large(needed: float, memory: float, trained: float, within: int) -> str:
    """Say what to take if a replica does not fit on a device.

    Args:
        needed: Bytes that a rank needs.
        memory: Bytes that it has.
        trained: Bytes of the trainable weights.
        within: Ranks per node.
    """
    state = ADAM_COPIES * trained
    room = memory - (needed - state)
    devices = next((k for k in range(2, 1025) if state / k <= room), None)
    sharded = f"over at least {devices} devices" if devices else "over the devices"
    node = "of each node" if devices is None or devices <= within else "with fast links between them"
    return (
        f"a rank needs {as_bytes(needed)} of memory, more than {as_bytes(memory)}: take ShardedStrategy {sharded} {node}, with "
        "between=... for slow links; PipelineStrategy if all links are slow; or train fewer weights, as with LoRA"
    )


def _kind(candidate: Candidate) -> object:
    return candidate.method, candidate.options.get("codec"), candidate.options.get("within")


def _run(run: Workload) -> str:
    speed = f"{number(run.link.mbit, 3)} Mbit/s" if run.link.mbit else "unlimited bandwidth"
    steps = f"{run.steps} steps of {as_seconds(run.step_seconds)}"
    steps += f" that vary by {as_seconds(run.jitter_seconds)}" if run.jitter_seconds else ""
    ranks = f"{run.n} ranks" + (f" on {run.n // run.within} nodes" if run.has_sites else "")
    return f"{model_size(run.parameters)}, {ranks}, {steps}, {speed}, {number(run.link.ms, 3)} ms"


def _advice(choice: Choice) -> list[str]:
    run, best = choice.run, choice.best
    lines = []
    least = min(each.memory for each in choice.candidates)
    memory = run.memory or LARGE_DEVICE
    if least > memory:
        verdict = "does not fit" if run.memory else "does not fit on a large GPU"
        lines.append(f"{verdict}: {too_large(least, memory, run.weight_bytes, run.within)}")
    elif best.memory > memory:
        lines.append(f"memory: a rank needs {as_bytes(best.memory)}; give the device's with memory= or --memory")
    fastest = choice.candidates[0]
    if (
        choice.fits
        and fastest.memory > (run.memory or math.inf)
        and fastest.expected_seconds < best.expected_seconds / 1.5
    ):
        lines.append(
            f"memory: {_label(fastest)} would be {best.expected_seconds / fastest.expected_seconds:.2g} times as fast, but needs "
            f"{as_bytes(fastest.memory)}: run it with offload=True, or as ShardedStrategy(between=...) on nodes of several devices"
        )
    more = best.more_steps()[1]
    if best.loss is not None and more >= 1.05:
        lines.append(f"steps: DDP's loss takes about {more:.2g} times as many; nothing adds them to the run")
    if not choice.pays:
        lines.append(
            f"more than one machine does not pay: one with accumulate_grad_batches times {run.n // run.within} has DDP's "
            f"loss after {as_seconds(run.alone_seconds)}"
        )
    if best.mean_bytes and best.mean_seconds > 0.1 * best.total_seconds:
        fewer = "validate and save less often" + ("" if best.method == "lo_fi" else ", or set evaluate='anchor'")
        lines.append(f"means for validations, checkpoints and the end take {as_seconds(best.mean_seconds)}: {fewer}")
    return lines


def _left_out(choice: Choice, rows: list[Candidate]) -> list[str]:
    """One line for each reason. A single candidate is named if it is in the table, or would have been faster than its row."""
    named = {each.name: each for each in choice.candidates}
    shown = {_kind(each): choice.candidates.index(each) for each in rows}
    by_reason: dict[str, dict[object, str]] = {}
    for name, reason in choice.dropped.items():
        each = named.get(name)
        if each is None:
            by_reason.setdefault(reason, {})[name] = name
        elif choice.candidates.index(each) <= shown[_kind(each)]:
            by_reason.setdefault(reason, {}).setdefault(_kind(each), _label(each))
    return [f"left out: {' | '.join(names.values())} ({reason})" for reason, names in by_reason.items()]


def _assumptions(choice: Choice) -> list[str]:
    run, exponent = choice.run, choice.best.exponent
    start = "fine-tuning" if run.pretrained else "training from random weights"
    backward = evidence.BACKWARD * run.step_seconds if run.backward_seconds is None else run.backward_seconds
    activations = f"{as_bytes(run.other_memory)} of other tensors" if run.other_memory else "no activations"
    return [
        f"losses assume: {start} with Adam, similar data on all ranks, and a loss that falls as steps^-a with a from "
        f"{exponent.low:.2g} to {exponent.high:.2g}",
        f"times assume: a steady link, a backward pass of {as_seconds(backward)} in which gradients travel, copies at "
        f"{as_bytes(run.copy_speed)}/s, {run.evaluations() - 1} validations or checkpoints before the end",
        f"memory assumes: {str(run.dtype).removeprefix('torch.')}, Adam, {activations}",
    ]


def _label(candidate: Candidate) -> str:
    options = candidate.options
    label = f"{candidate.method} {options['codec']}" if "codec" in options else candidate.method
    label += f" {options['bits']} bit" if "bits" in options else ""
    label += f", every {options['sync_every']} steps" if "sync_every" in options else ""
    return label + (f", sites of {options['within']}" if "within" in options else "")


def _cells(candidate: Candidate) -> str:
    times = as_seconds(candidate.seconds_per_step), as_seconds(candidate.total_seconds)
    cost = *times, *map(as_bytes, (candidate.bytes_per_step, candidate.total_bytes, candidate.memory))
    loss = candidate.loss
    if loss is None:
        return _row(_label(candidate), *cost, "not measured", "not known")
    low, _, high = candidate.seconds_to_loss()
    percent = "0" if loss.high == 0 else f"{100 * loss.low:+.1f} to {100 * loss.high:.1f} %"
    return _row(_label(candidate), *cost, percent, _span(low, high))


def _alone(run: Workload) -> str:
    """The row of one machine that takes the batches of all."""
    seconds = run.alone_seconds
    memory = as_bytes(run.weight_bytes * ADAM_COPIES + run.other_memory)
    cost = as_seconds(seconds / run.steps), as_seconds(seconds), as_bytes(0), as_bytes(0), memory
    return _row("one machine, batches accumulated", *cost, "0", _span(seconds, seconds))


def _row(label: str, *cells: str) -> str:
    return f"{label:<40}" + "".join(f" {cell:>{width}}" for cell, width in zip(cells, _COLUMNS.values(), strict=True))


def _span(low: float, high: float) -> str:
    """A range of times in one unit, with two digits or without decimals."""
    seconds, unit = next((each for each in ((3600, "h"), (60, "min")) if low >= 2 * each[0]), (1, "s"))
    first, last = (f"{x:.2g}" if x < 10 else f"{x:.0f}" for x in (low / seconds, high / seconds))
    if high > 100 * low:
        return f"{first} {unit} or never"
    return f"{first} {unit}" if first == last else f"{first} to {last} {unit}"
