"""The defaults of the names of methods, and a call's record of what it has left to the run."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Literal

from lightning_dopt._utils.checks import check_int
from lightning_dopt.engine.placement import Offload
from lightning_dopt.errors import RefusalError
from lightning_dopt.lightning import rank_zero_info, rank_zero_warn
from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.machines import SCATTERED
from lightning_dopt.strategies.base.settle import Facts, Given, Stored, Within, settle


@dataclass(frozen=True)
class Defaults:
    """The options that the name of a method implies in every loop, and for its class."""

    within: Any = None
    overlaps: bool = False
    evaluate: Literal["auto", "consensus"] = "consensus"
    offload: Offload = False


SLOW_LINK = Defaults(within="auto", evaluate="auto", offload="auto")
_GOSSIP = Defaults(within="auto", overlaps=True)
_DEFAULTS = {"slow_link": SLOW_LINK, "pooled": SLOW_LINK, "gossip": _GOSSIP, "fast_gossip": _GOSSIP}


def defaults_of(plan: object) -> Defaults:
    """Return the defaults of a method's name. A plan that the user has made has the plain ones."""
    if isinstance(plan, str):
        return _DEFAULTS.get(plan, Defaults())
    return Defaults()


class Replicas:
    """Remembers the user's plan and options, so that each fit settles its plan from them.

    Args:
        owner: Names the user's call in errors.
        within: The ranks of a replica; see :class:`~.settle.Given`.
        overlaps: Whether gossip between machines is sent while they compute.
    """

    keeps_order = False
    """See :class:`~.settle.Given`."""

    def __init__(self, owner: str, within: Within, overlaps: bool = False) -> None:
        if isinstance(within, str) and within != "auto":
            raise RefusalError(f"{owner}(within={within!r}): must be 'auto' or the number of ranks on a machine")
        if within is not None and within != "auto":
            check_int(owner, "within", within, 1)
        self.within = within
        self.overlaps = overlaps
        self._given: Plan | None = None
        self._arranged: Plan | None = None

    @classmethod
    def of_name(
        cls, owner: str, plan: object, within: Within, *, topology: object = None, order: object = None
    ) -> Replicas:
        """Return the options of a call that may have the name of a method as its plan, with its topology and order if given."""
        defaults = defaults_of(plan)
        if defaults.overlaps and topology is not None:
            # A topology counts the ranks that the user has in mind, so it gets none of the defaults for machines.
            defaults = Defaults()
        is_order_open = order is None and defaults.overlaps
        overlaps = order == "auto" or (is_order_open and within != 1)
        replicas = cls(owner, defaults.within if within is None else within, overlaps)
        replicas.keeps_order = is_order_open
        return replicas

    def fixed(self, plan: Plan) -> Plan:
        """Return the plan with the number of ranks per replica that the user has given, if any."""
        if isinstance(self.within, int):
            return plan.across_machines(self.within)
        return plan

    def given(self, plan: Plan) -> Given:
        """Return what the user has asked for, from the user's plan or from the last result of :meth:`settle`."""
        if plan is self._arranged and self._given is not None:
            plan = self._given
        return Given(plan, self.within, self.overlaps, self.keeps_order)

    def settle(self, given: Given, facts: Facts, stored: Stored | None = None) -> Plan:
        """Return the plan that runs, and remember where it has come from."""
        self._arranged = settle(given, facts, stored)
        self._given = given.plan
        return self._arranged


def tell(name: str, given: Given, facts: Facts, plan: Plan) -> None:
    """Say how the plan that runs differs from the given one, or from that of a new run."""
    new = settle(given, facts)
    if facts.machines.is_scattered and given.follows_machines:
        rank_zero_warn(f"{name}: each rank is a replica that sends over the link, since {SCATTERED}")
    elif facts.machines.is_scattered and 1 < plan.within < facts.machines.count:
        rank_zero_warn(f"{name}: with within={plan.within}, all gradients cross the link, since {SCATTERED}")
    if plan.within == 1 and new.within > 1:
        rank_zero_info(f"{name}: the resumed run continues as it began, with a replica on each device")
        return
    parts = []
    if [sync.apply for sync in plan.syncs[-1:]] != [sync.apply for sync in given.plan.syncs[-1:]]:
        parts.append("machines gossip while they compute (order='awc')")
    # For these two methods that is no news, and within=1 would only send more.
    if plan.within != given.plan.within and name not in ("slow_link", "pooled"):
        parts.append(f"{plan.within} devices form one replica; with within=1 each would be its own")
    if parts:
        rank_zero_info(f"{name}: {', and '.join(parts)}")


def warn_of_other_plan(path: object, reason: str, also_reset: str = "") -> None:
    """Say that a run continues from the model of a checkpoint, but not from the state of its plan.

    Args:
        path: The checkpoint.
        reason: From :func:`~.settle.obstacle`.
        also_reset: Further things that start again, with a leading comma.
    """
    rank_zero_warn(
        f"{path} has {reason}, so training continues from its mean model and rank 0's optimizer; rounds, outer momentum, "
        f"error memories{also_reset} start again. To keep them, stop and resume with the earlier options and machines"
    )
