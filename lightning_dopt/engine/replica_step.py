"""The outer step of ``slow_link``, which each replica takes on its own progress; see ``Plan(outer_step=True)``.

The progress is the sum of the optimizer's updates. So neither the pull of a neighbor nor a write by the user's code is amplified,
and both stay in the weights. After a write, the progress and the momentum of these weights start again::

    weights += outer step(progress) - progress
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from contextlib import ExitStack
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.profiling import phase
from lightning_dopt.engine import staging
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.inner import before_update
from lightning_dopt.engine.outer_step import OuterStep
from lightning_dopt.engine.storage import Storage
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat.slots import Field, Lane, add_each, real
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.inner import innermost
from lightning_dopt.outer.optimizers import clear_momentum
from lightning_dopt.outer.shaping import Message, Sender

EVERY = 4
"""Optimizer steps between two outer steps."""
RULE = BoundedNesterov()


class ReplicaStep(Carried):
    """Keeps the progress and the outer momentum of one replica. Tables have neither, since their inner steps are scaled.

    Args:
        parameters: The trained weights.
        lanes: Their groups of one dtype and device.
        sender: The facts about this replica.
        replicas: Their number, with which the momentum grows.
        storage: The place of the state.
    """

    key = "outer_step"

    def __init__(
        self, parameters: Mapping[str, Tensor], lanes: Sequence[Lane], sender: Sender, replicas: int, storage: Storage
    ) -> None:
        self._parameters = parameters
        self._sender = sender
        self._replicas = 1 if sender.inner == "sgd" else replicas
        self._names: dict[Optimizer, list[str]] = {}
        """The weights of the optimizers that are within an update."""
        self._hooks = ExitStack()
        self._lanes = [stepped for lane in lanes if (stepped := _without_tables(lane, sender)).numel]
        self._allocate(storage)

    def _allocate(self, storage: Storage) -> None:
        self.steps = []
        """For each lane, its outer optimizer. The anchor of that holds the progress, as earlier minus present weights."""
        for lane in self._lanes:
            progress = storage.kept(torch.zeros_like(lane.live, dtype=lane.message_dtype))
            self.steps.append(OuterStep(RULE, lane, progress, storage))
        self._progress = {field.name: field.of(step.anchor) for step in self.steps for field in step.lane.fields}

    def follow(self, optimizers: Sequence[Optimizer]) -> None:
        """Add up the updates of these optimizers, until :meth:`close`."""
        if not optimizers:
            raise RefusalError("outer_step=True: follows the updates of the optimizer; give Engine(optimizers=[...])")
        for outermost in optimizers:
            # Within ZeRO, a device updates only its share of the weights.
            is_divided = hasattr(outermost, "consolidate_state_dict")
            for optimizer in [outermost] if is_divided else innermost([outermost], self._parameters.values()):
                self._hooks.enter_context(before_update(optimizer, self._begin_update))
                self._hooks.enter_context(optimizer.register_step_post_hook(self._end_update))

    @override
    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    def _begin_update(self, optimizer: Optimizer) -> None:
        if optimizer not in self._names:
            held = {id(p) for group in optimizer.param_groups for p in group["params"]}
            self._names[optimizer] = [name for name in self._progress if id(self._parameters[name]) in held]
            self._add_weights(self._names[optimizer], 1.0)

    def _end_update(self, optimizer: Optimizer, *_: Any) -> None:
        self._add_weights(self._names.pop(optimizer, []), -1.0)

    def _end_updates(self) -> None:
        """An update that raises skips its hook."""
        for optimizer in list(self._names):
            self._end_update(optimizer)

    def _add_weights(self, names: list[str], sign: float) -> None:
        totals = [self._progress[name] for name in names]
        weights = [real(self._parameters[name].detach()) for name in names]
        if names and totals[0].device == weights[0].device:
            add_each(totals, weights, sign)
            return
        for total, weight in zip(totals, weights, strict=True):
            staging.add(total, sign * weight)

    def take(self) -> None:
        """Replace the progress in the weights by an outer step."""
        self._end_updates()
        for step in self.steps:
            lane = step.lane
            direction = step.anchor.to(lane.live.device, copy=True)
            changes = {field.name: field.of(direction) for field in lane.fields}
            with phase("shape"):
                RULE.shape(changes, self._sender, Message(step.optimizer, EVERY, signs=False, isotropic=True))
            step.begin(self._sender, self._replicas, has_variates=False)
            add_each(
                [real(self._parameters[name].detach()) for name in changes], lane.views(step.step_alone(direction))
            )
            step.anchor.zero_()

    @override
    def forget_weights(self, names: Collection[str]) -> None:
        for step in self.steps:
            for field, progress in zip(step.lane.fields, step.anchors, strict=True):
                if field.name in names:
                    progress.zero_()
                    clear_momentum(step.optimizer, progress)

    @override
    def move(self, storage: Storage) -> None:
        """Move the state to another storage."""
        state = self.state_dict()
        self._allocate(storage)
        self.load_state_dict(state)

    @override
    def state_dict(self) -> list[dict[str, Any]]:
        """Return the progress and the outer optimizer of each lane."""
        self._end_updates()
        return [{"progress": step.anchor, "optimizer": step.optimizer.state_dict()} for step in self.steps]

    @override
    def load_state_dict(self, state: list[dict[str, Any]]) -> None:
        """Continue from saved state."""
        for step, saved in zip(self.steps, state, strict=True):
            step.anchor.copy_(saved["progress"])
            step.load_state_dict(saved["optimizer"])


def _without_tables(lane: Lane, sender: Sender) -> Lane:
    """Return a layout for the other tensors of a lane. Only the size, dtype and device of its ``live`` have a meaning."""
    fields = []
    offset = 0
    for field in lane.fields:
        if sender.role(field.name) != "table":
            fields.append(Field(field.name, offset, field.shape))
            offset += field.numel
    return Lane(lane.live[:offset], fields)
