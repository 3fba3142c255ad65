"""Tensors that cannot stay contiguous views of a flat buffer: their strides and their sharing belong to the user.

Syncs read every tensor in its slot of the buffer, in the order of its indices. So messages and checkpoints do not depend on the
layout, and ranks may have different ones. Between syncs, a tensor with other strides (``channels_last``) lies permuted in its slot.
A tensor that shares memory with another one, or is pinned, lies in the user's memory, and its slot is a copy.
A tensor with a slot that is not aligned lies in a spare place of the buffer.
"""

from __future__ import annotations

import gc
import sys
import traceback
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import TypeGuard

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

__all__ = ["Places", "conform_states", "overlapping", "pinned_parameters"]


class Places:
    """Moves tensors between their slots and the places that the user gave them.

    Args:
        tensors: The tensors by name. Of two that share memory, the earlier one's value counts after a sync.
        slots: For each, a contiguous view of the flat buffer with its shape and dtype.
        pinned: Names of tensors that stay in their own memory, see :func:`pinned_parameters`.
        spares: Aligned views like the slots, for the tensors that need one.
    """

    def __init__(
        self,
        tensors: Mapping[str, Tensor],
        slots: Mapping[str, Tensor],
        pinned: Collection[str] = (),
        spares: Mapping[str, Tensor] | None = None,
    ) -> None:
        self.tensors = dict(tensors)
        self.slots = dict(slots)
        self.spares = dict(spares or {})
        self.pinned = frozenset(pinned)
        self.optimizers: Sequence[Optimizer] = ()
        """Their fused kernels need states with the strides of the parameters."""
        self.copies = 0
        """How often slots have got their values from other memory."""
        self._locate()
        self._strides: dict[str, tuple[int, ...]] = {}
        self._homes: dict[str, Tensor] = {}
        self._gathered = False
        self.special = False
        """Whether some tensors have places of their own."""
        self.holders = 0
        """Number of callers that need the tensors in their slots now."""
        self._take(list(self.tensors))

    def _locate(self) -> None:
        """Note the addresses of the slots; asking for them in every step would be slow."""
        self._buffers = {slot.untyped_storage().data_ptr() for slot in self.slots.values()}
        self._addresses = [(name, t, self.slots[name].data_ptr()) for name, t in self.tensors.items() if t.numel()]

    def gather(self) -> None:
        """Make every tensor the contiguous view of its slot, with its present values."""
        away = [name for name, tensor, address in self._addresses if tensor.data_ptr() != address]
        if away and self.spares:
            away = self._leave_spares(away)
        if away:
            # share_memory_() moves a whole buffer.
            self._locate()
            away = [name for name in away if self.tensors[name].data_ptr() != self.slots[name].data_ptr()]
            if away:
                self.copies += 1
        if self.special and not self._gathered:
            away = list(dict.fromkeys([*away, *self._strides, *self._homes]))
            self._strides = {}
            self._homes = {}
        if away:
            self._take(away)

    def _leave_spares(self, away: list[str]) -> list[str]:
        """Move tensors from their spare places into their slots, and return the names of those that are still away."""
        resting = self._lying_in(self.spares)
        if len(away) > len(resting):
            # The user's code may have tied another tensor to one of these.
            resting -= overlapping(self.tensors)
        self._move(resting, self.spares, self.slots)
        return [name for name in away if name not in resting]

    def _lying_in(self, places: Mapping[str, Tensor]) -> set[str]:
        names = self.spares.keys() - self._homes.keys()
        return {name for name in names if self.tensors[name].data_ptr() == places[name].data_ptr()}

    def _move(self, names: set[str], sources: Mapping[str, Tensor], targets: Mapping[str, Tensor]) -> None:
        for name in names:
            tensor = self.tensors[name]
            tensor.data = targets[name].copy_(sources[name]).as_strided(tensor.shape, tensor.stride())

    def _take(self, names: list[str]) -> None:
        shared = overlapping(self.tensors)
        values = {}
        for name in dict.fromkeys([*names, *shared]):
            value = self.tensors[name].data
            slot = self.slots[name]
            if name in shared or name in self.pinned:
                self._homes[name] = value
            elif value.stride() != slot.stride() and _is_dense(value):
                self._strides[name] = value.stride()
            in_other_slot = self._in_buffer(value) and value.data_ptr() != slot.data_ptr()
            values[name] = value.clone() if in_other_slot else value
        while values:
            # Popping frees each value once it has been copied.
            name, value = values.popitem()
            tensor = self.tensors[name]
            slot = self.slots[name]
            if not self._in_buffer(value):
                slot.copy_(value)
            elif not value.is_contiguous():
                # The value is a permuted view of this very slot, and a copy must not overlap its source.
                slot.copy_(value.clone())
            tensor.data = slot
            if name in self._strides and tensor.is_leaf and _is_strided(tensor.grad):
                tensor.grad = _like(slot, tensor.grad)
        self._gathered = bool(self._strides or self._homes)
        self.special = self._gathered or bool(self.spares)

    def _in_buffer(self, tensor: Tensor) -> bool:
        return not tensor.is_meta and tensor.untyped_storage().data_ptr() in self._buffers

    @torch.no_grad()
    def hand_back(self) -> None:
        """Give tensors their own strides and memory again; gradients and fused states get the strides, too."""
        if self._gathered:
            self._scatter()
        self._move(self._lying_in(self.slots), self.slots, self.spares)
        for name in (*self._strides, *self._homes):
            tensor = self.tensors[name]
            if tensor.is_leaf and _is_strided(tensor.grad) and _is_dense(tensor):
                tensor.grad = _like(tensor, tensor.grad)
        if self._strides or self._homes:
            conform_states(self.optimizers)

    def _scatter(self) -> None:
        replaced = any(self.tensors[n].data_ptr() != self.slots[n].data_ptr() for n in (*self._strides, *self._homes))
        values = {name: self.tensors[name].data for name in reversed(self.tensors) if name in self._homes}
        values = {name: v.clone() if self._in_buffer(self._homes[name]) else v for name, v in values.items()}
        for name, strides in self._strides.items():
            value = self.tensors[name].data
            strided = value.as_strided(value.shape, strides)
            self.tensors[name].data = strided if _has_order(value, strided) else strided.copy_(value.clone())
        for name, value in values.items():
            self.tensors[name].data = self._homes[name].copy_(value)
        self._gathered = False
        # The mean model replaces the tensors after training; the slots then keep the replica's own weights.
        if replaced:
            self._strides = {}
            self._homes = {}
            self.special = bool(self.spares)
            conform_states(self.optimizers)


