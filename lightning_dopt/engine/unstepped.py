"""Find the weights that require a gradient although nothing steps them, such as those of a target network.

A plan leaves them out, like frozen weights. Otherwise it would send them, add outer momentum to them, and take each copy into
them for a write to the whole model. A weight is left out

* from the start, if no optimizer has it;
* or once the user's code changes it, if it has had no gradient on any rank.

It returns when it is given to an optimizer, or is updated by hand: it changes, and its gradient is cleared. The gradient of a
target network that is not detached only grows.

Such weights are still sent in these cases, unless you freeze them:

* Plans that only average gradients send all gradients, as DDP does. Plans that remember no weights, such as gossip, also send a
  weight that an optimizer has.
* A sync selects only such weights, or has more fragments than there are other tensors.
* The model is sharded or in a pipeline, or the strategy is bilevel, asynchronous, elastic or has ``on_lost_peer="continue"``.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.optim import Optimizer
from torch.utils.hooks import RemovableHandle, unserializable_hook

from lightning_dopt._utils import later
from lightning_dopt.engine.weight_sampler import WeightSample, WeightSampler, known_equal, values
from lightning_dopt.errors import RefusalError
from lightning_dopt.plan import Plan

Report = tuple[list[str], list[str]]
"""The names of the weights that have had no gradient on a rank, and of those that the user's code has changed."""


def without_optimizer(parameters: Mapping[str, Tensor], optimizers: Sequence[Optimizer], plan: Plan) -> set[str]:
    """Return the names of the weights that require a gradient and are in no optimizer, if a plan can do without them."""
    owners = _owners(optimizers)
    names = {name for name, p in parameters.items() if p.requires_grad and id(p) not in owners}
    if names and _can_do_without(plan, parameters, names):
        return names
    return set()


def _has_been_stepped(parameter: Tensor, optimizer: Optimizer) -> bool:
    """Return whether a gradient or a state shows that. Adagrad has states before its first step."""
    if parameter.grad is not None:
        return True
    state = optimizer.state.get(parameter)
    return bool(state and state.get("step", 1))


def _owners(optimizers: Sequence[Optimizer]) -> dict[int, Optimizer]:
    return {id(p): each for each in optimizers for group in each.param_groups for p in group["params"]}


def _can_do_without(plan: Plan, parameters: Mapping[str, Tensor], names: Collection[str]) -> bool:
    """Return whether each sync still has something to send. One that selects only these weights is meant to send them."""
    sizes = {name: p.numel() for name, p in parameters.items() if p.requires_grad and name not in names}
    selections = [sync.what for sync in plan if sync.what.slot != "buffers"]
    try:
        return bool(sizes) and all(what.optional or what.select(sizes) for what in selections)
    except RefusalError:  # fewer tensors than fragments
        return False


