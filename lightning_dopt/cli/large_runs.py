"""Decide before any work whether a run is forecast step by step, answered by its closed form, or refused."""

from __future__ import annotations

import math
import sys
from collections.abc import Sequence

import torch

from lightning_dopt import topology
from lightning_dopt.cli.methods import Request
from lightning_dopt.comm import Link
from lightning_dopt.compress.memory import as_compressor
from lightning_dopt.engine.build import selected
from lightning_dopt.engine.forecast import Shapes
from lightning_dopt.engine.forecast.closed_form import ClosedForm, closed_form
from lightning_dopt.errors import RefusalError
from lightning_dopt.files import limits
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.transport import sums

QUICK = 2_500_000
"""Events up to which a run is followed step by step even if it has a closed form: about ten seconds."""

LEFT_OUT = (
    "by the closed formula for the long run, since this one is too large to follow step by step; "
    "without warm-up, buffers, validations and the end of training"
)

_STEP, _MESSAGE, _START = 10, 10, 2
"""Events that the engine's work counts as: for a sync in each step, for a message, and for each rank of a message at the start."""
_BY_FORMULA = (
    topology.AlternatingRing,
    topology.Chain,
    topology.Complete,
    topology.DirectedRing,
    topology.Exponential,
    topology.Grid,
    topology.Hypercube,
    topology.Lazy,
    topology.OnePeerExponential,
    topology.OnePeerHypercube,
    topology.RandomPairs,
    topology.Ring,
    topology.SymmetricExponential,
    topology.Torus,
    topology.Tree,
)
"""Topologies whose graph takes time in proportion to its links."""


def formula_instead(
    asked: Request,
    link: Link | Sequence[Link],
    seconds: float | Sequence[float] = 0.0,
    peer: Plan | None = None,
    shares_links: bool = False,
) -> ClosedForm | None:
    """Return the closed form of a run that is too large to follow at once; ``None`` if it is to be followed.

    Args:
        asked: The method, the model, the world size and the steps.
        link: One for all ranks, or one for each.
        seconds: Duration of a step, for all ranks or for each.
        peer: A plan that will be forecast for comparison.
        shares_links: Whether several ranks have one link, of which the formula knows nothing.

    Raises:
        ValueError: the run is beyond :mod:`lightning_dopt.files.limits`, or the plan does not suit the world size.
    """
    plan, n, steps, shapes = asked.plan, asked.given.n, asked.given.steps, asked.model.shapes
    for sync in plan:
        if n > limits.GRAPH_RANKS and not _by_formula(sync.topology):
            raise RefusalError(f"-n={n}: at most {limits.GRAPH_RANKS:,} ranks with {sync.topology!r}")
    plan.check(n)
    parameters = {name: torch.empty(tuple(shape), device="meta") for name, shape in shapes.items()}
    for sync in plan:
        if sync.what.slot != "buffers":
            selected(sync, parameters)  # refuses a sync of nothing, for which the formula would give zero
    unequal = not isinstance(link, Link) or not isinstance(seconds, float)
    count = max(events(each, n, shapes, steps, unequal) for each in (plan, peer or plan))
    if count <= QUICK:
        return None
    by_rate = asked.given.get("lr") is None  # a schedule that reads the learning rate has no fixed one
    steady = by_rate and not any(_warms_up(sync, steps) for sync in plan)
    formula = closed_form(plan, n, shapes, link, seconds) if steady and not shares_links else None
    if formula is not None:
        return formula
    if count > limits.FORECAST_EVENTS:
        most = int(steps * limits.FORECAST_EVENTS / count)
        fewer = f"at most about {most:,} --steps" if most > 10 else "fewer ranks"
        raise RefusalError(
            f"-n={n} --steps={steps}: this run has no closed form, and {count:,} events to follow, more than "
            f"{limits.FORECAST_EVENTS:,}; use {fewer}"
        )
    print(f"no closed form: following {count:,} events, which may take minutes", file=sys.stderr)
    return None


def _warms_up(sync: Sync, steps: int) -> bool:
    """Check whether a codec's first phases take more than a thousandth of the run; the formula knows only the last."""
    codec, _ = as_compressor(sync.codec)
    return codec.phase(int(steps * (sync.when.rate or 0.0)) // 1000) != codec.phase(limits.STEPS)


def _by_formula(graph: topology.Topology) -> bool:
    inner = [value for value in graph.arguments().values() if isinstance(value, topology.Topology)]
    return type(graph) in _BY_FORMULA and all(map(_by_formula, inner))


def events(plan: Plan, n: int, shapes: Shapes, steps: int, unequal: bool) -> int:
    """Estimate the work of a forecast from above. It follows one rank if all do the same, and else each."""
    alike = not unequal and all(_is_summed(sync, n) for sync in plan)
    ranks = 1 if alike else n
    total = steps * max(ranks / 4, n / 32)  # the flags of a step have a byte for each rank
    for sync in plan:
        messages = _messages(sync, shapes)
        rate = sync.when.rate
        exchanges = (1.0 if rate is None else rate) * steps * messages * sync.combine.exchanges(sync.topology, n)
        total += _STEP * steps + _START * messages * n + exchanges * (_MESSAGE + ranks)
    return math.ceil(total)


def _is_summed(sync: Sync, n: int) -> bool:
    by_all_reduce = sync.transport in ("auto", "all_reduce") and sums(sync.codec, sync.combine)
    return by_all_reduce and sync.topology.is_mean(n) and sync.topology.site_size is None


def _messages(sync: Sync, shapes: Shapes) -> int:
    """Estimate the buckets of a sync."""
    if not sync.what.bucket_mb:
        return 1
    return min(len(shapes), 1 + math.ceil(4e-6 * sum(map(math.prod, shapes.values())) / sync.what.bucket_mb))