def overlapping(tensors: Mapping[str, Tensor]) -> set[str]:
    """Return the names of the tensors that share memory with another one."""
    spans = sorted((str(t.device), t.data_ptr(), _extent(t), name) for name, t in tensors.items() if _has_memory(t))
    found: set[str] = set()
    device = ""
    end = 0
    longest = ""
    for place, start, extent, name in spans:
        if place == device and start < end:
            found |= {name, longest}
        if place != device or start + extent > end:
            device = place
            end = start + extent
            longest = name
    return found


def pinned_parameters(module: nn.Module) -> set[str]:
    """Return the names of the trainable parameters that must stay in their memory.

    These are the weights of recurrent layers on an accelerator, which cuDNN keeps in a buffer of its own, and parameters that share
    memory with a frozen parameter, a buffer or another attribute. A captured graph replays with the addresses of its capture, and
    does not tell them, so all weights on an accelerator stay if one exists.
    """
    parameters = dict(module.named_parameters())
    recurrent = {id(p) for layer in module.modules() if isinstance(layer, nn.RNNBase) for p in layer.parameters()}
    attributes = {
        f"{prefix}/{name}": value
        for prefix, layer in module.named_modules()
        for name, value in vars(layer).items()
        if isinstance(value, Tensor) and not isinstance(value, nn.Parameter)
    }
    names = overlapping(parameters | dict(module.named_buffers()) | attributes)
    on_device = {name for name, p in parameters.items() if not p.is_cpu}
    if on_device and _has_graph(module):
        names |= on_device
    names |= {name for name in on_device if id(parameters[name]) in recurrent}
    return {name for name in names if name in parameters and parameters[name].requires_grad}


def _has_graph(module: nn.Module) -> bool:
    objects = gc.get_objects()
    # A graph is younger than the weights that it uses, so gc.freeze() can hide it only together with them.
    if not set(map(id, objects)).issuperset(map(id, module.parameters())):
        objects = _reachable([*objects, sys.modules, *(frame.f_locals for frame, _ in traceback.walk_stack(None))])
    places = (("cuda", "CUDAGraph"), ("xpu", "XPUGraph"), ("accelerator", "Graph"))
    graphs = tuple(filter(None, (getattr(getattr(torch, device, None), name, None) for device, name in places)))
    # Unlike isinstance, this wakes no lazy object.
    return any(issubclass(kind, graphs) for kind in set(map(type, objects)))


def _reachable(objects: list[object]) -> list[object]:
    seen: dict[int, object] = {}
    while objects:
        new = {id(each): each for each in objects if id(each) not in seen}
        seen |= new
        objects = list(filter(gc.is_tracked, gc.get_referents(*new.values())))
    return list(seen.values())


def conform_states(optimizers: Iterable[Optimizer]) -> None:
    """Give the states of fused optimizers the strides of their parameters: fused kernels pair elements by their address."""
    for optimizer in optimizers:
        for parameter in (p for group in optimizer.param_groups if group.get("fused") for p in group["params"]):
            state = optimizer.state.get(parameter, {})
            for key, value in state.items():
                if isinstance(value, Tensor) and value.shape == parameter.shape and _is_dense(parameter):
                    state[key] = _like(parameter, value)


def _like(layout: Tensor, value: Tensor) -> Tensor:
    """Return ``value`` with the strides of ``layout``."""
    if value.stride() == layout.stride():
        return value
    if _has_order(value, layout):
        return value.as_strided(layout.shape, layout.stride())
    return value.new_empty_strided(layout.shape, layout.stride()).copy_(value)


def _has_order(value: Tensor, layout: Tensor) -> bool:
    """Whether at most the strides of dimensions of length one differ, as for a 1x1 convolution in ``channels_last``."""
    return value.is_contiguous() and layout.is_contiguous()


def _is_strided(gradient: Tensor | None) -> TypeGuard[Tensor]:
    return gradient is not None and gradient.layout == torch.strided


def _has_memory(tensor: Tensor) -> bool:
    plain = type(tensor.data) is Tensor and tensor.layout == torch.strided
    return plain and not tensor.is_meta and tensor.numel() > 0


def _extent(tensor: Tensor) -> int:
    """Bytes from the first element of a tensor to the end of its last."""
    return tensor.itemsize * (
        1 + sum((n - 1) * stride for n, stride in zip(tensor.shape, tensor.stride(), strict=True))
    )


def _is_dense(tensor: Tensor) -> bool:
    """Whether a tensor is a permutation of a contiguous one."""
    expected = 1
    for stride, length in sorted(zip(tensor.stride(), tensor.shape, strict=True)):
        if length != 1 and stride != expected:
            return False
        expected *= length
    return expected > 0
