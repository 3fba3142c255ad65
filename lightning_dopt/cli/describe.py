"""``dopt describe``: the options of a method, its plan, and what it costs in bytes and memory."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping, Sequence

import docstring_parser

from lightning_dopt import plans
from lightning_dopt._utils.docstrings import plain
from lightning_dopt.cli import listing
from lightning_dopt.cli.large_runs import LEFT_OUT, QUICK, events, formula_instead
from lightning_dopt.cli.methods import Request, method_parser, request
from lightning_dopt.comm import Link
from lightning_dopt.engine.forecast import Forecast, forecast
from lightning_dopt.engine.forecast.closed_form import on_rung
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.ladder import RUNGS
from lightning_dopt_command.units import as_bytes, model_size


def describe(arguments: Sequence[str]) -> str:
    """``dopt describe``."""
    name, parser = method_parser("describe", arguments)
    parser.add_argument("--mbit", type=float, default=0.0, help="choose the transport for this bandwidth in Mbit/s")
    parser.add_argument(
        "--ms", type=float, default=0.0, help="choose the transport for this one-way latency in milliseconds"
    )
    return description(request(name, parser, arguments[1:]))


def description(asked: Request) -> str:
    """Describe a method: its options, its plan and the cost of the plan."""
    plan, shapes, n, steps = asked.plan, asked.model.shapes, asked.given.n, asked.given.steps
    link = Link(asked.given.mbit, asked.given.ms)
    formula = formula_instead(asked, link)
    adapts = plan.fit_link and n > 1
    running = on_rung(plan, RUNGS[0]) if adapts else plan
    cost = None
    if formula is None or events(plan, n, shapes, 1, False) <= QUICK:  # one step shows memory and transports
        cost = forecast(plan, n, shapes, steps if formula is None else 1, link, buffers=asked.model.buffers)
    method = listing.methods()[asked.name]
    lines = [f"{asked.name}: {method.title}", method.papers]
    lines += ["", *_options(plans.published()[asked.name], asked.options)]
    if adapts:
        lines += ["", "A run begins with these syncs. Their schedule, delay and codec then follow the link."]
    for label, sync in zip(running.labels(), running, strict=True):
        lines += ["", f"sync '{label}'", *_fields(sync)]
        lines += _ways(cost.transports.get(label, {}), cost.reasons.get(label, "")) if cost else []
    if plan.corrections:
        lines += ["", "corrections", *(f"  {c!r}" for c in plan.corrections)]
    lines += ["", f"{model_size(shapes)}, {n} ranks, {steps} steps: payload sent by the busiest rank"]
    if formula is not None:
        each, whole = as_bytes(formula.bytes_per_step), as_bytes(steps * formula.bytes_per_step)
        lines += [f"  {each} per step, {whole} in the whole run", f"  {LEFT_OUT}"]
    elif cost is not None:
        lines += _traffic(cost)
    return "\n".join(lines if cost is None else [*lines, "", *_memory(cost)])


def _options(function: Callable[..., Plan], arguments: Mapping[str, object]) -> list[str]:
    cost = {p.arg_name: p.description or "" for p in docstring_parser.parse(inspect.getdoc(function) or "").params}
    signature = {name: p for name, p in inspect.signature(function).parameters.items() if p.kind is not p.VAR_KEYWORD}
    if not signature:
        return ["no options"]
    lines = [f"  {'option':<16} {'value':<24} {'default':<10} meaning"]
    for name, parameter in signature.items():
        meaning = plain(cost.get(name, ""))
        lines.append(f"  {name:<16} {arguments[name]!r:<24} {parameter.default!r:<10} {meaning}")
    return lines


def _fields(sync: Sync) -> list[str]:
    return [f"  {name:<10}{value!r}" for name, value in sync.arguments().items()]


def _ways(ways: Mapping[str, int], reason: str) -> list[str]:
    """The transport in use, the bytes of the alternatives, and the reason for the choice."""
    each = [f"{way} {as_bytes(nbytes)}" for way, nbytes in ways.items()]
    other = f" (instead of {', '.join(each[1:])})" if each[1:] else ""
    return [f"  sent by   {each[0]} per exchange{other}: {reason}"] if each else []


def _traffic(cost: Forecast) -> list[str]:
    lines = [f"  {'sync':<20}{'rounds':>8}{'per round':>14}{'per step':>14}"]
    for label, rounds in cost.rounds.items():
        total = cost.sync_bytes(label)
        lines.append(
            f"  {label:<20}{rounds:>8}{as_bytes(total / rounds if rounds else 0):>14}{as_bytes(total / cost.steps):>14}"
        )
    lines.append(f"  {'all':<20}{'':>8}{'':>14}{as_bytes(cost.bytes_per_step):>14}")
    lines.append(f"  at most {as_bytes(cost.peak_step_bytes)} in one step")
    lines.append(
        f"  {as_bytes(cost.total_bytes)} in the whole run, of which {as_bytes(cost.mean_bytes)} average the final model"
    )
    for label, every in cost.replanned.items():
        lines.append(f"  {label}: initial bytes, which are chosen again every {every} rounds")
    return lines


def _memory(cost: Forecast) -> list[str]:
    head = "memory per rank beyond model, gradients and inner optimizer"
    if not cost.memory:
        return [f"{head}: none"]
    rows = [f"  {purpose:<20}{as_bytes(nbytes):>10}" for purpose, nbytes in cost.memory.items()]
    return [f"{head}: {as_bytes(sum(cost.memory.values()))}", *rows]