class UnsteppedWeights:
    """Gathers what one rank sees of gradients and changes. All ranks then :meth:`decide` alike from their reports.

    Args:
        parameters: Returns all parameters of the module by name.
        optimizers: Returns its optimizers.
        plan: The plan that sends the weights.
        left_out: The names that are left out at first.
    """

    def __init__(
        self,
        parameters: Callable[[], Mapping[str, Tensor]],
        optimizers: Callable[[], Sequence[Optimizer]],
        plan: Plan,
        left_out: Iterable[str] = (),
    ) -> None:
        self._parameters = parameters
        self._optimizers = optimizers
        self._plan = plan
        self.watches_sent = False
        """Whether the weights that the plan sends are watched too. Each sync then needs :meth:`compare` and :meth:`remember`."""
        self.changed: set[str] = set()
        """The weights that the user's code has changed or replaced, before their first gradient or while they were left out."""
        self._tensors = {name: p for name, p in parameters().items() if p.requires_grad}
        self._retired: set[int] = set()
        """The replaced tensors that an optimizer keeps alive, and has never stepped."""
        self._with_gradient: set[str] = set()
        self._growing: set[str] = set()
        """The weights in no optimizer with a gradient that has outlasted a batch."""
        self._hooks = {name: self._hook(name) for name in self._tensors}
        """Has the weights that have had no gradient. Outside of the optimizers, one counts only once it is cleared."""
        self._sample = _Sample()
        self.leave_out(left_out)

    def leave_out(self, names: Iterable[str]) -> None:
        """Replace the names that are left out."""
        self.left_out = {name for name in names if name in self._tensors}
        owners = _owners(self._optimizers())
        self._in_no_optimizer = {name for name in self.left_out if id(self._tensors[name]) not in owners}
        self.remember()

    @property
    def is_open(self) -> bool:
        """Whether any weight may yet be left out or return. In most models that ends with the first backward pass."""
        return bool(self._hooks or self.left_out)

    # ------------------------------------------------------------------ gradients

    def _hook(self, name: str) -> RemovableHandle:
        """Watch for a gradient. ``grad`` is not enough, since an update by hand may clear it at once, or never set it."""
        tensor: Any = self._tensors[name]
        self._with_gradient.discard(name)

        def note(gradient: Tensor) -> None:
            was_cleared = tensor.grad is None and name in self._with_gradient
            self._with_gradient.add(name)
            if was_cleared or name not in self._in_no_optimizer:
                self.note_gradients([name])
            elif tensor.grad is not None:
                self._growing.add(name)
                if name in self.changed:
                    later.read(tensor.grad.any(), note_if_cleared)

        def note_if_cleared(has_values: list[float]) -> None:
            if not has_values[0]:
                self.note_gradients([name])

        return tensor.register_hook(unserializable_hook(note))  # type: ignore[no-untyped-call]

    def note_gradients(self, names: Iterable[str]) -> None:
        """Note weights that have had a gradient, on this rank or another."""
        for name in self._hooks.keys() & names:
            self._hooks.pop(name).remove()

    def before_validation(self) -> None:
        """Do not take it for an update by hand that Lightning clears all gradients, unless it does so after every batch."""
        self._with_gradient -= self._growing

    def idle(self) -> set[str]:
        """Return the weights that have had no gradient, while others of their optimizer have. Some optimizers need none."""
        owners = _owners(self._optimizers())
        stepping = {owners.get(id(p)) for name, p in self._tensors.items() if name not in self._hooks}
        if stepping:
            stepping.add(None)
        return {name for name in self._hooks if owners.get(id(self._tensors[name])) in stepping}

    def follow_module(self) -> None:
        """Follow weights that were replaced, or have got a gradient without a backward pass."""
        if not self.is_open:
            return
        owners = _owners(self._optimizers())
        for name in list(self._hooks):
            tensor = self._tensors[name]
            if id(tensor) in owners and _has_been_stepped(tensor, owners[id(tensor)]):
                self.note_gradients([name])
        present = self._parameters()
        names = present.keys() & {*self._hooks, *self.left_out}
        replaced = [name for name in names if present[name] is not self._tensors[name] and present[name].requires_grad]
        if replaced:
            self._retired |= self.never_stepped() & owners.keys() & {id(self._tensors[name]) for name in replaced}
        for name in replaced:
            self._watch(name, present[name])
            # A new layer that comes with its optimizer is no copy.
            if id(present[name]) not in owners:
                self.changed.add(name)

    def _watch(self, name: str, tensor: Tensor) -> None:
        self.note_gradients([name])
        self._tensors[name] = tensor
        self._hooks[name] = self._hook(name)

    def never_stepped(self) -> set[int]:
        """Return the identities of the tensors that are idle or left out, and of those that these have replaced."""
        return self._retired | {id(self._tensors[name]) for name in self.left_out | self.idle()}

    # ------------------------------------------------------------------ changes

    def _watched(self) -> set[str]:
        names = self.left_out.union(self._hooks) if self.watches_sent else self.left_out
        return names - self.changed

    def remember(self) -> None:
        """Accept the present values, as after a sync."""
        if watched := self._watched():
            self._sample.take({name: self._tensors[name] for name in sorted(watched)})
        elif self._sample.tensors:
            self._sample = _Sample()  # its views would keep memory alive

    def compare(self, waits: bool = False) -> None:
        """Look for changes since :meth:`remember`. Unless it ``waits``, those on a device are known two steps later."""
        if not self._sample.tensors:
            return
        # The mean of the ranks' gradients calls no hook.
        unseen = self._hooks.keys() - self._in_no_optimizer
        self.note_gradients([name for name in unseen if self._tensors[name].grad is not None])
        watched = self._watched()
        counts = self._sample.differences() if watched else None
        if counts is None:
            return
        note = partial(self._note_changes, list(self._sample.tensors), watched)
        if waits:
            note(counts.tolist())
        else:
            later.read(counts, note)

    def _note_changes(self, names: list[str], watched: set[str], counts: list[float]) -> None:
        self.changed |= {name for name, differs in zip(names, counts, strict=True) if differs and name in watched}

    # ------------------------------------------------------------------ the decision

    @property
    def has_new_optimizer(self) -> bool:
        """Whether a weight that is left out was given to an optimizer, which all ranks do in the same step."""
        if not self._in_no_optimizer:
            return False
        owners = _owners(self._optimizers())
        return any(id(self._tensors[name]) in owners for name in self._in_no_optimizer)

    def wants_decision(self) -> bool:
        """Return whether this rank would leave out other weights."""
        if not (self.left_out or self.changed & self._hooks.keys()):
            return False
        self.follow_module()
        return self._wanted() != self.left_out

    def report(self) -> Report:
        """Return what this rank has seen, as plain data. New and unfrozen weights are watched from now on."""
        for name, tensor in self._parameters().items():
            if tensor.requires_grad and name not in self._tensors:
                self._watch(name, tensor)
        self.follow_module()
        return sorted(self._hooks), sorted(self.changed)

    def decide(self, reports: Iterable[Report]) -> None:
        """Choose the weights to leave out from the reports of all ranks."""
        for without_gradient, changed in reports:
            self.note_gradients(self._hooks.keys() - without_gradient)
            self.changed.update(changed)
        self.leave_out(self._wanted())

    def _wanted(self) -> set[str]:
        owners = _owners(self._optimizers())
        wanted = self.changed & self.idle()
        for name in self.left_out:
            has_gradient = name not in self._hooks
            if id(self._tensors[name]) in owners:
                returns = has_gradient or name in self._in_no_optimizer
            else:
                returns = has_gradient and name in self.changed
            if not returns:
                wanted.add(name)
        if wanted <= self.left_out or _can_do_without(self._plan, self._parameters(), wanted):
            return wanted
        return wanted & self.left_out

    def close(self) -> None:
        """Remove the hooks."""
        self.note_gradients(list(self._hooks))
        self._sample = _Sample()


class _Sample:
    """Some elements of each of several tensors, which also show a write through ``data``."""

    def __init__(self) -> None:
        self.tensors: Mapping[str, Tensor] = {}
        self._addresses: list[int] = []
        self._ends: Tensor | None = None

    def take(self, tensors: Mapping[str, Tensor]) -> None:
        self.tensors = tensors
        self._taken = self._present()

    def _present(self) -> WeightSample:
        addresses = [tensor.data_ptr() for tensor in self.tensors.values()]
        if addresses != self._addresses:
            self._addresses = addresses
            self._sampler = WeightSampler(list(self.tensors.values()))
            self._ends = None
        return self._sampler.take()

    def differences(self) -> Tensor | None:
        """Return how many elements of each tensor differ from those taken; ``None`` if none is known to."""
        present = self._present()
        if known_equal(present, self._taken):
            return None
        now = values(present)
        before = values(self._taken).to(now)
        if now.shape != before.shape:
            return None
        if self._ends is None:
            self._ends = torch.tensor([0, *self._sampler.lengths], device=now.device).cumsum(0)
        counts = torch.nn.functional.pad((now != before).cumsum(0), (1, 0))
        return counts.index_select(0, self._ends).diff()
