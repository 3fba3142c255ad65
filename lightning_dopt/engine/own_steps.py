"""The outer steps that a replica takes by itself during a long round; see :meth:`BoundedNesterov.own_step`.

They are taken when any fragment leaves, since training pauses then anyway, and only for fragments that are not in flight.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.engine import staging
from lightning_dopt.flat import stacks
from lightning_dopt.flat.slots import Field, copy_each
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.bounded import Peaks
from lightning_dopt.outer.shaping import Sender
from lightning_dopt.plan import Plan, Sync
from lightning_dopt.sync.apply import Blocking, Rebase

DTYPE = torch.bfloat16
"""Of the part of a change that own steps have made."""


def suit(plan: Plan) -> bool:
    """Return whether the rounds of a plan are like those of ``slow_link``, which keep the steps since a send."""
    syncs = [sync for sync in plan if sync.what.slot == "parameters"]
    for sync in syncs:
        keeps_steps = sync.apply == Blocking() or (sync.apply.delay > 0 and isinstance(sync.apply.merge, Rebase))
        if not (keeps_steps and sync.isotropic and sync.when.period and isinstance(sync.outer, BoundedNesterov)):
            return False
    return bool(syncs) and not plan.corrections


def is_due(sync: Sync, sender: Sender, steps: int, leaves: bool) -> bool:
    """Return whether a fragment takes an own step, ``steps`` after its last one or its send. One that ``leaves`` always does."""
    outer = sync.outer
    if not (isinstance(outer, BoundedNesterov) and outer.takes_own_steps(sender, sync.when.period or 1)):
        return False
    return steps >= (1 if leaves else outer.round_steps)


def no_change(anchor: Tensor) -> Tensor:
    """Return the first ``treated`` of :func:`take`. Its rounding only moves a little of the change to the next own step."""
    return torch.zeros_like(anchor, dtype=DTYPE)


def take(
    sync: Sync,
    sender: Sender,
    fields: Sequence[Field],
    anchor: Tensor,
    live: Mapping[str, Tensor],
    treated: Tensor,
    peaks: Peaks,
    step: int,
    device: torch.device,
    leaves: bool,
    at_once: int,
) -> None:
    """Replace the steps of a fragment since its last own step by an outer step.

    Args:
        sync: The fragment's sync.
        sender: The facts about this replica.
        fields: The tensors of the two vectors.
        anchor: The shared model.
        live: The replica's weights by name, which are changed in place.
        treated: ``anchor - live`` after the last own step, which is updated unless the fragment leaves.
        peaks: The largest changes so far, which are updated.
        step: The step of the run.
        device: Computes the step, if it has room.
        leaves: Whether the fragment is sent next.
        at_once: Elements of equal tensors that are treated together, which saves launches and takes memory.
    """
    outer = sync.outer
    assert isinstance(outer, BoundedNesterov)

    period = sync.when.period or 1

    def take_together(group: Sequence[Field], device: torch.device) -> None:
        names = [field.name for field in group]
        weights = [live[name] for name in names]
        with stacks.stacked([field.of(treated) for field in group]) as totals:
            # With the state on the host, these tensors go to the device, and half as many bytes return.
            start = staging.to(stacks.stack([field.of(anchor) for field in group]), device, minus=totals)
            changes = (start - stacks.stack([each.to(device) for each in weights])).contiguous()
            if len(group) == 1:
                outer.own_step(names[0], changes[0], sender, step, period, peaks)
            else:
                outer.own_steps(names, changes, sender, step, period, peaks)
            if not leaves:
                staging.add(totals, changes.to(DTYPE))
        copy_each(weights, start.sub_(changes).unbind())

    with phase("shape"):
        for group in _groups(outer, sender, fields, at_once):
            with suppress(torch.cuda.OutOfMemoryError):
                take_together(group, device)
                continue
            take_together(group, torch.device("cpu"))


def _groups(outer: BoundedNesterov, sender: Sender, fields: Sequence[Field], elements: int) -> Iterator[list[Field]]:
    """Yield the tensors that take own steps, with those together that have the same shape and treatment."""
    if type(outer).own_step is not BoundedNesterov.own_step:
        elements = 0
    stepping = [field for field in fields if sender.role(field.name) != "table"]
    return stacks.groups(stepping, lambda field: (field.shape, outer.own_kind(field.name, sender)), elements)
