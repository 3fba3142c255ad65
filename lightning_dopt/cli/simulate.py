"""``dopt simulate``: compare the bytes and time of a method to an all-reduce in every step."""

from __future__ import annotations

import inspect
import math
import random
from collections.abc import Sequence
from dataclasses import replace
from statistics import NormalDist
from typing import cast

import torch

from lightning_dopt import plans
from lightning_dopt.cli import names
from lightning_dopt.cli.adapters import adapters, add_adapters
from lightning_dopt.cli.large_runs import LEFT_OUT, formula_instead
from lightning_dopt.cli.methods import Request, method_parser, request
from lightning_dopt.cli.named_model import add_named_model, named_model, needs, wants_needs
from lightning_dopt.cli.parsers import OneLine, count
from lightning_dopt.cli.speed import add_times, set_step_seconds, speeds
from lightning_dopt.cli.store import add_store, simulate_store
from lightning_dopt.comm import Link
from lightning_dopt.engine.forecast import Forecast, forecast
from lightning_dopt.engine.forecast.closed_form import ClosedForm, closed_form
from lightning_dopt.engine.forecast.means import site_size
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.strategies.base.machines import Machines
from lightning_dopt.strategies.base.replicas import Replicas
from lightning_dopt.strategies.base.settle import Facts, settle
from lightning_dopt.sync.what import Gradients
from lightning_dopt_command.errors import BadInputError
from lightning_dopt_command.units import as_bytes, as_seconds, model_size


def simulate(arguments: Sequence[str]) -> str:
    """``dopt simulate``."""
    name, parser = method_parser("simulate", arguments)
    _add_options(parser)
    _add_machines(parser, name)
    add_times(parser)
    add_store(parser)
    add_adapters(parser)
    add_named_model(parser)
    asked = request(name, parser, arguments[1:])
    given = asked.given
    set_step_seconds(given, names.options(arguments))
    model, memory = named_model(asked.model, given), list[str]()
    if given.model_name is None or not given.lora:
        model, memory = adapters(model, given)
    if memory and given.memory is not None:
        raise BadInputError("--memory with --lora: needs --model_name instead of --parameters")
    asked = replace(asked, model=model)
    if not given.store:
        asked = replace(asked, plan=_on_machines(asked, arguments))
    costs = simulate_store(asked.plan, model.shapes, asked.given) if asked.given.store else comparison(asked)
    return "\n".join([*speeds(asked), costs, *memory])


def _add_machines(parser: OneLine, name: str) -> None:
    parser.add_argument(
        "--devices",
        type=count,
        help="ranks per machine, which share --mbit; the method gets the defaults that its name has on several machines",
    )
    if "within" not in inspect.signature(plans.published()[name]).parameters:
        parser.add_argument("--within", type=count, help="ranks that form one replica, and by default one machine")


