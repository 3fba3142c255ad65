"""The private names of torch that the conversion needs."""

from __future__ import annotations

import copy
from collections import OrderedDict
from collections.abc import Callable
from typing import Any

import torch
from torch import Tensor, nn
from torch.utils.data import DataLoader
from torch.utils.hooks import RemovableHandle


def has_hooks(layer: nn.Module) -> bool:
    """Return whether a module has forward hooks."""
    return bool(layer._forward_hooks or layer._forward_pre_hooks)


def before_loading(module: nn.Module, hook: Callable[..., None]) -> RemovableHandle:
    """Call ``hook(module, state_dict, prefix, ...)`` before a module loads its weights. It is public since torch 2.5."""
    return module._register_load_state_dict_pre_hook(hook, with_module=True)  # type: ignore[no-untyped-call]


def remove_our_loading_hooks(module: nn.Module) -> None:
    """Undo :func:`before_loading`. Its handles would not follow a copy of the module."""
    hooks = module._load_state_dict_pre_hooks
    for key, wrapped in list(hooks.items()):
        hook = getattr(wrapped, "hook", wrapped)
        if getattr(getattr(hook, "func", hook), "__module__", "").startswith(f"{__package__}."):
            del hooks[key]


def convolve(layer: Any, x: Tensor, kernel: Tensor) -> Tensor:
    """Apply another kernel with the stride, padding and dilation of a convolution."""
    return layer._conv_forward(x, kernel, None)


def without_workers(loader: DataLoader[Any]) -> DataLoader[Any]:
    """Return a shallow copy of a loader, without the persistent workers that it may have started."""
    shallow = copy.copy(loader)
    shallow._iterator = None
    return shallow


def after_backward(call: Callable[[], None]) -> None:
    """From a hook of the backward pass, call a function when that pass has ended."""
    torch.autograd.Variable._execution_engine.queue_callback(call)


def with_tensors(module: nn.Module, state: dict[str, Any], prefix: str = "", is_low_rank: bool = False) -> nn.Module:
    """Return a copy of the tree of modules with the tensors of a state dict.

    Only low-rank layers and their parts keep their classes. Those of a library may not bear a copy, or watch their children.
    """
    is_ours = any(kind.__module__.startswith((f"{__package__}.", "peft.")) for kind in type(module).__mro__)
    is_low_rank = is_low_rank or is_ours or hasattr(type(module), "dense_class")
    twin = nn.Module()
    if is_low_rank:
        twin = object.__new__(type(module))
        for name, value in vars(module).items():
            vars(twin)[name] = copy.copy(value) if type(value) in (dict, OrderedDict, list, set) else value
    for name in module._parameters:
        if prefix + name in state:
            twin._parameters[name] = nn.Parameter(state[prefix + name], requires_grad=False)
    for name, buffer in module._buffers.items():
        twin._buffers[name] = state.get(prefix + name, buffer)
    for name, child in module._modules.items():
        if child is not None and not isinstance(child, torch.jit.ScriptModule):
            twin._modules[name] = with_tensors(child, state, f"{prefix}{name}.", is_low_rank)
    return twin
