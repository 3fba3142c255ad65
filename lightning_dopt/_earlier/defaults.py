"""Components as an earlier release made them from the same call, so that a resumed run keeps the algorithm it began with."""

from __future__ import annotations

import copy
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

from lightning_dopt._earlier import formats, table
from lightning_dopt._earlier.lookup import resolve
from lightning_dopt._utils.identity import difference, parsed
from lightning_dopt._utils.part import Part

T = TypeVar("T")


def of_format(version: int, value: T) -> T:
    """Return a component with the defaults of the release that wrote a format; the same object if none has changed."""
    if version == 4:
        value = _of_format_4(value)
    if version <= 3:
        value = _of_format_3(value)
    if version == 0:
        value = _of_format_0(value)
    return value


def _of_format_4(plan: Any) -> Any:
    """``slow_link`` had ``ScaledNesterov``, with a lower learning rate for rounds of fewer than 8 steps."""
    if not isinstance(plan, resolve("plan:Plan")):
        return plan
    present = resolve("outer:BoundedNesterov")()
    if all(sync.outer != present for sync in plan):
        return plan
    earlier = copy.copy(plan)
    earlier.syncs = [copy.copy(sync) for sync in plan]
    for sync in earlier:
        if sync.outer == present:
            lr = outer_lr_of_format_4(sync.when.period or 1)
            sync.outer = resolve("outer:ScaledNesterov")(lr)
    return earlier


def outer_lr_of_format_4(sync_every: int) -> float:
    """Return the learning rate that ``slow_link`` gave its ``ScaledNesterov``."""
    return float(round(0.7 * min(1.0, sync_every / 8) ** 0.5, 2))


def _of_format_3(plan: Any) -> Any:
    """``slow_link`` had the rule that its options ``outer_lr`` and ``outer_momentum`` select. No other method is isotropic."""
    if not (isinstance(plan, resolve("plan:Plan")) and any(sync.isotropic for sync in plan)):
        return plan
    earlier = copy.copy(plan)
    earlier.syncs, earlier.fit_link = [copy.copy(sync) for sync in plan], False
    for sync in (sync for sync in earlier if sync.isotropic):
        sync.isotropic, sync.outer, sync.apply = False, resolve("outer:SGD")(0.7, 0.5, True), copy.copy(sync.apply)
        sync.apply.merge = resolve("apply:Lerp")(0.5)
    return earlier


def _of_format_0(value: Any) -> Any:
    if isinstance(value, list):
        entries = [_of_format_0(entry) for entry in value]
        return value if all(a is b for a, b in zip(entries, value, strict=True)) else entries
    if not isinstance(value, Part):
        return value
    inner = {name: (argument, _of_format_0(argument)) for name, argument in value.arguments().items()}
    changes = {name: earlier for name, (present, earlier) in inner.items() if earlier is not present}
    if isinstance(value, resolve("plan:Sync")) and value._feedback_added:
        changes |= {"codec": value.codec.codec, "_feedback_added": False}
    exact = (resolve("corrections:ExactDiffusion"), resolve("corrections:Extra"))
    if value._removed is None and isinstance(value, exact):
        changes["_removed"] = {"kappa": table.OPTIONS["kappa"].default}
    if isinstance(value, resolve("asynchronous:OnArrival")) and value.slack:
        changes["slack"] = 0.0
    if isinstance(value, resolve("corrections:QuasiGlobalMomentum")) and value._removed is None:
        changes["_removed"] = {}  # accepts Adam
    if isinstance(value, resolve("topology:Hierarchical")) and value.site_size is not None:
        changes |= {"site_size": None, "complete": False}  # the mean had one level
    if not changes:
        return value
    changed = copy.copy(value)
    vars(changed).update(changes)
    return changed


def adapting(plan: T) -> T:
    """Return the plan that ``slow_link(sync_every=8)`` made while 8 was the default; any other component as it is.

    Its rounds followed the link, and every saved configuration of that time has the 8 written out.
    """
    if not isinstance(plan, resolve("plan:Plan")):
        return plan
    earlier: Any = copy.copy(plan)
    sizes = {sync.topology.site_size or 1 for sync in earlier}
    adaptive = [_of_format_4(resolve("plans:slow_link")(within=size)).syncs for size in sizes]
    if earlier.fit_link or _of_format_4(earlier).syncs not in adaptive:
        return plan
    earlier.fit_link = True
    return cast(T, earlier)


def by_rank(plan: T) -> T:
    """Return a plan in which each rank sends its own copy over a sparse ``Hierarchical``; the same object without one."""

    def is_in_two_levels(topology: Any) -> bool:
        return not (topology.between.complete or topology.one_sender or topology.sends_by_rank)

    return _with_hierarchies(plan, is_in_two_levels, sends_by_rank=True)


def _in_shares(plan: T) -> T:
    """``diloco`` and ``slow_link`` with ``within`` divided their messages into shares with any codec."""
    return _with_hierarchies(plan, lambda topology: topology.one_sender and topology.complete, one_sender=False)


def _with_hierarchies(plan: Any, applies: Callable[[Any], bool], **attributes: Any) -> Any:
    """Return a plan with other attributes in some of its ``Hierarchical`` topologies; the same object if it has none."""
    if not isinstance(plan, resolve("plan:Plan")):
        return plan
    hierarchical = resolve("topology:Hierarchical")
    chosen = [k for k, sync in enumerate(plan) if isinstance(sync.topology, hierarchical) and applies(sync.topology)]
    if not chosen:
        return plan
    earlier = copy.copy(plan)
    earlier.syncs = [copy.copy(sync) for sync in plan]
    for k in chosen:
        topology = earlier.syncs[k].topology = copy.copy(plan.syncs[k].topology)
        vars(topology).update(attributes)
    return earlier


def as_begun(stored: Any, version: int, component: T) -> T | None:
    """Return the component that a stored run had, if this call made it; ``None`` if the run had another one.

    A plan counts as unchanged if the stored one is its :func:`adapting` form: only an engine that fits the link tells them apart.

    Args:
        stored: Its identity.
        version: The format of the release in which the run began.
        component: As this run has made it.
    """
    for candidate in (of_format(version, component), component, of_format(version, _in_shares(component))):
        if any(difference(stored, form, "it") is None for form in (candidate, adapting(candidate))):
            return candidate
    return None


def is_text_of(text: str, plan: Part) -> bool:
    """Return whether the text of a plan, in any format, describes this plan or what the same call made in an earlier one."""
    readings = (parsed(text), formats.plan_of_format_0(text))
    return any(as_begun(stored, version, plan) is not None for stored in readings for version in (0, 3, 4))


def say_continues(begun: object, new: object) -> None:
    """Tell the user that a resumed run differs from a new one with the same options."""
    warnings.warn(f"the resumed run continues as it began, with {begun}; a new run would use {new}", stacklevel=2)
