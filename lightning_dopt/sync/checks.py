"""Refuses combinations of components that cannot work, and warns of those that may diverge, for ``Sync`` and ``Plan``."""

from __future__ import annotations

import warnings
from collections.abc import Sequence
from typing import TYPE_CHECKING

from lightning_dopt.combine import Mixing
from lightning_dopt.compress.memory import ErrorFeedback, as_compressor
from lightning_dopt.corrections.base import Correction
from lightning_dopt.errors import RefusalError
from lightning_dopt.outer import FromOptimizer
from lightning_dopt.outer.stability import outer_bound, pairs_bound
from lightning_dopt.sync.apply import Apply, Blocking
from lightning_dopt.sync.ladder import codec_of
from lightning_dopt.sync.schedules import Every, When
from lightning_dopt.sync.transport import is_plain, may_relay, sums
from lightning_dopt.sync.what import Fragment, Parameters
from lightning_dopt.topology import Complete

if TYPE_CHECKING:
    from lightning_dopt.plan import Plan, Sync

MATRIX = (1024, 1024)
"""Shape of an example tensor to query compressors; a matrix, because low-rank ones do not compress vectors."""


def check_storage(plan: Plan) -> None:
    """Refuse options for the state of a plan that would have no effect, or a wrong one."""
    memories = [as_compressor(sync.codec)[1] for sync in plan]
    rules = [sync.outer.as_sgd() for sync in plan if sync.outer is not None]
    narrows = any(m is not None and m.accumulates for m in memories) or any(sgd and sgd[1] for sgd in rules)
    if plan.state_dtype != "float32" and not (narrows or plan.outer_step):
        raise RefusalError(
            f"Plan(state_dtype={plan.state_dtype!r}): this plan has no ErrorFeedback and no outer SGD with momentum"
        )
    outers = []
    if plan.shard_outer:
        outers = [sync for sync in plan if sync.outer is not None]
    if plan.shard_outer and not (outers and all(map(_divides, outers)) and not plan.corrections):
        raise RefusalError(
            "Plan(shard_outer=True): needs sites with equal anchors, an elementwise outer optimizer and no corrections, as in "
            "diloco(within=8) or slow_link(within=8)"
        )


def _averages_gradients(plan: Plan) -> bool:
    """Return whether a plan only takes the mean of all gradients over all replicas."""
    syncs = plan.between_replicas().syncs
    if len(syncs) != 1 or plan.corrections:
        return False
    (sync,) = syncs
    is_mean = sync.topology == Complete() and sync.combine == Mixing() and sync.apply == Blocking()
    return is_mean and sync.what.slot == "gradients" and sync.what.match == "*" and sync.transport == "auto"


def check_adaptive(plan: Plan) -> None:
    """Refuse the codec ``Adaptive`` in plans that its ladder was not made for."""
    if plan.fits_codec and not (_averages_gradients(plan) and type(plan.syncs[-1].codec) is ErrorFeedback):
        raise RefusalError("codec='adaptive': works only in compressed_ddp; here choose a fixed codec, such as Int8()")


def check_outer_step(plan: Plan) -> None:
    """Refuse the outer step of each replica for other plans than gossip and a mean of gradients."""
    if not plan.outer_step or _averages_gradients(plan):
        return
    syncs = plan.between_replicas().syncs
    mixes_weights = all(sync.what.slot != "gradients" and sync.signal == "value" and not sync.outer for sync in syncs)
    if plan.corrections or not mixes_weights:
        raise RefusalError(
            "outer_step=True: needs gossip without a correction or an outer optimizer; remove one of them"
        )


def check_last_round(plan: Plan) -> None:
    """Refuse ``last_round`` unless all ranks have the same anchors after a round."""
    syncs = [sync for sync in plan if sync.what.slot == "parameters"]
    shared = all(sync.signal == "delta" and sync.topology.complete and not sync.when.at_end for sync in syncs)
    in_order = all(sync.apply.order == "atc" and not sync.apply.at_next_send for sync in syncs)
    if plan.last_round and not (syncs and shared and in_order and not plan.corrections):
        raise RefusalError(
            "Plan(last_round=True): needs rounds that send changes to all ranks and no corrections, as in diloco or slow_link"
        )


