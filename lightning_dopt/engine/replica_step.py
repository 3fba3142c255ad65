"""The outer step of ``slow_link``, which each replica takes on its own progress; see ``Plan(outer_step=True)``.

The progress is all that the optimizer's outermost ``step`` does outside its closure. So neither the pull of a neighbor nor a write
by the user's code is amplified, and both stay in the weights. After a write, the progress and the momentum of these weights start
again::

    weights += outer step(progress) - progress
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import ExitStack
from functools import partial
from itertools import accumulate
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from typing_extensions import override

from lightning_dopt._utils.profiling import phase
from lightning_dopt.comm.world import Comm, World
from lightning_dopt.engine.carried import Carried
from lightning_dopt.engine.inner import AroundStep, before_update, has_hooks, has_plain_step
from lightning_dopt.engine.outer_step import OuterStep, gather
from lightning_dopt.engine.storage import PART, Storage
from lightning_dopt.errors import RefusalError
from lightning_dopt.flat import stacks
from lightning_dopt.flat.slots import Field, FlatTensors, Lane, add_each, buckets, copy_each, real
from lightning_dopt.outer import BoundedNesterov
from lightning_dopt.outer.inner import innermost
from lightning_dopt.outer.optimizers import clear_momentum
from lightning_dopt.outer.shaping import Message, Sender

EVERY = 4
"""Optimizer steps between two outer steps."""
RULE = BoundedNesterov()
_PARTS = 16
"""A lane takes its step in about so many parts. Fewer would need more memory, and more would need more launches."""


class ReplicaStep(Carried):
    """Keeps the progress and the outer momentum of one replica. Tables have neither, since their inner steps are scaled.

    Args:
        flat: The trained weights.
        sender: The facts about this replica.
        replicas: Their number, with which the momentum grows.
        storage: The place of the momentum.
        site: The ranks of the replica, if it has several. Each keeps and steps some tensors, and they gather the results.
    """

    key = "outer_step"

    def __init__(self, flat: FlatTensors, sender: Sender, replicas: int, storage: Storage, site: World | None) -> None:
        self._flat = flat
        self._parameters = flat.tensors
        self._site = site
        self._sender = sender
        self._replicas = sender.for_momentum(replicas)
        self._names: dict[Optimizer, list[str]] = {}
        """The weights of the optimizers that are within an update."""
        self._is_in_outermost = False
        self._hooks = ExitStack()
        dense = [(lane, [f for f in lane.fields if sender.role(f.name) != "table"]) for lane in flat.lanes]
        self.lanes = [(lane, fields) for lane, fields in dense if any(field.numel for field in fields)]
        """The lanes that take outer steps, each with its fields that do."""
        self._allocate(storage)

    def _allocate(self, storage: Storage) -> None:
        self.steps = []
        """For each lane, its outer optimizer. The anchor of that holds the progress, as earlier minus present weights."""
        self.parts = []
        """For each lane, the parts of its progress that are copied and shaped together."""
        rank, size = (0, 1) if self._site is None else (self._site.rank, self._site.size)
        for lane, fields in self.lanes:
            # A rank for which no tensor is left repeats the work of another.
            dealt = {field.name for field in _by_size(fields)[rank % len(fields) :: size]}
            own = packed([field for field in fields if field.name in dealt])
            # It changes twice in each step, so only the momentum is offloaded.
            progress = lane.live.new_zeros(sum(field.numel for field in own), dtype=lane.message_dtype)
            self.steps.append(OuterStep(RULE, Lane(progress, own), progress, storage))
            nbytes = max(PART, lane.numel // _PARTS) * progress.itemsize
            self.parts.append(buckets(Lane(progress, own), nbytes, first_bytes=0))
        self._progress = {field.name: field.of(step.anchor) for step in self.steps for field in step.lane.fields}

    def follow(self, optimizers: Sequence[Optimizer]) -> None:
        """Add up the updates of these optimizers, until :meth:`close`."""
        if not optimizers:
            raise RefusalError("outer_step=True: follows the updates of the optimizer; give Engine(optimizers=[...])")
        for outermost in optimizers:
            # Within ZeRO, a device updates only its share of the weights.
            is_divided = hasattr(outermost, "consolidate_state_dict")
            inner = [outermost] if is_divided else innermost([outermost], self._parameters.values())
            # A module may bypass the outermost step, as with the two halves of SAM.
            for optimizer in filter(has_hooks, inner):
                self._hooks.enter_context(before_update(optimizer, partial(self._in_hook, self._begin_update)))
                self._hooks.enter_context(optimizer.register_step_post_hook(partial(self._in_hook, self._end_update)))
            if not has_plain_step(outermost):
                around = AroundStep.of(outermost)
                around.function = partial(self._measure, outermost)
                self._hooks.callback(around.close)

    @override
    def close(self) -> None:
        """Remove the hooks."""
        self._hooks.close()

    def _in_hook(self, function: Callable[[Optimizer], None], optimizer: Optimizer, *_: Any) -> None:
        if not self._is_in_outermost:
            function(optimizer)

    def _measure(self, optimizer: Optimizer, step: Callable[..., Any], *args: Any, **options: Any) -> Any:
        if args and callable(args[0]):
            args = (partial(self._unmeasured, optimizer, args[0]), *args[1:])
        elif options.get("closure") is not None:
            options["closure"] = partial(self._unmeasured, optimizer, options["closure"])
        self._is_in_outermost = True
        self._begin_update(optimizer)
        try:
            return step(*args, **options)
        finally:
            self._is_in_outermost = False
            self._end_update(optimizer)

    def _unmeasured(self, optimizer: Optimizer, closure: Callable[..., Any], *args: Any, **options: Any) -> Any:
        self._end_update(optimizer)
        loss = closure(*args, **options)
        self._begin_update(optimizer)
        return loss

    def _begin_update(self, optimizer: Optimizer) -> None:
        if optimizer not in self._names:
            held = {id(p) for group in optimizer.param_groups for p in group["params"]}
            self._names[optimizer] = [name for name in self._progress if id(self._parameters[name]) in held]
            self._add_weights(self._names[optimizer], 1.0)

    def _end_update(self, optimizer: Optimizer) -> None:
        self._add_weights(self._names.pop(optimizer, []), -1.0)

    def _end_updates(self) -> None:
        """An update that raises skips its hook."""
        for optimizer in list(self._names):
            self._end_update(optimizer)

    def _add_weights(self, names: list[str], sign: float) -> None:
        if names:
            add_each([self._progress[name] for name in names], self._weights(names), sign)

    def _weights(self, names: Iterable[str]) -> list[Tensor]:
        return [real(self._parameters[name].detach()) for name in names]

    def take(self) -> Comm[None]:
        """Replace the progress in the weights by an outer step."""
        self._end_updates()
        for step, parts, (lane, fields) in zip(self.steps, self.parts, self.lanes, strict=True):
            if not lane.live.is_meta:
                self._step(step, parts)
            if self._site is None:
                continue
            self._flat.reclaim()
            weights = [field.of(lane.live).view(-1) for field in _by_size(fields)]
            yield from _gather_dealt(self._site, weights)

    def _step(self, step: OuterStep, parts: Sequence[Lane]) -> None:
        (options,) = step.optimizer.param_groups
        earlier = dict(options)
        for part in parts:
            # Each part takes the same round, which begin() counts.
            options.clear()
            options.update(earlier)
            direction = part.live.clone()
            changes = {field.name: field.of(direction) for field in part.fields}
            with phase("shape"):
                RULE.shape(changes, self._sender, Message(step.optimizer, EVERY, signs=False, isotropic=True))
            step.begin(self._sender, self._replicas, has_variates=False)
            step.step_some(changes)
            add_each(self._weights(changes), part.views(part.live))
            del direction, changes
        step.anchor.zero_()

    @override
    def forget_weights(self, names: Collection[str]) -> None:
        for step in self.steps:
            for field, progress in zip(step.lane.fields, step.anchors, strict=True):
                if field.name in names:
                    progress.zero_()
                    clear_momentum(step.optimizer, progress)
        # An update that has begun will subtract the weights at its end.
        self._add_weights([name for held in self._names.values() for name in held if name in names], 1.0)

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


def _by_size(fields: Sequence[Field]) -> list[Field]:
    """Return tensors in the order in which they are dealt to the ranks of a site."""
    return sorted(fields, key=lambda field: -field.numel)


def _gather_dealt(site: World, vectors: list[Tensor]) -> Comm[None]:
    """Give all ranks the vectors that were dealt to each, longest first. Short ones travel together, which saves launches."""
    while vectors and len(vectors[0]) * len(vectors) > stacks.ELEMENTS:
        yield from gather(site, vectors[: site.size], vectors[0].device, "outer step")
        vectors = vectors[site.size :]
    if shares := [vectors[k :: site.size] for k in range(min(site.size, len(vectors)))]:
        joined = [torch.cat(share) for share in shares]
        yield from gather(site, joined, vectors[0].device, "outer step")
        for share, vector in zip(shares, joined, strict=True):
            copy_each(share, torch.split(vector, [len(each) for each in share]))


def packed(fields: Sequence[Field]) -> list[Field]:
    """Return fields with the offsets that they have without gaps."""
    offsets = accumulate((field.numel for field in fields), initial=0)
    return [Field(field.name, offset, field.shape) for field, offset in zip(fields, offsets, strict=False)]
