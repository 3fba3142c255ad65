"""The rules that a run on fixed ranks began with, and their keys in stored states. ``sites/rules.py`` has those of hosted runs."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import Any

from lightning_dopt._earlier.defaults import by_rank
from lightning_dopt._earlier.lookup import resolve
from lightning_dopt.checkpoints.format import FORMAT, State


@dataclass(frozen=True)
class Rules:
    """The behavior of an engine that its plan does not show. The defaults are those of a new run.

    A further rule needs no key: raise ``FORMAT``, and derive the rule from :attr:`began`.
    """

    began: int = FORMAT
    """The format of the release in which the run began; 4 stands for all that did not store it."""
    first_edition: bool = False
    """See :attr:`~lightning_dopt.outer.shaping.Sender.first_edition`."""
    first_pooled: bool = False
    """Whether this run of ``pooled`` began in 0.5.0, which did not give it all defaults of ``slow_link``."""
    sparse_in_two_levels: bool = True
    """Whether the ranks of a site share one message over a sparse ``Hierarchical``."""
    scales_tables: bool = True
    """Whether ``Plan.scale_tables`` counts."""
    gradients_in_shares: bool = True
    """Whether the ranks of a machine divide quantized gradients and their error memory."""
    selects_buffers: bool = True
    """Whether only the buffers that differ are sent."""
    shortens: bool = True
    """Whether the run may take rounds of 4 steps."""
    averages_early: bool = True
    """Whether ``manual_backward`` averages gradients."""

    @property
    def suits_large_models(self) -> bool:
        """Whether the run may avoid means in float32, and adapts its messages to weights of 16 bits."""
        return self.began > 4

    @property
    def knows_latency(self) -> bool:
        """Whether the ladder tells latency from bandwidth, and counts the waits for what travels beside a message."""
        return self.began > 6

    @property
    def weighs_updates(self) -> bool:
        """Whether ``pooled`` takes longer rounds only if they save more time than they cost in updates."""
        return self.began > 6

    @property
    def suits_fine_tunes(self) -> bool:
        """See :attr:`~lightning_dopt.outer.shaping.Sender.suits_fine_tunes`."""
        return self.began > 7


def stored_rules(state: Mapping[str, Any], plan: Any, present: Rules) -> Rules:
    """Read the rules of a stored run.

    Args:
        state: The state of an engine or only its schedules, from any release. It may have the entry ``manual`` of its replica.
        plan: The plan of that run.
        present: Has the rules of which such a state says nothing.
    """
    rules = replace(
        present,
        began=int(state.get("began", 4)),
        first_edition=has_editions(plan) and state.get("first_edition", True),
        first_pooled=plan.pools and state.get("first_pooled", True),
        scales_tables=state.get("scales_tables", False),
    )
    if "runners" not in state:
        shortens = state.get("shortens", "rung" not in state)
        return replace(rules, shortens=shortens, selects_buffers=state.get("selects_buffers", False))

    rules = replace(rules, selects_buffers="buffers" in state)
    if by_rank(plan) is not plan:
        rules = replace(rules, sparse_in_two_levels=state.get("sparse_in_two_levels", False))
    if plan.has_one_sender:
        rules = replace(rules, gradients_in_shares=state.get("gradients_in_shares", False))
    if "fitter" in state:
        rules = replace(rules, shortens=bool(state["fitter"].get("short")))
    if "manual" in state:
        manual = state["manual"] or {}
        rules = replace(rules, averages_early=manual.get("averages_early", False))
    return rules


def keys_of(rules: Rules, plan: Any) -> State:
    """Return the entries that both kinds of state have. The parts of an engine store whether they use the other rules."""
    keys = {"began": rules.began, "scales_tables": rules.scales_tables and plan.scale_tables}
    if has_editions(plan):
        keys["first_edition"] = rules.first_edition
    if plan.pools:
        keys["first_pooled"] = rules.first_pooled
    return keys


def has_editions(plan: Any) -> bool:
    """Return whether a plan has the rule of ``slow_link``, which depends on the release that began a run."""
    return any(isinstance(sync.outer, resolve("outer:BoundedNesterov")) for sync in plan)