def check_fit_link(plan: Plan) -> None:
    """Refuse ``fit_link`` for syncs that the ladder was not made for."""
    if not plan.fit_link:
        return
    syncs = [sync for sync in plan if sync.what.slot != "gradients"]
    shared = all(sync.signal == "delta" and sync.topology.complete and is_plain(sync.combine) for sync in syncs)
    in_turns = all(isinstance(sync.what, Fragment) and sync.apply.delay and sync.codec == codec_of(4) for sync in syncs)
    if not (len(syncs) == 2 and shared and in_turns and not plan.corrections):
        raise RefusalError(
            "Plan(fit_link=True): needs two delayed fragments of changes with the codec of slow_link(), and no corrections"
        )


def check_pooled(plan: Plan) -> None:
    """Refuse :class:`~lightning_dopt.outer.Pooled` outside of the rounds that it was made for."""
    if not plan.pools:
        return
    syncs = [sync for sync in plan if sync.what.slot != "gradients"]
    alike = all(sync.outer == syncs[0].outer and sync.signal == "delta" and sync.topology.complete for sync in syncs)
    in_turns = all(sync.when.period and sync.apply.order == "atc" and not sync.apply.at_next_send for sync in syncs)
    if not (alike and in_turns) or plan.corrections or any(sync.isotropic for sync in syncs):
        raise RefusalError(
            "Sync(outer=Pooled()): needs the rounds of plans.pooled(), without further syncs or corrections"
        )


def _divides(sync: Sync) -> bool:
    """Return whether the ranks of a site take the same outer step, element by element."""
    in_sites = sync.topology.complete and (sync.topology.site_size or 1) > 1
    elementwise = sync.outer is not None and sync.outer.sharded and not isinstance(sync.outer, FromOptimizer)
    return in_sites and elementwise and sync.signal == "delta" and not sync.apply.needs_own


def check_sync(sync: Sync) -> None:
    """Refuse components that do not fit together, whatever the world size is."""
    slot = sync.what.slot
    (compressor, _) = as_compressor(sync.codec)
    if slot == "gradients":
        _check_gradients(sync)
    if slot != "parameters" and sync.outer is not None:
        raise RefusalError(f"Sync(what={sync.what!r}, outer={sync.outer!r}): only parameters have an anchor")
    if slot != "parameters" and sync.signal == "delta":
        raise RefusalError(
            f"Sync(what={sync.what!r}, signal='delta'): only parameters have an anchor, use signal='value'"
        )
    if sync.isotropic and sync.signal != "delta":
        raise RefusalError(
            "Sync(isotropic=True, signal='value'): levels changes of parameters only, use signal='delta'"
        )
    if slot == "tracker" and sync.apply != Blocking():
        raise RefusalError(
            f"Sync(what='tracker', apply={sync.apply!r}): the tracker is needed in the same step, use Blocking()"
        )
    if slot == "reference" and not (sync.codec.exact and sync.apply == Blocking() and not sync.when.at_end):
        raise RefusalError(
            f"Sync(what='reference', when={sync.when!r}, codec={sync.codec!r}, apply={sync.apply!r}): it is needed exactly and at "
            "once, use Identity() and Blocking()"
        )
    if slot in ("buffers", "optimizer") and not sync.codec.exact:
        raise RefusalError(
            f"Sync(what={sync.what!r}, codec={sync.codec!r}): states are sent uncompressed, use Identity()"
        )
    if sync.codec.codes_values and sync.signal != "value":
        raise RefusalError(
            f"Sync(signal='delta', codec={sync.codec!r}): {type(sync.codec).__name__} encodes values, use signal='value'"
        )
    if (
        slot in ("parameters", "tracker")
        and sync.signal == "value"
        and not sync.codec.exact
        and not sync.codec.codes_values
    ):
        raise RefusalError(
            f"Sync(signal='value', codec={sync.codec!r}): compressing the weights themselves does not converge; use "
            f"codec=Difference({compressor!r}), or signal='delta' over Complete()"
        )
    if sync.codec.lr_inside and slot != "gradients":
        raise RefusalError(
            f"Sync(what={sync.what!r}, codec={sync.codec!r}): changes of parameters already include the learning rate, use "
            "lr_inside=False"
        )
    sync.combine.check(sync)
    _check_transport(sync)
    _check_apply(sync)
    if not depends_on_size(sync.apply):  # otherwise Plan.check warns, where the world size is known
        warn_of_delay(sync, 1, stacklevel=4)


