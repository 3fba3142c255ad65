"""The rounds of a plan, as far as they are known before a run. Between two of them, the method has no common model."""

from __future__ import annotations

import copy
from collections.abc import Iterator
from itertools import count
from typing import Any

from lightning_dopt.comparison.methods import only_runs_plan
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.schedules import Every

_LONGEST_ROUND = 100_000


def has_known_rounds(strategy: Any) -> bool:
    """Return whether the steps with messages depend on nothing that a run measures."""
    if not only_runs_plan(strategy) or strategy.plan.fit_link:
        return False
    return not any(sync.when.measured or sync.when.in_rounds for sync in strategy.plan)


def averages_at_end(strategy: Any) -> bool:
    """Return whether a plan has a last round, whenever training ends."""
    return only_runs_plan(strategy) and any(sync.when.at_end for sync in _of_model(strategy.plan))


def round_ends(strategy: Any, steps: int | None = None) -> Iterator[int]:
    """Yield the steps up to ``steps`` after which a round has ended; nothing if they are not known."""
    if not has_known_rounds(strategy):
        return
    syncs = _of_model(strategy.plan)
    last = 0
    step_numbers = count(1) if steps is None else range(1, steps + 1)
    for step in step_numbers:
        if any(sync.when.due(step) or (sync.when.at_end and step == steps) for sync in syncs):
            last = step
            yield step
        elif steps is None and step - last > _LONGEST_ROUND:
            return


def _of_model(plan: Plan) -> list[Sync]:
    syncs = list(plan.between_replicas())
    return [sync for sync in syncs if sync.what.slot == "parameters"] or syncs


def plain_length(plan: Plan) -> int | None:
    """Return the steps of a round if ranks train alone until its end, and then wait for all messages."""
    if not plan.syncs or plan.fit_link or plan.compare_every:
        return None
    length = plan.syncs[0].when.period or 1
    for sync in plan:
        blocks = not sync.apply.overlaps and sync.apply.order == "atc"
        if sync.when != Every(length) or not blocks or sync.what.slot == "gradients":
            return None
    return length


def with_length(strategy: Any, steps: int) -> Plan:
    """Return a strategy's plan with rounds of so many steps."""
    if not only_runs_plan(strategy) or plain_length(strategy.plan) is None:
        raise RefusalError("compare(local_epochs=...): needs fixed rounds without overlap, as in fedavg or diloco")
    plan: Plan = copy.deepcopy(strategy.plan)
    for sync in plan:
        sync.when = Every(steps)
    plan._check_corrections()
    return plan
