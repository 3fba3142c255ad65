"""Checks that a plan supports elastic training."""

from __future__ import annotations

from lightning_dopt.combine import Mixing
from lightning_dopt.combine.robust import Robust
from lightning_dopt.compress import Budget, Phases
from lightning_dopt.compress.base import Compressor
from lightning_dopt.compress.memory import ErrorFeedback, as_compressor
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.apply import Blocking, Delay
from lightning_dopt.sync.schedules import Every
from lightning_dopt.topology import Complete


def check_elastic(plan: Plan, owner: str, *, robust: bool = False, back_to_back: bool = False) -> None:
    """Check that workers can miss rounds of a plan, leave and join.

    Between rounds, workers may share only anchors and outer optimizer states, which are equal on all workers. So a
    worker that joins can copy them from any member, and a lost message has no effect on the state of the others.

    Args:
        plan: The plan.
        owner: Name of the class with this option, for errors.
        robust: Whether rules such as ``Median()`` are allowed, because each worker sees all messages.
        back_to_back: Whether a message may be applied at the very step at which the next one is sent.

    Raises:
        ValueError: the plan does not support elastic training; the message names an alternative.
    """
    if not plan.syncs:
        raise RefusalError(f"{owner}(plan=...): has no sync, so workers would never average; use plans.diloco(...)")
    if plan.corrections:
        raise RefusalError(
            f"{owner}(plan=...): {plan.corrections[0]!r} depends on the other workers; use a plan without "
            "corrections, such as plans.diloco(...)"
        )
    for sync in plan:
        _check_sync(sync, owner, robust)
    periods = {sync.when.n for sync in plan if isinstance(sync.when, Every)}
    if len(periods) > 1:
        raise RefusalError(
            f"{owner}(plan=...): syncs with periods {sorted(periods)} have no common rounds; use one period"
        )
    sends = sorted({sync.when.offset % sync.when.n for sync in plan if isinstance(sync.when, Every)})
    gap = min(b - a for a, b in zip(sends, [*sends[1:], sends[0] + max(periods)], strict=True))
    delays = {sync.apply.delay for sync in plan}
    if len(delays) > 1:
        raise RefusalError(
            f"{owner}(plan=...): syncs with delays {sorted(delays)} are not applied together; use one delay"
        )
    late = max(delays)
    if late > gap or (late == gap and not back_to_back):
        raise RefusalError(
            f"{owner}(plan=...): a message with a delay of {late} steps is still pending when the next is sent, {gap} steps later, "
            "but members may change then; use a shorter delay (overlap), a longer period or fewer fragments"
        )


def _check_sync(sync: Sync, owner: str, robust: bool) -> None:
    where = f"{owner}(plan=...): Sync"
    if sync.what.slot != "parameters":
        raise RefusalError(
            f"{where}(what={sync.what!r}): only parameters have an anchor that a new worker can copy; use what='parameters'"
        )
    if not isinstance(sync.topology, Complete):
        raise RefusalError(
            f"{where}(topology={sync.topology!r}): a graph needs a fixed number of ranks; use Complete(), or "
            "GossipStrategy(on_lost_peer='continue')"
        )
    if sync.signal != "delta":
        raise RefusalError(
            f"{where}(signal={sync.signal!r}): there is no anchor that a new worker can copy; use signal='delta'"
        )
    if not isinstance(sync.when, Every):
        raise RefusalError(
            f"{where}(when={sync.when!r}): workers that join must know when the next round is; use Every(...)"
        )
    if not isinstance(sync.apply, (Blocking, Delay)):
        raise RefusalError(
            f"{where}(apply={sync.apply!r}): a message is always pending, and members may change before it is applied; use "
            "Blocking() or Delay(...)"
        )
    if not isinstance(sync.combine, (Mixing, Robust) if robust else Mixing):
        raise RefusalError(f"{where}(combine={sync.combine!r}): needs every rank; use Mixing()")
    if not isinstance(sync.codec, (Compressor, ErrorFeedback)):
        raise RefusalError(
            f"{where}(codec={sync.codec!r}): depends on previous messages of all workers, which a new worker does not have; use "
            "ErrorFeedback(...) or no memory"
        )
    if isinstance(as_compressor(sync.codec)[0], (Budget, Phases)):
        raise RefusalError(f"{where}(codec={sync.codec!r}): changes during training; use a fixed codec")
    if sync.transport == "two_phase":
        raise RefusalError(f"{where}(transport='two_phase'): needs a fixed number of ranks; use 'auto'")