def _on_machines(asked: Request, arguments: Sequence[str]) -> Plan:
    """Return the plan that the method's name would run on the given machines."""
    given = asked.given
    within = None
    if any(word.startswith("--within=") for word in names.options(arguments)):
        within = asked.options.get("within", given.get("within"))
    topology = asked.options.get("topology")
    order = asked.options.get("order")
    replicas = Replicas.of_name(asked.name, asked.name, cast(int | None, within), topology=topology, order=order)
    plan = replicas.fixed(asked.plan)
    if given.devices is None:
        return plan
    if given.devices < 1 or given.n % given.devices:
        raise BadInputError(f"--devices={given.devices}: must divide the {given.n} ranks")
    return settle(replicas.given(plan), Facts(Machines(given.n // given.devices, given.devices)))


def _add_options(parser: OneLine) -> None:
    parser.add_argument("--mbit", type=float, default=0.0, help="bandwidth per machine in Mbit/s, 0 for unlimited")
    parser.add_argument("--ms", type=float, default=0.0, help="one-way latency in milliseconds")
    parser.add_argument("--step_seconds", type=float, default=0.1, help="seconds of one inner step on the median rank")
    parser.add_argument(
        "--spread",
        type=float,
        default=0.0,
        help="variation of step times between ranks: standard deviation of their logarithm (log-normal)",
    )
    parser.add_argument(
        "--link_spread",
        type=float,
        default=0.0,
        help="variation of bandwidths between ranks: standard deviation of their logarithm (log-normal, with the median --mbit)",
    )
    parser.add_argument(
        "--validate_every", type=int, default=0, help="steps between validations or checkpoints; 0 for none"
    )
    parser.add_argument(
        "--lr", type=float, help="peak of a cosine schedule, for methods that use the learning rate (qsr)"
    )


def comparison(asked: Request) -> str:
    """Compare the cost of a plan to that of an all-reduce of the gradients in every step."""
    n, steps, lr = asked.given.n, asked.given.steps, asked.given.lr
    links, seconds = _links(asked), spread(asked.given.step_seconds, _share(asked, "spread"), n)
    link = links[0] if len(links) == 1 else links
    model = asked.model
    dtype, gradients = getattr(torch, asked.given.dtype), model.shapes
    if dtype == torch.bfloat16:  # DDP sends the type of the weights, which equals half as many numbers in float32
        gradients = {name: (math.ceil(math.prod(shape) / 2),) for name, shape in gradients.items()}
    # One message: buckets overlap with backward, which the virtual clock does not model, so their latencies would be unfair.
    plain = Plan([Sync(what=Gradients(bucket_mb=0))])
    devices = asked.given.get("devices") or max(asked.plan.within, site_size(asked.plan))
    if devices >= n:
        devices = 1
    head = f"{model_size(model.shapes)}, {n} ranks, {steps} steps of {_span(seconds)}, {_speed(links)}"
    formula = formula_instead(asked, link, seconds, plain, shares_links=devices > 1)
    if formula is not None:
        of_every = closed_form(plain, n, gradients, link, seconds)
        assert of_every is not None
        lines = [head, "", *_by_formula(asked.name, steps, formula, of_every, _alone(asked, n, seconds))]
        if wants_needs(asked.given):
            lines += needs(forecast(asked.plan, n, model.shapes, 1, dtype=dtype), model.shapes, asked.given)
        return "\n".join(lines)
    every = forecast(plain, n, gradients, steps, link, seconds, model.buffers, devices=devices)
    rate = None if lr is None else lambda t: 0.5 * lr * (1.0 + math.cos(math.pi * t / steps))
    validate_every = asked.given.get("validate_every", 0)
    mine = forecast(
        asked.plan,
        n,
        model.shapes,
        steps,
        link,
        seconds,
        model.buffers,
        dtype,
        rate,
        validate_every=validate_every,
        evaluate="auto",
        devices=devices,
    )
    lines = [head, "", *_table(asked.name, mine, every, devices), *_alone(asked, n // devices, seconds)]
    if devices > 1:
        lines += ["", f"only bytes between machines count; the {devices} ranks of a machine share the given bandwidth"]
    if wants_needs(asked.given):
        lines += needs(mine, model.shapes, asked.given)
    if fitted := mine.rung or mine.codec:
        lines += ["", f"{asked.name} ends with {fitted}"]
    has_formula = not model.buffers and lr is None and devices == 1
    formula = closed_form(asked.plan, n, model.shapes, link, seconds) if has_formula else None
    if formula is not None:
        costs = f"{as_bytes(formula.bytes_per_step)} and {as_seconds(formula.seconds_per_step)} per step"
        lines += ["", f"closed formula, in the long run: {costs}"]
    return "\n".join([*lines, *_verdict(mine, every, devices)])


def _share(asked: Request, option: str) -> float:
    value = float(asked.given[option])
    if not 0 <= value < 5:
        raise BadInputError(f"--{option}={value:g}: must be a number in [0, 5)")
    return value


def _links(asked: Request) -> list[Link]:
    """Return one link for all ranks, or one per rank."""
    mbit, ms, share = asked.given.mbit, asked.given.ms, _share(asked, "link_spread")
    if share and not mbit:
        raise BadInputError(f"--link_spread={share:g}: needs --mbit, the median bandwidth")
    speeds = spread(mbit, share, asked.given.n, seed=1)
    return [Link(speeds, ms)] if isinstance(speeds, float) else [Link(each, ms) for each in speeds]


def spread(median: float, sigma: float, n: int, seed: int = 0) -> float | list[float]:
    """Step times or bandwidths of all ranks: quantiles ``(i + 1/2) / n`` of a log-normal distribution, in a fixed random order."""
    if sigma == 0.0:
        return median
    normal = NormalDist()
    times = [median * math.exp(sigma * normal.inv_cdf((rank + 0.5) / n)) for rank in range(n)]
    return random.Random(seed).sample(times, n)


def _sent(cost: Forecast, devices: int) -> tuple[int, int]:
    """Return the bytes that leave a machine for the syncs, and for the means of replicas."""
    if devices > 1:
        return cost.machine_bytes, cost.machine_mean_bytes
    return max(cost.bytes), cost.mean_bytes


def _table(name: str, mine: Forecast, every: Forecast, devices: int) -> list[str]:
    both = (mine, every)
    sent = [_sent(cost, devices) for cost in both]
    rows = [
        ("", [name, "all-reduce every step"]),
        ("bytes per machine" if devices > 1 else "bytes per rank", [as_bytes(sum(parts)) for parts in sent]),
        ("  means of replicas", [as_bytes(means) for _, means in sent]),
        ("  syncs per step", [as_bytes(syncs / mine.steps) for syncs, _ in sent]),
    ]
    if devices == 1:
        rows.append(("  largest step", [as_bytes(cost.peak_step_bytes) for cost in both]))
    rows += [
        ("time", [as_seconds(cost.total_seconds) for cost in both]),
        ("  of it waiting", [as_seconds(cost.stall_s + cost.mean_seconds) for cost in both]),
        ("  per step", [as_seconds(cost.total_seconds / cost.steps) for cost in both]),
        ("extra memory", [as_bytes(sum(cost.memory.values())) for cost in both]),
    ]
    return _aligned(rows)


def _alone(asked: Request, n: int, seconds: float | list[float]) -> list[str]:
    """Return the row of the fastest rank, if it accumulates the batches of all and so has the gradients of the all-reduce."""
    fastest = seconds if isinstance(seconds, float) else min(seconds)
    if n == 1 or not fastest:
        return []
    step = max(fastest, n * fastest - (n - 1) * asked.given.optimizer_seconds)
    return [f"{'one machine alone':<20}{as_seconds(asked.given.steps * step):>16}   with the batches of all"]


def _aligned(rows: list[tuple[str, list[str]]]) -> list[str]:
    return [f"{label:<20}{a:>16}{b:>24}" for label, (a, b) in rows]


def _by_formula(name: str, steps: int, mine: ClosedForm, every: ClosedForm, alone: list[str]) -> list[str]:
    both = (mine, every)
    rows = [
        ("", [name, "all-reduce every step"]),
        ("bytes per rank", [as_bytes(steps * cost.bytes_per_step) for cost in both]),
        ("  syncs per step", [as_bytes(cost.bytes_per_step) for cost in both]),
        ("time", [as_seconds(steps * cost.seconds_per_step) for cost in both]),
        ("  per step", [as_seconds(cost.seconds_per_step) for cost in both]),
    ]
    lines = [*_aligned(rows), *alone, "", LEFT_OUT]
    if not mine.bytes_per_step:
        return lines
    faster = f", {every.seconds_per_step / mine.seconds_per_step:.4g} times as fast" if mine.seconds_per_step else ""
    return [*lines, "", f"{every.bytes_per_step / mine.bytes_per_step:.4g} times fewer bytes{faster}"]


def _verdict(mine: Forecast, every: Forecast, devices: int) -> list[str]:
    syncs, means = _sent(mine, devices)
    sent, others = syncs + means, sum(_sent(every, devices))
    if not others:
        return []
    if not syncs:
        return [
            "",
            f"nothing is sent in {mine.steps} steps: raise --steps, or make rounds more frequent, as with --sync_every",
        ]
    faster = f", {every.total_seconds / mine.total_seconds:.4g} times as fast" if mine.total_seconds else ""
    return ["", f"{others / sent:.4g} times fewer bytes{faster}"]


def _span(seconds: float | list[float]) -> str:
    if isinstance(seconds, float):
        return as_seconds(seconds)
    return f"{as_seconds(min(seconds))} to {as_seconds(max(seconds))}"


def _speed(links: list[Link]) -> str:
    least, most = min(link.mbit for link in links), max(link.mbit for link in links)
    speed = f"{least:.3g} to {most:.3g} Mbit/s" if least < most else f"{least:g} Mbit/s"
    return f"{speed if least else 'unlimited bandwidth'}, {links[0].ms:g} ms"