def check_outers(syncs: Sequence[Sync]) -> None:
    """Refuse two outer optimizers on the same parameters in the same steps: each would see the other's updates as progress."""
    moving = [s for s in syncs if s.outer is not None and not s.when.at_end and type(s.what) is Parameters]
    for k, later in enumerate(moving):
        for first in moving[:k]:
            same = first.what == later.what or Parameters() in (first.what, later.what)
            if same and not (_over(first.when, later.when) or _over(later.when, first.when)):
                raise RefusalError(
                    f"Plan: two outer optimizers, {first.outer!r} and {later.outer!r}, update the same parameters in the same "
                    "steps; let one end before the other begins, with Until(...) and After(...)"
                )


def check_directing(syncs: Sequence[Sync], correction: Correction) -> None:
    """Refuse plans without the gradients that a correction turns into steps, and momentum on top of its own."""
    name = type(correction).__name__
    if not any(sync.what.slot == "gradients" for sync in syncs):
        raise RefusalError(f"{name}: turns synchronized gradients into steps, so the plan needs Sync(what='gradients')")
    outer = next((sync.outer for sync in syncs if sync.outer is not None), None)
    if outer is not None:
        raise RefusalError(f"Sync(outer={outer!r}): {name} has momentum of its own; use no outer optimizer")


def _over(first: When, later: When) -> bool:
    """Return whether the first schedule ends before the second begins."""
    return first.ends is not None and first.ends <= later.begins


def _check_gradients(sync: Sync) -> None:
    if sync.apply != Blocking():
        raise RefusalError(
            f"Sync(what='gradients', apply={sync.apply!r}): gradients are needed before the step, use Blocking()"
        )
    if sync.when != Every(1):
        raise RefusalError(f"Sync(what='gradients', when={sync.when!r}): replicas would drift apart, use Every(1)")


def _check_transport(sync: Sync) -> None:
    if sync.transport == "all_reduce" and not sums(sync.codec, sync.combine):
        raise RefusalError(
            f"Sync(codec={sync.codec!r}, combine={sync.combine!r}, transport='all_reduce'): only linear messages can be "
            "summed; use 'all_gather' or 'two_phase'"
        )
    if sync.transport == "two_phase" and not may_relay(sync.codec):
        raise RefusalError(
            f"Sync(codec={sync.codec!r}, transport='two_phase'): this memory does not support a second phase; use "
            "ErrorFeedback, EF21, EControl or DGC, or 'all_gather'"
        )
    if sync.transport == "two_phase" and as_compressor(sync.codec)[0].budgeted:
        raise RefusalError(
            f"Sync(codec={sync.codec!r}, transport='two_phase'): chunks would change with the budget, use 'auto'"
        )
    if sync.transport != "auto" and as_compressor(sync.codec)[0].codecs:
        raise RefusalError(
            f"Sync(codec={sync.codec!r}, transport={sync.transport!r}): each phase has its own transport, use 'auto'"
        )
    if sync.transport != "auto" and not is_plain(sync.combine):
        raise RefusalError(
            f"Sync(combine={sync.combine!r}, transport={sync.transport!r}): this rule has its own communication, use 'auto'"
        )


def _check_apply(sync: Sync) -> None:
    delay = sync.apply.delay
    period = sync.when.period
    if delay and (period is None or delay >= period):
        raise RefusalError(
            f"Sync(when={sync.when!r}, apply={sync.apply!r}): the delay must be shorter than the period of an Every"
        )
    if sync.apply.at_next_send and sync.signal != "delta":
        raise RefusalError(f"Sync(signal='value', apply={sync.apply!r}): OneRound needs deltas, use signal='delta'")
    if sync.when.measured and (sync.what.slot != "parameters" or sync.apply != Blocking()):
        raise RefusalError(
            f"Sync(what={sync.what!r}, when={sync.when!r}, apply={sync.apply!r}): the schedule measures parameters after the "
            "step; use what='parameters' and apply=Blocking()"
        )
    if sync.when.in_rounds and sync.what.slot not in ("parameters", "optimizer", "buffers"):
        raise RefusalError(
            f"Sync(what={sync.what!r}, when={sync.when!r}): rounds of variable length support only parameters and states"
        )
    if sync.when.at_end and sync.apply != Blocking():
        raise RefusalError(
            f"Sync(when={sync.when!r}, apply={sync.apply!r}): there is no step after the last one, use Blocking()"
        )
    if sync.what.slot in ("buffers", "optimizer") and sync.apply != Blocking():
        raise RefusalError(
            f"Sync(what={sync.what!r}, apply={sync.apply!r}): states are needed in the same step, use Blocking()"
        )
    if sync.apply.order != "atc" and sync.what.slot != "parameters":
        raise RefusalError(
            f"Sync(what={sync.what!r}, apply={sync.apply!r}): only parameters support an order, use Blocking()"
        )
    if as_compressor(sync.codec)[0].layerwise and sync.apply.needs_own:
        raise RefusalError(f"Sync(codec={sync.codec!r}, apply={sync.apply!r}): this codec needs OneRound(inflight=0)")


