"""The outer steps that a replica takes by itself during a long round; see :meth:`BoundedNesterov.own_step`.

They are taken when any fragment leaves, since training pauses then anyway, and only for fragments that are not in flight.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

import torch
from torch import Tensor

from lightning_dopt._utils.profiling import phase
from lightning_dopt.flat.slots import Field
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
    live: Tensor,
    treated: Tensor,
    peaks: Peaks,
    step: int,
    device: torch.device,
) -> None:
    """Replace the steps of a fragment since its last own step by an outer step, one tensor at a time.

    Args:
        sync: The fragment's sync.
        sender: The facts about this replica.
        fields: The tensors of the three vectors.
        anchor: The shared model.
        live: The replica's weights, which are changed.
        treated: ``anchor - live`` after the last own step, which is updated.
        peaks: The largest changes so far, which are updated.
        step: The step of the run.
        device: Computes the step, if it has room.
    """
    outer = sync.outer
    assert isinstance(outer, BoundedNesterov)

    def take_on(device: torch.device, field: Field) -> None:
        shared = field.of(anchor).to(device)
        earlier = field.of(treated).to(device)
        change = (shared - field.of(live).to(device)).sub_(earlier)
        outer.own_step(field.name, change, sender, step, sync.when.period or 1, peaks)
        change.add_(earlier)
        field.of(live).copy_(shared - change)
        field.of(treated).copy_(change)

    with phase("shape"):
        for field in fields:
            with suppress(torch.cuda.OutOfMemoryError):
                take_on(device, field)
                continue
            take_on(torch.device("cpu"), field)
