"""What a Trainer and its strategy contribute to :func:`~lightning_dopt.strategies.base.settle.settle`."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from lightning_dopt.plan import Plan
from lightning_dopt.strategies.base.clipping import largest_norm
from lightning_dopt.strategies.base.machines import Machines
from lightning_dopt.strategies.base.replicas import tell
from lightning_dopt.strategies.base.settle import Facts, Given, Stored
from lightning_dopt.strategies.replica.data_sizes import examples_of_ranks, tell_weights
from lightning_dopt.topology.data_weights import uncounted

if TYPE_CHECKING:
    from lightning_dopt.strategies.replica.strategy import ReplicaStrategy


def given_by(strategy: ReplicaStrategy) -> Given:
    """Return the user's plan, and what this run may fill in."""
    given = strategy._replicas.given(strategy.plan)
    if not strategy._takes_within or strategy.pace is not None or strategy.leave_out:
        return Given(given.plan)
    if strategy.may_miss_ranks:
        # Each rank is a replica, but gossip without a given topology or order still overlaps.
        return Given(given.plan, overlaps=given.overlaps and given.keeps_order)
    callbacks = () if strategy.lightning_module is None else strategy._trainer.callbacks
    if any(getattr(callback, "needs_single_ranks", False) for callback in callbacks):
        return replace(given, within=1)
    return given


def facts_of(strategy: ReplicaStrategy) -> Facts:
    """Return the facts of a fit, but for the sizes of its data."""
    return Facts(strategy.machines, strategy.lightning_module, largest_norm(strategy._trainer))


def announced_plan(strategy: ReplicaStrategy) -> Plan:
    """Return the plan for the machines that the Trainer's options name, so that it is checked before any process starts."""
    return strategy._replicas.settle(given_by(strategy), Facts(Machines(strategy.num_nodes, strategy.num_processes)))


def plan_of_fit(strategy: ReplicaStrategy, stored: Stored | None) -> Plan:
    """Return the plan that runs, and tell the user what was filled in. Collective."""
    given = given_by(strategy)
    facts = facts_of(strategy)
    if uncounted(given.plan) and stored is None:
        facts = replace(facts, examples=examples_of_ranks(strategy._trainer))
    plan = strategy._replicas.settle(given, facts, stored)
    tell(strategy._name_in_notices, given, facts, plan)
    if uncounted(given.plan) and not uncounted(plan):
        tell_weights(given.plan, plan, is_resumed=stored is not None, is_rank_0=strategy.is_global_zero)
    return plan