def warn_of_loss(sync: Sync) -> None:
    """Warn of a lossy compressor without a memory, and of settings that the codec itself warns of."""
    compressor, memory = as_compressor(sync.codec)
    if (
        memory is None
        and not compressor.selective
        and sync.combine.linear
        and sync.what.slot in ("parameters", "gradients")
    ):
        delta = compressor.contraction(MATRIX)
        if delta is not None and delta < 0.5 and compressor.variance(MATRIX) is None:
            warnings.warn(
                f"Sync(codec={compressor!r}): drops much of each message without error feedback, which can diverge; use "
                f"codec=ErrorFeedback({compressor!r})",
                stacklevel=4,
            )
    reason = sync.codec.warning()
    if reason is not None:
        warnings.warn(f"Sync(codec={sync.codec!r}): {reason}", stacklevel=4)


def check_partial(sync: Sync, where: str) -> None:
    """Refuse components that need all ranks in each round, because some rounds have fewer.

    Args:
        sync: The sync.
        where: The option that causes such rounds, with its value.

    Raises:
        ValueError: there is one.
    """
    knows_partial = sync.codec.partial and sync.topology.partial
    if (sync.codec.needs_sum and not knows_partial) or sync.codec.codes_values:
        raise RefusalError(
            f"Sync(codec={sync.codec!r}, {where}): needs the messages of all ranks, but only some take part in a round; "
            "use EF21(...), or ErrorFeedback(...), which keeps its residual"
        )
    if not sync.combine.partial:
        raise RefusalError(f"Sync(combine={sync.combine!r}, {where}): needs all ranks in each round, use Mixing()")
    if sync.apply.at_next_send or sync.apply.order != "atc":
        raise RefusalError(
            f"Sync(apply={sync.apply!r}, {where}): needs a message of each rank, but only some take part in a round; "
            "use Blocking() or Delay(...)"
        )


def depends_on_size(apply: Apply) -> bool:
    """Return whether the in-flight share depends on the world size."""
    return apply.share(1) != apply.share(2)


def warn_of_delay(sync: Sync, n: int, stacklevel: int) -> None:
    """Warn if outer learning rate and momentum are unstable in directions in which a round converges."""
    if sync.outer is None:
        return
    sgd = sync.outer.as_sgd()
    if sgd is None:
        return
    rate, momentum, nesterov = sgd
    share = sync.apply.share(n)
    bound = outer_bound(momentum, nesterov, share)
    if rate >= bound - 1e-9 and sync.topology == Complete():
        advice = "or use OneRound('own_share')" if share == 0.0 else "or the momentum"
        ranks = f" with {n} ranks" if depends_on_size(sync.apply) else ""
        warnings.warn(
            f"Sync(outer={sync.outer!r}, apply={sync.apply!r}): unstable{ranks} in directions in which a round "
            f"converges: there lr must be below {bound:.2f} at momentum {momentum:g}; lower lr, {advice}",
            stacklevel=stacklevel,
        )


def warn_of_momentum(sync: Sync, n: int) -> None:
    """Warn if outer momentum makes replicas diverge over random groups (bound of NoLoCo, for zero gradients and ``n`` ranks)."""
    size = sync.topology.group_size
    if sync.outer is None:
        return
    pulled = sync.outer.group_pull()
    if size is None or pulled is None:
        return
    name, pull, alpha = pulled
    bound = pairs_bound(alpha, n, size)
    if alpha and pull >= bound:
        warnings.warn(
            f"Sync(topology={sync.topology!r}, outer={sync.outer!r}): with {n} ranks replicas diverge if {name} is at "
            f"least {bound:.2f} at momentum {alpha:g}; lower one of them; NoLoCo uses momentum 0.5 with {name} 0.7",
            stacklevel=3,
        )
